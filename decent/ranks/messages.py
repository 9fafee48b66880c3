"""The encoding of Python values that ranks send to each other. It is JSON, so decoding a message never runs code.

torch.distributed's *_object collectives unpickle what they receive, which lets a peer execute anything. Here a value
that JSON lacks becomes {tag: content}: the tuple (1, b"a") is sent as {"tuple": [1, {"bytes": "YQ=="}]}.
"""

import base64
import dataclasses
import json
import sys
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor

COLLECTIONS = {"tuple": tuple, "set": set, "frozenset": frozenset}


def encode(value: object) -> bytes:
    """Return the message for a value. Raises a TypeError if it is not plain data.

    Plain data is None, numbers, strings, bytes, paths, NumPy arrays and tensors (which arrive on the CPU), and any
    built-in container, dataclass or named tuple of these.
    """
    return json.dumps(_to_json(value)).encode()


def decode(message: bytes) -> Any:
    return json.loads(message, object_hook=_from_json)


def _to_json(value: object) -> object:
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return {"numpy": [value.dtype.str, value.shape, isinstance(value, np.generic), _to_text(value.tobytes())]}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, bytes):
        return {"bytes": _to_text(value)}
    if isinstance(value, PurePath):
        return {"path": str(value)}
    if isinstance(value, Tensor):
        return {"tensor": _tensor_to_json(value)}
    return _container_to_json(value)


def _container_to_json(value: object) -> object:
    if isinstance(value, list):
        return [_to_json(item) for item in value]
    if isinstance(value, dict):
        return {"dict": [[_to_json(key), _to_json(item)] for key, item in value.items()]}

    value_class = type(value)
    field_names = _record_fields(value_class)
    if field_names is not None:
        values = [getattr(value, name) for name in field_names]
        return {"record": [value_class.__module__, value_class.__qualname__, _to_json(values)]}

    if isinstance(value, tuple | set | frozenset):
        tag = next(tag for tag, collection in COLLECTIONS.items() if isinstance(value, collection))
        return {tag: _to_json(list(value))}

    raise TypeError(
        f"a {value_class.__name__} cannot be sent to other ranks, because messages are not pickled: "
        "convert it to numbers, strings, tensors, lists or dicts"
    )


def _from_json(tagged: dict[str, Any]) -> object:
    [(tag, content)] = tagged.items()
    match tag:
        case "dict":
            return dict(content)
        case "bytes":
            return base64.b64decode(content)
        case "path":
            return Path(content)
        case "tensor":
            return _tensor_from_json(*content)
        case "numpy":
            dtype, shape, is_scalar, data = content
            array = np.frombuffer(base64.b64decode(data), dtype).reshape(shape).copy()
            return array[()] if is_scalar else array
        case "record":
            return _record_from_json(*content)
        case _:
            return COLLECTIONS[tag](content)


def _record_fields(candidate: object) -> list[str] | None:
    """Return the field names of a dataclass or a named tuple class, and None for anything else."""
    if not isinstance(candidate, type):
        return None
    if dataclasses.is_dataclass(candidate):
        return [field.name for field in dataclasses.fields(candidate)]
    return getattr(candidate, "_fields", None) if issubclass(candidate, tuple) else None


def _record_from_json(module_name: str, class_name: str, values: list[object]) -> object:
    """Return a dataclass or named tuple, without importing a module or calling a constructor."""
    record_class: Any = sys.modules.get(module_name)
    for name in class_name.split("."):
        record_class = getattr(record_class, "__dict__", {}).get(name)

    field_names = _record_fields(record_class)
    if field_names is None:
        raise TypeError(f"another rank sent a {module_name}.{class_name}, which is not a dataclass or named tuple here")
    if issubclass(record_class, tuple):
        return tuple.__new__(record_class, values)

    record = object.__new__(record_class)
    for name, value in zip(field_names, values, strict=True):
        object.__setattr__(record, name, value)
    return record


def _to_text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _tensor_to_json(tensor: Tensor) -> list[object]:
    """Return the dtype, the shape and the bytes of a tensor. A meta tensor has no bytes."""
    data = None
    if not tensor.is_meta:
        flat = torch.empty(tensor.numel(), dtype=tensor.dtype).copy_(tensor.detach().reshape(-1))
        data = _to_text(flat.view(torch.uint8).numpy().tobytes())
    return [str(tensor.dtype), list(tensor.shape), data]


def _tensor_from_json(dtype_name: str, shape: list[int], data: str | None) -> Tensor:
    dtypes = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
    dtype = dtypes[dtype_name]

    if data is None:
        return torch.empty(shape, dtype=dtype, device="meta")
    if not data:
        return torch.empty(0, dtype=dtype).view(shape)
    return torch.frombuffer(bytearray(base64.b64decode(data)), dtype=dtype).view(shape)
