"""A mock GPU that computes real values with the CPU's kernels (values.cpp), so that whole runs can be compared bitwise.

The training loop, torch's DDP, gloo and the copies between host and device are real. gloo also stands in for NCCL.
NCCL itself, concurrent streams, pinned memory, torch.compile and a GPU's own rounding are not tested.

    build(kind)       compiles the mock
    load(library)     makes torch a build for that kind of GPU; it must run before torch is imported
    plug_in(kind)     gives this process the GPU

The fixtures `cuda_launcher` and `mps_launcher` do the first two, and a worker does the last in its `first` code.
"""

import ctypes
import os
import threading
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Literal

from tests.pretended_gpu import native

Kind = Literal["cuda", "mps"]

SOURCE = Path(__file__).with_suffix(".cpp")
MEMORY_BYTES = 8 * 10**9

_library: ctypes.CDLL  # load() sets it.


def build(kind: Kind) -> Path:
    return native.build(SOURCE, kind, f"-DKIND={kind.upper()}", f"-DIS_MPS={int(kind == 'mps')}")


def load(library: str) -> None:
    global _library
    _library = native.load(library)


def plug_in(kind: Kind, *, has_bfloat16: bool = False) -> None:
    """Give this worker a GPU. Without bfloat16, Muon computes on it exactly as on a CPU."""
    index = int(os.environ.get("LOCAL_RANK", "0"))
    _library.plug_in(index)
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)

    _mock_generator(kind)
    _mock_attention()
    if kind == "mps":
        _mock_mps()
    else:
        _mock_cuda(index, has_bfloat16=has_bfloat16)
        _mock_nccl()


class Stream:
    """A CUDA stream. Kernels run at once, and asynchronous copies arrive when the host asks for them."""

    def __init__(self, *_: Any, **__: Any) -> None: ...

    def synchronize(self, *_: Any) -> None:
        _library.synchronize()

    def query(self) -> bool:
        self.synchronize()
        return True

    def record_event(self) -> "Event":
        return Event()

    def wait_stream(self, *_: Any) -> None: ...

    wait_event = wait_stream


class Event(Stream):
    def record(self, *_: Any) -> None:
        self._time_s = time.perf_counter()

    def elapsed_time(self, end: "Event") -> float:
        return 1000 * (end._time_s - self._time_s)


def _mock_generator(kind: Kind) -> None:
    import torch

    def get_rng_state(*_: Any) -> torch.Tensor:
        state = torch.empty_like(torch.get_rng_state())
        _library.get_generator_state(ctypes.c_void_p(state.data_ptr()))
        return state

    module = getattr(torch, kind)
    module.get_rng_state = get_rng_state
    module.set_rng_state = lambda state, *_: _library.set_generator_state(ctypes.c_void_p(state.data_ptr()))
    module.manual_seed = module.manual_seed_all = lambda seed: _library.seed_generator(ctypes.c_uint64(seed))


def _mock_attention() -> None:
    """Choose the kernel that a CPU would. This build of torch knows none for a GPU."""
    import torch

    def attention(q, k, v, attn_mask=None, dropout_p=0.0, is_causal=False):
        if dropout_p > 0 or attn_mask is not None:
            return torch._scaled_dot_product_attention_math(q, k, v, attn_mask, dropout_p, is_causal)[0]
        return torch._scaled_dot_product_flash_attention_for_cpu(q, k, v, is_causal=is_causal)[0]

    torch.nn.functional.scaled_dot_product_attention = attention


def _mock_mps() -> None:
    import torch

    torch.backends.mps.is_available = torch.mps.is_available = lambda: True
    torch.mps.synchronize = Stream().synchronize

    run = threading.Thread.run

    def run_in_background(thread: threading.Thread) -> None:
        _library.mark_background_thread()
        run(thread)

    threading.Thread.run = run_in_background


def _mock_cuda(index: int, *, has_bfloat16: bool) -> None:
    import torch

    return_values = {
        "is_available": True,
        "device_count": int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        "current_device": index,
        "get_device_name": "Mock GPU",
        "get_device_capability": (8, 0),
        "get_arch_list": ["sm_80"],
        "is_bf16_supported": has_bfloat16,
        "is_current_stream_capturing": False,
        "mem_get_info": (MEMORY_BYTES, MEMORY_BYTES),
        "memory_allocated": 0,
        "max_memory_allocated": 10**6,
        "current_stream": Stream(),
        "stream": nullcontext(),
        **dict.fromkeys(("_lazy_init", "empty_cache", "reset_peak_memory_stats", "set_device", "set_stream")),
    }
    for name, value in return_values.items():
        setattr(torch.cuda, name, lambda *_, value=value, **__: value)
    torch.cuda.Stream = Stream
    torch.cuda.Event = Event
    torch.cuda.synchronize = Stream().synchronize
    torch.cuda.device = type("device", (nullcontext,), {})

    # There is no pinned memory.
    for name in ("empty", "empty_like", "tensor", "zeros"):
        make = getattr(torch, name)
        setattr(torch, name, lambda *args, make=make, pin_memory=False, **kwargs: make(*args, **kwargs))
    torch.Tensor.pin_memory = lambda self, *_: self


def _mock_nccl() -> None:
    """Make groups for NCCL with gloo. They have the description "nccl", and connections of their own."""
    import torch
    import torch.distributed as dist

    init_process_group = dist.init_process_group
    new_group = dist.new_group
    get_backend = dist.get_backend

    def mock_init_process_group(backend: str, device_id: object = None, **options: Any) -> None:
        init_process_group("gloo", **options)
        dist.group.WORLD._set_group_desc(backend)

    def mock_new_group(backend: str | None = None, **options: Any) -> Any:
        return new_group(backend="gloo", group_desc=backend or mock_get_backend(), **options)

    def mock_get_backend(group: dist.ProcessGroup | None = None) -> str:
        is_nccl = (group or dist.group.WORLD).group_desc == "nccl"
        return "nccl" if is_nccl else get_backend(group)

    dist.init_process_group = mock_init_process_group
    dist.new_group = mock_new_group
    dist.get_backend = mock_get_backend
    torch.cuda.nccl.version = lambda: (2, 27, 0)  # torch asks for it when a collective fails.

    # DDP would time its steps with CUDA events.
    dist.Logger = type("Logger", (dist.Logger,), {"set_runtime_stats_and_log": lambda _: None})
