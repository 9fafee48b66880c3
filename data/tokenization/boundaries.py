"""The tokens that begin and end a document. Preparation, training, sampling, evaluation and export all ask this record.

                          two documents, A and B               a prompt, P
    GPT-2, SmolLM2        A <|endoftext|> B <|endoftext|>      <|endoftext|> P
    Llama 2               <s> A </s> <s> B </s>                <s> P
    SmolLM2-Instruct      A <|im_end|> B <|im_end|>            P

A model that is trained here takes the boundaries of its dataset, and also stops wherever its source did.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Ids = npt.NDArray[np.integer]

SAMPLE_TOKENS = 2**20  # This much of another program's token file is searched for its boundaries.


class Boundaries(NamedTuple):
    """The ids of the tokens around the documents of a dataset or a model. None means that there is no such token.

    Attributes:
        begin: the first token of every document. It differs from `end`.
        end: the last token of every document.
        other_ends: further tokens with which the model may end a text.
        empty_prompt: set for a model whose texts follow neither `begin` nor `end`. It stands in for a missing prompt.
    """

    begin: int | None = None
    end: int | None = None
    other_ends: tuple[int, ...] = ()
    empty_prompt: int | None = None

    @property
    def start(self) -> int | None:
        """The token from which a new document is generated: transformers' bos_token_id."""
        return next(iter(_distinct(self.begin, self.empty_prompt, self.end)), None)

    @property
    def prefix(self) -> int | None:
        """The token in front of a prompt or a scored text. Without `begin`, it is the end of the previous document."""
        return self.start if self.empty_prompt is None else None

    @property
    def ends(self) -> tuple[int, ...]:
        """All tokens that end a text: transformers' eos_token_id."""
        return _distinct(self.end, *self.other_ends)

    def stops_at(self, token: int) -> bool:
        """Return whether a generated token ends the text. llama2.c's models end one only by beginning the next."""
        return token in self.ends or token == self.begin

    # --- Token sequences ---

    def with_begin(self, ids: Ids) -> Ids:
        """Return the first tokens of a document with `begin` in front, unless they start with a boundary already."""
        starts_with_boundary = len(ids) > 0 and ids[0] in (self.begin, self.end)
        if self.begin is None or starts_with_boundary:
            return ids
        return np.insert(ids, 0, self.begin)

    def find_starts(self, ids: Ids) -> Ids:
        """Return the positions, other than 0, at which a document starts. After a final `end`, that is len(ids)."""
        starts_after = ids == self.end
        starts_after[:-1] |= ids[1:] == self.begin
        return np.flatnonzero(starts_after) + 1

    def strip(self, ids: Ids) -> list[int]:
        """Return the tokens of the text alone."""
        return ids[(ids != self.begin) & (ids != self.end)].tolist()

    # --- Datasets and models ---

    def of_documents(self) -> Boundaries:
        """Return the part that describes a dataset. The rest is about generating text."""
        return Boundaries(self.begin, self.end)

    def as_separated(self) -> Boundaries:
        """Return of_documents(), without `end` if seen_in() has found that only `begin` separates the documents."""
        return Boundaries(self.begin, None if self.begin in self.other_ends else self.end)

    def seen_in(self, sample: Ids, model: Boundaries) -> Boundaries:
        """Return the boundaries in another program's token file, whose tokenizer and model only suggest them."""
        begins = [token for token in _distinct(self.begin, model.begin) if token in sample]
        ends = [token for token in _distinct(self.end, model.end) if token in sample]
        begin = begins[0] if begins else None
        end = ends[0] if ends else self.end

        is_separated_by_begin = not ends and np.count_nonzero(sample == begin) > 1
        return Boundaries(begin, end, other_ends=_distinct(begin) if is_separated_by_begin else ())

    def trained_on(self, dataset: Boundaries) -> Boundaries:
        """Return the boundaries of this model after training on a dataset."""
        # Only the dataset says whether `begin` ends a document: see as_separated().
        inherited_ends = [token for token in self.ends if token != dataset.begin]
        ends = _distinct(*dataset.ends, *inherited_ends)
        end = self.end if dataset.end is None else dataset.end
        return Boundaries(dataset.begin, end, other_ends=tuple(token for token in ends if token != end))

    def describe(self, decode: Callable[[list[int]], str]) -> str:
        """Return the form of a document, as in `<s>text</s>`."""
        begin, end = ("" if token is None else decode([token]) for token in (self.begin, self.end))
        return f"`{begin}text{end}`"

    def limited(self, n_vocab: int) -> Boundaries:
        """Return these boundaries without the tokens that a vocabulary of this size lacks."""

        def if_known(token: int | None) -> int | None:
            return token if token is not None and 0 <= token < n_vocab else None

        return Boundaries(
            begin=if_known(self.begin),
            end=if_known(self.end),
            other_ends=_distinct(*map(if_known, self.other_ends)),
            empty_prompt=if_known(self.empty_prompt),
        )


def _distinct(*tokens: int | None) -> tuple[int, ...]:
    return tuple(token for token in dict.fromkeys(tokens) if token is not None)
