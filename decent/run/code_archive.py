"""code-<source hash>.zip: the program that a run has trained with, which may be in no commit.

People share their runs, so the files that may hold tokens stay out: a user's modules other than the script and the
model, the files that git ignores, and those directly in data/ that the run has not imported, such as a download script.
"""

import functools
import io
import os
import stat
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile, ZipInfo

from loguru import logger

from decent.files import reading
from decent.files.atomic import log_write_errors, new_file
from decent.files.checkout import Checkout
from decent.run.code_version import running_checkout
from decent.run.program_files import CHECKOUT, Source, find_script, list_imported, list_program, list_script_frames
from decent.run.progress import log_setting
from decent.run.sources import name_archive, read_once

_READERS = stat.S_IRGRP | stat.S_IROTH


class _Entry(NamedTuple):
    text: bytes
    mode: int


def keep_program(run_dir: Path, model_modules: Iterable[ModuleType], *, source_hash: str) -> None:
    """Write this process's program into the run directory, and log which of its imports stay out."""
    with log_write_errors("The run's copy of its code"):
        program = list_program(model_modules)
        imported = list_imported()
        kept = _select_kept(program, imported, running_checkout())
        path = run_dir / name_archive(source_hash)

        omitted = [source for name, source in imported.items() if name not in kept]
        if omitted:
            log_setting(f"Imported files that {path.name} omits, since they may hold tokens: {_format_names(omitted)}")

        script = find_script()
        if script and not _is_running_text(read_once(script.file)):
            kept.pop(script.name, None)
            logger.warning(
                f"{script.name} was edited while it started, so the run keeps no copy of it, "
                "and its source hash is that of the later text"
            )

        entries = {name: _Entry(read_once(source.file), _find_mode(source)) for name, source in kept.items()}
        _extend_archive(path, entries)


def _select_kept(
    program: Mapping[str, Source], imported: Mapping[str, Source], checkout: Checkout
) -> dict[str, Source]:
    """Return the files for the archive."""
    empty_packages = {name: source for name, source in imported.items() if _is_empty_package(source)}

    kept = {}
    for name, source in {**empty_packages, **program}.items():
        is_ignored = source.is_in_checkout and checkout.ignores(name)
        is_unused_data_script = os.path.dirname(name) == "data" and name not in imported
        if not is_ignored and not is_unused_data_script:
            kept[name] = source
    return kept


def _is_empty_package(source: Source) -> bool:
    return source.is_in_checkout and source.file.name == "__init__.py" and not read_once(source.file)


def _format_names(sources: Iterable[Source]) -> str:
    """Return the names of files. A package outside the checkout, which may be a large library, appears once."""
    names = {source.name if source.is_in_checkout else source.name.partition("/")[0] for source in sources}
    return ", ".join(sorted(names))


def _is_running_text(text: bytes) -> bool:
    """Return whether a text is that of the script, which Python has read before the seconds of its imports."""
    script = list_script_frames()[-1].f_code
    if script.co_name != "<module>":  # A thread or a child process has called one of its functions.
        return True

    with suppress(SyntaxError):
        return compile(text, script.co_filename, "exec", dont_inherit=True) == script
    return False


def _find_mode(source: Source) -> int:
    """Return a file's permissions, without the readers that may not enter its directories in the checkout."""
    mode = stat.S_IMODE(source.file.stat().st_mode)
    return mode & _find_permitted(os.path.dirname(source.name)) if source.is_in_checkout else mode


@functools.cache
def _find_permitted(directory: str) -> int:
    """Return all permissions of the users who can reach a directory from the top of the checkout."""
    permitted = _find_permitted(os.path.dirname(directory)) if directory else 0o777
    with suppress(FileNotFoundError):  # Under `join` and SLURM, the checkout may have changed.
        may_enter = (CHECKOUT / directory).stat().st_mode & (stat.S_IXGRP | stat.S_IXOTH)
        permitted &= stat.S_IRWXU | may_enter * 0o7  # This turns each x into rwx.
    return permitted


def _extend_archive(path: Path, entries: Mapping[str, _Entry]) -> None:
    """Make an archive hold these entries. An earlier start with the same source hash may have imported other files."""
    earlier = _read_archive(path)
    if entries.keys() <= earlier.keys():
        return

    entries = {**earlier, **entries}
    mode = 0o666
    for entry in entries.values():
        mode &= stat.S_IRWXU | (entry.mode & _READERS)

    contents = io.BytesIO()  # ZipFile seeks, which a mounted bucket may refuse.
    with ZipFile(contents, "w") as archive:
        for name, entry in sorted(entries.items()):
            info = ZipInfo(name, time.localtime()[:6])
            info.external_attr = (stat.S_IFREG | entry.mode) << 16
            archive.writestr(info, entry.text, ZIP_DEFLATED, compresslevel=1)

    with new_file(path, mode=mode) as file:
        file.write(contents.getvalue())


def _read_archive(path: Path) -> dict[str, _Entry]:
    with suppress(FileNotFoundError, BadZipFile), ZipFile(io.BytesIO(reading.read_bytes(path))) as archive:
        infos = archive.infolist()
        return {info.filename: _Entry(archive.read(info), stat.S_IMODE(info.external_attr >> 16)) for info in infos}
    return {}
