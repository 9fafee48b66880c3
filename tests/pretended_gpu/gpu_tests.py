"""Runs tests/gpu on the mock of values.py, to find their own mistakes before somebody with a GPU does.

    python -m tests.pretended_gpu.gpu_tests [pytest's arguments]

gloo stands in for NCCL, and torch.compile captures and splits the graphs, but generates no kernels. GPT-2 is shrunk,
except in llm.c's ten steps. Those run twice in float32, because float16 at that size is too slow on many CPUs.
"""

import re
import sys
from typing import Any

import pytest

from tests.pretended_gpu import values
from tests.support.injection import NOTHING, Injection, inject

SMALL_GPT2 = ("model.n_layers=1", "model.n_heads=2", "model.n_embd=8", "train.context_length=2")

# Patterns for the tests that the mock cannot run, and the reasons.
BEYOND_THE_MOCK = {
    r"exchange_with_itself": "gloo cannot send to the same rank",
    r"\[16 bits\]": "DDP's bfloat16 hook requires a CUDA build of torch",
    r"lost_worker.*DecentDP.*frozen": "gloo blocks the host while it waits for a peer, unlike NCCL",
    r"lost_worker.*AllReduceDP": "gloo blocks or fails inside backward, unlike NCCL",
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        for pattern, reason in BEYOND_THE_MOCK.items():
            if re.search(pattern, item.name):
                item.add_marker(pytest.mark.skip(reason))


def main(arguments: list[str]) -> int:
    library = str(values.build("cuda"))
    values.load(library)  # The imports below load torch, which must come later.

    import torch

    from tests.gpu import report
    from tests.support import launcher

    values.plug_in("cuda")
    torch.cuda.get_device_name = lambda *_: "NVIDIA GeForce RTX 4090"
    report.GPT2_KEYS += (*SMALL_GPT2, "train.compile=false", "train.amp=false", "train.micro_batch_size=30")
    report.LLMC_MIXED_PRECISION_KEYS += ("train.amp=false",)

    open_launcher = launcher.open_launcher
    run = launcher.Launcher.run

    def run_on_mock(self: launcher.Launcher, *keys: str, first: Injection = NOTHING, **options: Any) -> launcher.Run:
        sees_gpu = bool(options.get("env"))
        if sees_gpu:
            first = inject(values.plug_in_without_kernels) + first
        return run(self, *keys, first=first, **options)

    load = inject(values.load, library)
    launcher.open_launcher = lambda folder: open_launcher(folder, first=load)
    launcher.Launcher.run = run_on_mock
    return pytest.main(["-m", "gpu", "--tb=short", "tests/gpu", *arguments], plugins=[sys.modules[__name__]])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
