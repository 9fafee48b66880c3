"""Protocols for the model and the dataset, so that this package need not import model.py or data/."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Protocol

import torch
from torch import Tensor, nn

Autocast = AbstractContextManager[object]


class LanguageModel(Protocol):
    """model.GPT, before it is wrapped in a backend."""

    def parameters(self) -> Iterator[nn.Parameter]: ...

    def state_dict(self) -> Mapping[str, Tensor]: ...

    def load_weights_(self, state: dict[str, Tensor]) -> None: ...

    def num_params(self, non_embedding: bool = True) -> int: ...

    def flops_per_token(self) -> int: ...


class Dataset(Protocol):
    """data.loader.WindowDataset."""

    description: str

    @cached_property
    def identity(self) -> dict[str, str]: ...

    def batches(
        self, split: Literal["train", "val"], steps: range, rows: slice, size: int, *, device: torch.device
    ) -> Iterator[tuple[Tensor, Tensor]]: ...

    def take_tokens(self, model: str, places: list[Path]) -> None: ...

    def write_vocabulary(self, folder: Path, *, resumes: bool = False) -> None: ...


class Stateful(Protocol):
    """Anything that a checkpoint stores besides the model, such as an optimizer."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any], /) -> object: ...
