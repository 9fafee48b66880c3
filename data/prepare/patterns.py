"""Advise the patterns that select the bulk of a directory's text."""

import glob
import os
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress

from data.prepare.documents import Bad, Corpus
from data.prepare.names import GROUPS, is_description, kind_of
from data.prepare.records import TextKey

# Extensions of prose that only a pattern selects.
_PROSE = (
    *(".markdown", ".mdown", ".mkd", ".mdx", ".rmd", ".qmd", ".ipynb", ".rst", ".adoc", ".asc", ".asciidoc", ".org"),
    *(".mediawiki", ".wiki", ".textile", ".rdoc", ".pod", ".tex", ".texi", ".texinfo", ".typ", ".text"),
)
_TEXT_EXTENSIONS = {*_PROSE, *(extension for group in GROUPS for extension in group)}

# Such a file is as often a program's data as it is text.
_MAY_LACK_TEXT = (".json", ".csv", ".tsv")

_BULK = 0.95
_COMPRESSION_RATIO = 3  # This is typical of prose.


def select_bulk(files: Sequence[str], text_key: TextKey) -> list[str]:
    """Return the files of the fewest extensions that hold nearly all text. Code counts only if there is no other."""
    by_extension: dict[str, list[str]] = {}
    for path in files:
        if extension := kind_of(path)[0]:
            by_extension.setdefault(extension, []).append(path)
    kinds = {extension: paths for extension, paths in by_extension.items() if not all(map(is_description, paths))}

    texts = {extension: paths for extension, paths in kinds.items() if extension in _TEXT_EXTENSIONS}
    candidates = [
        paths for extension, paths in texts.items() if extension not in _MAY_LACK_TEXT or _has_text(paths, text_key)
    ]
    if not candidates:  # Tables may only need another --text-key.
        candidates = list(texts.values()) or [paths for paths in kinds.values() if _has_text(paths, text_key)]

    candidates.sort(key=estimate_text_bytes, reverse=True)
    wanted_bytes = _BULK * sum(map(estimate_text_bytes, candidates))
    bulk: list[str] = []
    for paths in candidates:
        bulk += paths
        if estimate_text_bytes(bulk) >= wanted_bytes:
            break
    return bulk


def is_prose(path: str) -> bool:
    """Return whether a file has a format of prose that is read only if a pattern selects it."""
    return kind_of(path)[0] in _PROSE and not is_description(path)


def estimate_text_bytes(files: Iterable[str]) -> int:
    """Return roughly how large files are without their compression."""
    return sum(os.path.getsize(path) * (_COMPRESSION_RATIO if kind_of(path)[1] else 1) for path in files)


def format_patterns(files: Sequence[str], directory: str) -> str:
    """Return the patterns that select these files of a directory, as a user types them into a shell."""
    endings = {path[-len("".join(kind_of(path))) :] for path in files}
    return shlex.join(os.path.join(glob.escape(directory), "**", f"*{ending}") for ending in sorted(endings))


def _has_text(files: Sequence[str], text_key: TextKey) -> bool:
    """Return whether the largest of these files begins with a readable document."""
    largest = max(files, key=os.path.getsize)
    corpus = Corpus(name=largest, identity="", files=[largest], shards=[largest], text_key=text_key)
    with suppress(ValueError, OSError):
        for document, _ in corpus.read(0):
            return not isinstance(document, Bad)
    return False
