"""Open the files in a tar or zip archive. A tar archive is a stream, so its names are known only at its end."""

import io
import shutil
import tarfile
import tempfile
import zipfile
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple, cast

from data.prepare.containers import Stream, import_decompressor, on_disk
from data.prepare.named_splits import (
    Splits,
    find_pairs,
    find_splits,
    list_joined_patterns,
    list_split_patterns,
    separate_words,
)
from data.prepare.names import find_chapters, has_group, is_description, is_hidden, is_picture, kind_of, may_be_chapter
from data.prepare.omissions import HIDDEN, Omissions

_OFFICE_MEMBERS = {"[Content_Types].xml", "mimetype"}  # Office Open XML, OpenDocument and EPUB are zip files.
_ZIP_COMPRESSIONS = {zipfile.ZIP_BZIP2: "bzip2", zipfile.ZIP_LZMA: "xz", zipfile.ZIP_ZSTANDARD: "zstd"}

_MAX_EARLY_CHECKS = 100  # An archive with splits has few kinds of names, and need not be read to its end.


class SplitsInArchive(Exception):
    """An archive is a single shard, so its validation and test files would end up in the training data."""


class Member(NamedTuple):
    name: str
    n_bytes: int
    file: Stream


class _Listing:
    """The names in an archive. There may be millions, so one stands for all that the rules about names treat alike."""

    def __init__(self) -> None:
        self._examples: dict[tuple[object, ...], str] = {}
        self._n_bytes = Counter[str]()  # The size of all files for which an example stands.
        self._bounds: tuple[str, ...] = ()  # The first and the last name, which share the directory that all share.

    def add(self, member: Member) -> None:
        """Count a file. Raise SplitsInArchive if it already shows that there are splits."""
        name = member.name
        self._bounds = (min((name, *self._bounds)), max((name, *self._bounds)))

        patterns = (*list_split_patterns(name), *list_joined_patterns(name))
        kind = (name,) if may_be_chapter(name) else (kind_of(name)[0], is_description(name), *patterns)
        is_new = kind not in self._examples
        self._n_bytes[self._examples.setdefault(kind, name)] += member.n_bytes

        if is_new and len(self._examples) <= _MAX_EARLY_CHECKS:  # Files of no group may yet prove to be source code.
            _refuse(find_pairs([name for name in self._n_bytes if has_group(name) and not is_description(name)]))

    def find_chapters(self) -> set[str]:
        return find_chapters({*self._n_bytes, *self._bounds}, self._n_bytes.__getitem__)

    def require_no_splits(self) -> None:
        chapters = self.find_chapters()
        texts = [name for name in self._n_bytes if name in chapters or not (is_description(name) or is_picture(name))]
        paths = separate_words(texts, self._n_bytes.__getitem__)
        splits = find_splits(paths, lambda name: self._n_bytes[paths[name]]) or find_pairs(paths)
        _refuse({paths[name]: split for name, split in splits.items()})


def _refuse(splits: Splits) -> None:
    if splits:
        examples = {split: name for name, split in splits.items()}
        raise SplitsInArchive(
            f"its files are named after splits ({', '.join(examples.values())}); extract it and pass the directory"
        )


def open_members(file: Stream, container: str, path: str, omissions: Omissions) -> Iterator[Member]:
    """Yield the files of an archive that hold its text, and count the others. Read each before asking for the next."""
    listing = _Listing()
    readmes: list[tuple[str, int]] = []  # They wait in the spool, because they may be chapters or cards.
    skipped_name = ""
    has_text = False

    with tempfile.TemporaryFile() as spool:
        for member in _read_tar(file) if container == "tar" else _read_zip(file):
            omissions.input_bytes += member.n_bytes
            if is_hidden(member.name):
                omissions.add_file(f"{path}/{member.name}", member.n_bytes, HIDDEN)
                skipped_name = member.name
                continue

            listing.add(member)
            if may_be_chapter(member.name):
                readmes.append((member.name, member.n_bytes))
                shutil.copyfileobj(member.file, spool)
            elif is_description(member.name) or is_picture(member.name):
                omissions.add_file(f"{path}/{member.name}", member.n_bytes)
                skipped_name = member.name
            else:
                has_text = True
                yield member

        listing.require_no_splits()
        chapters = listing.find_chapters()

        spool.seek(0)
        for name, n_bytes in readmes:
            content = spool.read(n_bytes)
            if name in chapters:
                has_text = True
                yield Member(name, n_bytes, io.BufferedReader(io.BytesIO(content)))  # pyright: ignore
            else:
                omissions.add_file(f"{path}/{name}", n_bytes)
                skipped_name = name

    if skipped_name and not has_text:
        raise ValueError(
            f"it has only hidden files, pictures or descriptions, such as {skipped_name}; extract it, and name them"
        )


def _read_zip(file: Stream) -> Iterator[Member]:
    with on_disk(file) as seekable, zipfile.ZipFile(seekable) as archive:
        if not _OFFICE_MEMBERS.isdisjoint(archive.namelist()):
            raise ValueError("an office document or e-book; convert it to text with `pandoc -t plain`")

        for member in archive.infolist():
            if compression := _ZIP_COMPRESSIONS.get(member.compress_type):
                import_decompressor(compression)  # zipfile's own error would pass for that of a corrupt file.
            if not member.is_dir():
                yield Member(member.filename, member.file_size, cast(Stream, archive.open(member)))


def _read_tar(file: Stream) -> Iterator[Member]:
    # With stream=True, tarfile keeps no list of the members, of which there may be millions.
    archive: Any = tarfile.open(fileobj=file, mode="r|", stream=True)  # pyright: ignore[reportCallIssue]
    archive.fileobj.seekable = lambda: False  # TextIOWrapper calls this method, which tarfile's stream lacks.

    for member in archive:
        if member.isfile():
            yield Member(member.name, member.size, archive.extractfile(member))
