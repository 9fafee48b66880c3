"""Reconcile a dataset's tokenizer with that of the model that training starts from. Nothing here changes a dataset.

One tokenizer may have added tokens that the other lacks, and training then uses the larger one. The boundaries of
documents stay the dataset's, and the decoding settings the model's. An encoding of None means GPT-2's tokenizer.
"""

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from data.folders import command_to_prepare
from data.meta import END_OF_TEXT, SMALL_VOCAB
from data.shards import TokenReader
from data.tokenization.boundaries import SAMPLE_TOKENS, Boundaries
from data.tokenization.generation import Table
from data.vocabulary import OwnEncoding, read_encoding


class Vocabulary(NamedTuple):
    name: str
    size: int


class DatasetFacts(NamedTuple):
    """What a dataset knows about its tokenizer."""

    directory: Path  # for messages
    encoding: OwnEncoding | None
    vocabulary: Vocabulary
    has_meta: bool
    train_tokens: TokenReader | None = None  # if they are stored in files

    @property
    def names_tokenizer(self) -> bool:
        """Return whether the tokenizer is known. Otherwise, GPT-2's is only assumed."""
        return self.encoding is not None or self.has_meta


class Choice(NamedTuple):
    encoding: OwnEncoding
    warnings: list[str]


class _Generation(BaseModel):
    """What a node needs to know about a model that only another node has."""

    boundaries: Boundaries
    decoding: Table | None


def choose_tokenizer(
    dataset: DatasetFacts, model: str, model_encoding: OwnEncoding | None, *, resumes: bool
) -> Choice | None:
    """Return the tokenizer to train with, or None if both have GPT-2's. Raise a ValueError if they do not match.

    Args:
        model: the model's path or name, for messages.
        resumes: training continues a checkpoint. A dataset that names no tokenizer is then taken to have the run's.
    """
    encoding = dataset.encoding
    if model_encoding is None:
        if encoding is None:
            return None
        if not _extends_gpt2(encoding):
            raise ValueError(_describe_mismatch(dataset, model, model_has_files=False))
        return _with_dataset_boundaries(dataset, model, encoding, learned=_gpt2_boundaries(encoding.n_vocab))

    if model_encoding.begins_with(*dataset.vocabulary):
        return _with_dataset_boundaries(dataset, model, model_encoding, learned=model_encoding.boundaries)

    if encoding and encoding.begins_with(model_encoding.name, model_encoding.n_vocab):
        extended = OwnEncoding(encoding.tokenizer, {**model_encoding.settings, **encoding.settings})
        extended.decoding = model_encoding.decoding
        return _with_dataset_boundaries(dataset, model, extended, learned=model_encoding.boundaries)

    if resumes and not dataset.names_tokenizer:
        return Choice(model_encoding, [f"{dataset.directory}: has no tokenizer.json, so that of {model} is assumed"])
    raise ValueError(_describe_mismatch(dataset, model, model_has_files=True))


def find_boundaries(dataset: DatasetFacts, learned: Boundaries) -> Boundaries:
    """Return the boundaries of a dataset's documents. Those that the model has `learned` may be a hint."""
    stated = dataset.encoding.boundaries if dataset.encoding else _gpt2_boundaries(dataset.vocabulary.size)
    if dataset.has_meta or dataset.train_tokens is None:
        return stated
    return stated.seen_in(dataset.train_tokens[:SAMPLE_TOKENS], learned)


def is_tokenizer_saved(dataset: DatasetFacts, run_dir: Path) -> bool:
    """Return whether a run directory already has a tokenizer that fits the dataset."""
    saved = read_encoding(run_dir)
    if saved is None:
        return False
    if dataset.names_tokenizer and not saved.begins_with(*dataset.vocabulary):
        return False
    return dataset.encoding is None or saved.boundaries.of_documents() == dataset.encoding.boundaries.of_documents()


def with_shared_generation(encoding: OwnEncoding | None, first: Callable[[str], str]) -> OwnEncoding | None:
    """Return the tokenizer with the end tokens and decoding settings of the first rank that has any. A collective.

    None means that there is nothing to change.
    """
    local = ""
    if encoding and (encoding.boundaries.other_ends or encoding.decoding is not None):
        local = _Generation(boundaries=encoding.boundaries, decoding=encoding.decoding).model_dump_json()

    shared = first(local)
    if encoding and shared:
        generation = _Generation.model_validate_json(shared)
        return encoding.with_boundaries(generation.boundaries, generation.decoding)
    return None


def _with_dataset_boundaries(
    dataset: DatasetFacts, model: str, encoding: OwnEncoding, *, learned: Boundaries
) -> Choice:
    """Return a tokenizer with the dataset's boundaries, and a warning if the model has `learned` other ones."""
    boundaries = find_boundaries(dataset, learned)
    tuned = learned.trained_on(boundaries)

    warnings = []
    if boundaries.of_documents() != learned.of_documents():
        ends = " or ".join(encoding.decode([token]) for token in tuned.ends) or "no token"
        warnings.append(
            f"Documents: {dataset.directory} has {boundaries.describe(encoding.decode)}, but {model} has "
            f"{learned.describe(encoding.decode)}. The model learns the dataset's form, and will stop at {ends}; "
            f"to keep its own, prepare the text in a new directory with --tokenizer {shlex.quote(model)}"
        )
    return Choice(encoding.with_boundaries(tuned, encoding.decoding), warnings)


def _describe_mismatch(dataset: DatasetFacts, model: str, *, model_has_files: bool) -> str:
    command = f"{command_to_prepare('openwebtext')} --tokenizer {shlex.quote(model)} --input FILES --out DIR"
    message = (
        f"{model} uses a different tokenizer than the dataset {dataset.directory}; "
        f"prepare the text again with `{command}`"
    )
    if not model_has_files or not dataset.has_meta:  # One side may merely lack its tokenizer file.
        message += "; if the tokenizers are the same, copy tokenizer.json from one directory to the other"
    return message


def _extends_gpt2(encoding: OwnEncoding) -> bool:
    """Return whether a tokenizer has GPT-2's vocabulary, whole or truncated, and at most adds tokens to it."""
    return encoding.begins_with("gpt2", END_OF_TEXT + 1) or encoding.name == f"gpt2-{SMALL_VOCAB}"


def _gpt2_boundaries(n_vocab: int) -> Boundaries:
    return Boundaries(end=min(n_vocab - 1, END_OF_TEXT))
