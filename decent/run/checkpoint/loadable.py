"""Finding the values in a state that a checkpoint would not bring back, before one is written.

A save copies each tensor into a plain one, and a load builds only the classes that torch's weights_only allows.
Plain tensors and numbers are recognized by their types, so the check takes no longer for a wider model. Any other value
goes through a trial save and load in memory.
"""

import io
from collections import Counter, OrderedDict
from collections.abc import Iterator
from types import NoneType

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from decent.run.checkpoint import storage

_SCALARS = {NoneType, bool, int, float, str, *storage.NUMPY_NUMBERS}
_CONTAINERS = {dict, OrderedDict, Counter, list, tuple, set}


def require_loadable(owner: str, state: object, *, is_of_module: bool = False) -> None:
    """Raise a ValueError that names the first value in a state that would not come back from a checkpoint.

    Args:
        owner: what the message calls the object whose state this is.
        is_of_module: whether the state is loaded into tensors that exist, and so keep their classes.
    """
    for place, value in _list_leaves(state):
        if isinstance(value, Tensor):
            comes_back = _can_copy(value) and (is_of_module or not is_traceable_wrapper_subclass(value))
            advice = "use plain dense tensors in its place"
        else:
            comes_back = _can_load(value)
            advice = "store tensors and plain values, or allow the class with torch.serialization.add_safe_globals"

        if not comes_back:
            kind = f"{type(value).__module__}.{type(value).__qualname__}"
            raise ValueError(
                f"{owner} could not resume from a checkpoint, because its state{place} is a {kind}: {advice}"
            )


def _list_leaves(tree: object, place: str = "") -> Iterator[tuple[str, object]]:
    """Yield the keys and values of nested containers, except for numbers and strings, each with its subscripts."""
    becomes_plain_dict = isinstance(tree, dict) and bool(storage.list_tensors(tree))
    is_container = type(tree) in _CONTAINERS or becomes_plain_dict

    if is_container and isinstance(tree, dict):
        for key, value in tree.items():
            yield from _list_leaves(key, f"{place}'s key")
            yield from _list_leaves(value, f"{place}[{_describe_key(key)}]")
    elif is_container and isinstance(tree, list | tuple | set):
        for index, value in enumerate(tree):
            yield from _list_leaves(value, f"{place}[{index}]")
    elif type(tree) not in _SCALARS:
        yield place, tree


def _describe_key(key: object) -> str:
    return repr(key) if isinstance(key, int | str) else "..."  # The repr of a tensor would wait for its GPU.


def _can_copy(tensor: Tensor) -> bool:
    """Return whether a tensor has a copy that can be loaded. Sparse tensors and most quantized ones have none."""
    if type(tensor) in (Tensor, nn.Parameter):
        return tensor.layout == torch.strided

    try:
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)
    except Exception:  # A subclass can fail in any way.
        return False
    return _can_load(copy.new_empty(0))  # Some subclasses pass their class on to every result.


def _can_load(value: object) -> bool:
    file = io.BytesIO()
    try:
        torch.save(storage.map_tensors(lambda tensor: tensor, value), file)
        file.seek(0)
        storage.load_data(file)
    except Exception:  # Pickling can fail in any way.
        return False
    return True
