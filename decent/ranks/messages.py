"""The encoding of Python values that ranks send to each other. It is JSON, so decoding a message never runs code.

torch.distributed's *_object collectives unpickle what they receive, which lets a peer execute anything. Here a value
that JSON lacks becomes {tag: content}: the tuple (1, b"a") is sent as {"tuple": [1, {"bytes": "YQ=="}]}.
"""

import base64
import dataclasses
import json
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor

COLLECTIONS = {"tuple": tuple, "set": set, "frozenset": frozenset}


class MessageCodec:
    """Encodes and decodes the values of one collective.

    It handles None, numbers, strings, bytes, paths, NumPy arrays, tensors (which arrive on the CPU), and the built-in
    containers. A dataclass or named tuple is decoded only if this codec has encoded one of the same class, so a peer
    can never choose which class is instantiated.
    """

    def __init__(self) -> None:
        self._record_classes: dict[str, type] = {}

    def encode(self, value: object) -> bytes:
        return json.dumps(self._to_json(value)).encode()

    def decode(self, message: bytes) -> Any:
        return json.loads(message, object_hook=self._from_json)

    def _to_json(self, value: object) -> object:
        if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
            return {"numpy": [value.dtype.str, value.shape, isinstance(value, np.generic), _to_text(value.tobytes())]}
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, list):
            return [self._to_json(item) for item in value]
        if isinstance(value, dict):
            return {"dict": [[self._to_json(key), self._to_json(item)] for key, item in value.items()]}
        if isinstance(value, bytes):
            return {"bytes": _to_text(value)}
        if isinstance(value, PurePath):
            return {"path": str(value)}
        if isinstance(value, Tensor):
            return {"tensor": _tensor_to_json(value)}
        return self._compound_to_json(value)

    def _compound_to_json(self, value: Any) -> object:
        is_named_tuple = issubclass(type(value), tuple) and hasattr(value, "_fields")
        if is_named_tuple or dataclasses.is_dataclass(type(value)):
            class_name = f"{type(value).__module__}.{type(value).__qualname__}"
            self._record_classes[class_name] = type(value)
            names = getattr(value, "_fields", None) or [field.name for field in dataclasses.fields(type(value))]
            return {"record": [class_name, self._to_json({name: getattr(value, name) for name in names})]}

        for tag, collection in COLLECTIONS.items():
            if isinstance(value, collection):
                return {tag: self._to_json(list(value))}

        raise TypeError(
            f"a {type(value).__name__} cannot be sent to other ranks, because messages are not pickled: "
            "convert it to numbers, strings, tensors, lists or dicts"
        )

    def _from_json(self, tagged: dict[str, Any]) -> object:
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
                return self._make_record(*content)
            case _:
                return COLLECTIONS[tag](content)

    def _make_record(self, class_name: str, fields: dict[str, object]) -> object:
        if class_name not in self._record_classes:
            raise TypeError(f"another rank sent a {class_name}: pass one on this rank too, or send it as a dict")
        return self._record_classes[class_name](**fields)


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
