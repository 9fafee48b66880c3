"""Pads the steps of train.py's loop to a fixed length, and records when each ends. pauses.py uses it.

At the real size, a sleep replaces the forward and backward pass instead, and the update and the loss are made up.

It runs as sitecustomize.py in every process of a node, since `decent join` starts train.py by itself. So it imports
nothing but the standard library: an import ahead of time would shorten the start that is being measured.
"""

import os
import socket
import time
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

    from decent.models.llama import Llama
    from decent.run.loop import Loop
    from optim.muon import Muon

STEP_S = 0.3  # for the forward and backward pass

REAL_SIZE_VARIABLE = "PAUSES_REAL_SIZE"
REAL_STEP_S = 5.4  # what `predict` estimates for desktops-llama.toml on one RTX 4090
_REAL_BATCH_SIZE = 480


def _record_step(n_members: int) -> None:
    """Append the time and the number of members to HOSTNAME.steps in the working directory."""
    with open(f"{socket.gethostname()}.steps", "a") as file:
        print(time.time(), n_members, file=file)


def _pad_and_record(loop_class: type[Loop]) -> None:
    next_batch = loop_class.next_batch
    poll_signals = loop_class.poll_signals
    end_step = loop_class.end_step
    compute_ends_s = 0.0

    def begin(self: Loop) -> tuple[Tensor, Tensor]:
        nonlocal compute_ends_s
        compute_ends_s = time.monotonic() + STEP_S
        return next_batch(self)

    def pad(self: Loop) -> None:
        time.sleep(max(0, compute_ends_s - time.monotonic()))
        poll_signals(self)

    def end(self: Loop, loss: Tensor, lr: float) -> None:
        end_step(self, loss, lr)
        if "WORLD_SIZE" in os.environ:  # A newcomer's rehearsal has none.
            _record_step(int(os.environ["WORLD_SIZE"]))

    loop_class.next_batch = begin
    loop_class.poll_signals = pad
    loop_class.end_step = end


def _sleep_in_forward(llama: ModuleType) -> None:
    def forward(self: Llama, idx: Tensor, targets: Tensor) -> tuple[None, Tensor]:
        fraction = len(idx) / _REAL_BATCH_SIZE / (1 if self.training else 3)
        time.sleep(fraction * REAL_STEP_S)
        return None, 3 + 0 * self.ln_f.weight.sum()

    llama.Llama.forward = forward


def _update_cheaply(muon: ModuleType) -> None:
    def step_(self: Muon, group: dict[str, Any], keep: object) -> None:
        for p in group["params"]:
            self._state_of(p, group)  # The state has its real size.
            values = p.detach().view(-1)[:1024]
            values += values.clone().normal_(std=1e-4)  # The replicas differ.

    muon.Muon._step_ = step_


def _return_freed_memory(device: ModuleType) -> None:
    vars(device)["keep_freed_memory"] = lambda: None


_LIKE_A_GPU = {
    "decent.models.llama": _sleep_in_forward,
    "optim.muon": _update_cheaply,
    "decent.run.hardware.device": _return_freed_memory,
}


def _patch_on_import() -> None:
    execute = SourceFileLoader.exec_module
    # Under `decent join`, the padding must come before the subclass stops timing the compute.
    class_name = "JoinedLoop" if "DECENT_JOIN_NOTES" in os.environ else "Loop"

    def execute_and_patch(self: SourceFileLoader, module: ModuleType) -> None:
        execute(self, module)
        if module.__name__ in ("decent.run.loop", "decent.join.worker.loop") and class_name in vars(module):
            _pad_and_record(getattr(module, class_name))
        if REAL_SIZE_VARIABLE in os.environ and module.__name__ in _LIKE_A_GPU:
            _LIKE_A_GPU[module.__name__](module)

    SourceFileLoader.exec_module = execute_and_patch


if __name__ == "sitecustomize":
    _patch_on_import()
