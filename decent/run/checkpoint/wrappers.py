"""The exchanges of further wrappers in `stateful`, such as a DecentDP that gossips a tracked gradient.

Their parameters are saved like those of any other module. An exact resume also needs what this module adds.
"""

from collections.abc import Mapping

from torch import nn

from decent.backend import Backend, InFlight
from decent.replica.base import Replica


def find_wrappers(parts: Mapping[str, object], model: Backend) -> dict[str, Replica]:
    """Return the wrappers among the parts and their submodules by name, without the run's model."""
    return {
        name: module
        for part_name, part in parts.items()
        if isinstance(part, nn.Module)
        for name, module in part.named_modules(prefix=part_name)
        if isinstance(module, Replica) and module is not model
    }


def require_resumable(name: str, wrapper: Replica) -> None:
    """Raise a ValueError if a wrapper has a state that can be saved only after exchange(), but has called mix()."""
    if wrapper.last_call == "mix" and wrapper.in_flight().keys() & {"past", "outer"}:
        raise ValueError(
            f'"{name}" could not resume from a checkpoint, because a step ends between its mix() and exchange(): '
            "call mix() first, and exchange() last"
        )


def save_exchange(wrapper: Replica) -> InFlight:
    """Return a wrapper's exchange in flight, or only its step if it has not called exchange() last."""
    return wrapper.in_flight() if wrapper.last_call == "exchange" else {"step": wrapper.step}


def resume_exchange_(wrapper: Replica, saved: InFlight) -> None:
    """Continue from the result of save_exchange(), once the wrapper's parameters are loaded. A collective."""
    if saved.keys() == {"step"}:
        wrapper.step = saved["step"]
    else:
        wrapper.resume_exchange(saved)
