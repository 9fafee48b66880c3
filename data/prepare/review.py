"""Preview a prepared dataset, and warn if its input was not read as the user intended, or its split has changed."""

import re
from pathlib import Path

import numpy as np

from data.corpus import open_split
from data.meta import Meta
from data.tokenizer import MARKER, Encoding, boundaries_of
from data.vocabulary import EOS_TOKENS, OwnEncoding

_PREVIEW_TOKENS = 30
_SAMPLE_TOKENS = 2**16

# A large corpus has almost any string somewhere, so one counts only if at least this share of the documents has it.
_MIN_SHARE = 0.02

# A missing value that was turned into a string before it reached us, as by pandas' astype(str). It may be a word, too.
_SPELLED_MISSING_VALUE = re.compile(r"^(?:nan|NaN|NaT|<NA>|None|null|NULL|N/A|\\N)$", re.MULTILINE)


def describe_beginning(out: Path, encoding: Encoding) -> str:
    """Return a line with the start of the first training document, which shows whether the input was read correctly."""
    tokens = open_split(out, "train", n_least=1)[:100]
    boundaries = boundaries_of(encoding)
    documents = map(boundaries.strip, np.split(tokens, boundaries.find_starts(tokens)))
    preview = next(filter(None, documents), [])  # Boundaries may also come before the first text.

    text = encoding.decode(preview[:_PREVIEW_TOKENS])
    hint = "; if the file has one JSON object per line, rename it to .jsonl" if text.startswith('{"') else ""
    return f"The first document begins: {text!r}{hint}"


def list_warnings(out: Path, encoding: Encoding) -> list[str]:
    """Return warnings about lost document boundaries and missing values in out/train.bin."""
    tokens = open_split(out, "train", n_least=1)[:_SAMPLE_TOKENS]
    boundaries = boundaries_of(encoding)
    pieces = np.split(tokens, boundaries.find_starts(tokens))
    documents = [encoding.decode(boundaries.strip(piece)) for piece in pieces]
    min_count = max(2, _MIN_SHARE * len(documents))

    warnings: list[str] = []
    if boundaries.begin is None and boundaries.end is None:
        warnings.append(
            "the tokenizer has no end-of-text token, so nothing separates the documents; "
            'if one of its tokens is meant for that, name it in tokenizer_config.json, as in {"eos_token": "<end>"}'
        )

    known_tokens = encoding.ids if isinstance(encoding, OwnEncoding) else {}
    for marker in EOS_TOKENS:
        if marker not in known_tokens and sum(document.count(marker) for document in documents) >= min_count:
            warnings.append(
                f"the text contains {marker}, which is not a token of this tokenizer and is spelled out; "
                f"if it ends a document, replace it with {MARKER} or use the tokenizer that has it"
            )

    missing_values = [value for document in documents for value in _SPELLED_MISSING_VALUE.findall(document)]
    if len(missing_values) >= min_count:
        warnings.append(
            f'{len(missing_values):,} lines at the start of train.bin are only a word such as "{missing_values[0]}"; '
            "if those are missing values, write them as null or as empty cells, so that they are left out"
        )
    return warnings


def explain_new_split(meta: Meta, replaced: Meta) -> str | None:
    """Return a warning if a dataset may validate on the training text of the one that it has replaced."""
    if _keeps_split(meta, replaced):
        return None

    problem = (
        "this replaces a dataset with another validation split, so a model that was trained on the earlier version "
        "may have been trained on the new validation text, and its validation loss would be too low"
    )
    if meta.has_fixed_validation:
        return f"{problem}; make sure that the validation files were never training input"
    return (
        f"{problem}; start a new run from the original model, "
        "or prepare with a fixed --val of text that no model has been trained on"
    )


def _keeps_split(meta: Meta, replaced: Meta) -> bool:
    """Return whether a split is unchanged, or the same documents were divided alike, and only tokenized differently."""
    if meta.train == replaced.train or meta.val == replaced.val:
        return True

    same_input = meta.input_hash == replaced.input_hash and meta.val_fraction == replaced.val_fraction
    is_default = meta.val_fraction is None and not meta.has_fixed_validation
    if is_default and meta.reader_version != replaced.reader_version:  # The default split depends on the version.
        return False
    return same_input and all(split.documents == replaced.splits[name].documents for name, split in meta.splits.items())
