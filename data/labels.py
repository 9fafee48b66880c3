"""Recognize a later version of a dataset's input, whose validation split may hold the earlier training text.

A model stores a few *labels* of each dataset that it was trained on. It is passed on, so they hold no path:

    mine                      the name of the dataset's directory
    input 5d0e3c1a            a checksum of the input as it was typed; a Hub dataset's configuration adds a second one
    line 01f3a0c47be2519d     the lowest checksums of the input's lines
    one text, 9000 to train   only if the input is a single document, with the number of its training tokens

The lines with the lowest checksums are a sample that depends only on the text, and not on the names or the order of
its files (MinHash: Broder, 1997). meta.json has a larger sample than a model, so that the model's lines are still in it
when the input has grown a hundredfold. Datasets from the Hub, and all up to version 0.16, have no sample.
"""

import heapq
import os
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

from data.meta import BEFORE_CONFIGURATION, Meta

# How a dataset relates to an earlier one:
#   similar      It shares a name or a few lines, which other text may do too.
#   same input   It is another version of the same text.
#   continued    It is the same single document, grown at its end. So its validation text is new.
Relation = Literal["unrelated", "similar", "same input", "continued"]

_LINES_PER_DATASET = 512
_LINES_PER_MODEL = 8
_MIN_DISTINCTIVE_BYTES = 40

_INPUT = "input "
_LINE = "line "
_ONE_TEXT = "one text, "


class LineSample:
    """The lowest checksums of the lines in some texts."""

    def __init__(self, checksums: Iterable[int] = ()) -> None:
        self._checksums = set(checksums)
        self._max_crc = 2**32  # A line with a higher CRC cannot enter the sample, so it needs no whole checksum.

    def add(self, text: str) -> None:
        lines = map(bytes.strip, text.encode(errors="replace").splitlines())
        max_crc = self._max_crc
        self._checksums.update(_checksum(line) for line in lines if zlib.crc32(line) <= max_crc and line)

        if len(self._checksums) > 4 * _LINES_PER_DATASET:
            lowest = self.lowest()
            self._checksums = set(lowest)
            self._max_crc = lowest[-1] >> 31

    def lowest(self) -> list[int]:
        """Return the sample in ascending order."""
        return heapq.nsmallest(_LINES_PER_DATASET, self._checksums)

    def format(self) -> str:
        """Return the sample as meta.json stores it. The checksums have equal widths, so they sort as strings too."""
        return " ".join(f"{checksum:016x}" for checksum in self.lowest())


def _checksum(line: bytes) -> int:
    # Unrelated texts share short lines, such as headings. The high bit lets those count only if there are few others.
    is_short = len(line) < _MIN_DISTINCTIVE_BYTES
    return is_short << 63 | zlib.crc32(line) << 31 | zlib.adler32(line) >> 1


def list_labels(data_dir: str | Path, meta: Meta | None) -> list[str]:
    """Return what a model stores about a dataset."""
    labels = [Path(os.path.abspath(data_dir)).name]
    if meta is None:
        return labels

    labels += _list_input_labels(meta)
    labels += (_LINE + checksum for checksum in meta.line_sample.split()[:_LINES_PER_MODEL])
    if meta.is_one_text:
        labels.append(f"{_ONE_TEXT}{meta.train.tokens} to train")
    return labels


def relate(labels: Sequence[str], meta: Meta | None, earlier_labels: Sequence[str]) -> Relation:
    """Return how the dataset with these labels and this meta.json relates to an earlier one."""
    names = {label for label in labels if not label.startswith((_LINE, _ONE_TEXT))}
    relation_by_name: Relation = "unrelated" if names.isdisjoint(earlier_labels) else "similar"
    if meta is None:
        return relation_by_name

    earlier_lines = _select(earlier_labels, _LINE)
    n_shared, n_earlier, n_current = _compare_samples(earlier_lines, meta.line_sample.split())
    n_comparable = min(n_earlier, n_current)  # The input may have grown or shrunk.

    has_same_text = n_shared >= 2 and 2 * n_shared > n_comparable
    is_typed_alike = _list_input_labels(meta)[-1] in earlier_labels
    lacks_no_line = n_shared == n_earlier  # This also holds without a sample.
    if not has_same_text and not (is_typed_alike and lacks_no_line):
        return "similar" if n_shared and 2 * n_shared >= n_comparable else relation_by_name

    if not meta.is_one_text:
        return "same input"

    # A single document is validated on its end. If it has become shorter, that end may or may not have been cut off.
    earlier_lengths = [int(label.split()[0]) for label in _select(earlier_labels, _ONE_TEXT)]
    has_grown = bool(earlier_lengths) and earlier_lengths[0] <= meta.train.tokens
    return "continued" if has_grown else "similar"


def _list_input_labels(meta: Meta) -> list[str]:
    """Return the checksums of the input's name. The last one is the most exact."""
    whole_source, _, _ = meta.source.partition(BEFORE_CONFIGURATION)  # Its configurations may overlap, or not.
    return [f"{_INPUT}{zlib.crc32(source.encode()):08x}" for source in dict.fromkeys([whole_source, meta.source])]


def _select(labels: Sequence[str], prefix: str) -> list[str]:
    """Return the labels of one kind, without its prefix. The first label is a directory's name, which may be any."""
    return [label.removeprefix(prefix) for label in labels[1:] if label.startswith(prefix)]


def _compare_samples(earlier: Sequence[str], current: Sequence[str]) -> tuple[int, int, int]:
    """Return how many checksums are in both samples, in the earlier and in the current, up to where both reach."""
    if not earlier or not current:
        return 0, 0, 0

    # A sample that is not full has all lines of its text.
    limits = [*earlier[_LINES_PER_MODEL - 1 :], *current[_LINES_PER_DATASET - 1 :]]
    earlier_set = {checksum for checksum in earlier if all(checksum <= limit for limit in limits)}
    current_set = {checksum for checksum in current if all(checksum <= limit for limit in limits)}
    return len(earlier_set & current_set), len(earlier_set), len(current_set)
