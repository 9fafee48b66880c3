"""initial_weights/: a run's copy of the model of init_from. On a full disk, it is the first file to give way.

Version 0.18 has put hard links there, to a best_model.pth or to all files of a checkpoint. read_model() opens those.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import torch
from loguru import logger

from decent.files import reading
from decent.files.atomic import log_write_errors, make_directory, new_file, remove_temporary_files, write_with_retries
from decent.run.checkpoint.format import OWN_FILE_NAME as CHECKPOINT_FILE_NAME

DIRECTORY = "initial_weights"
_FILE_NAME = "best_model.pth"  # A directory with this file is a model source.


def write(run_dir: Path, contents: Mapping[str, object]) -> None:
    """Write the copy, or log why that has failed."""
    directory = run_dir / DIRECTORY

    def write_once() -> None:
        make_directory(directory)
        remove_temporary_files(directory, re.compile(re.escape(_FILE_NAME)))
        with new_file(directory / _FILE_NAME) as file:
            torch.save(contents, file)

    with log_write_errors(f"{DIRECTORY}/{_FILE_NAME}"):
        write_with_retries(write_once)
        for link in reading.list_directory(directory):  # The run may have begun with other weights, and started over.
            if CHECKPOINT_FILE_NAME.fullmatch(link.name):
                link.unlink()


def give_way(run_dir: Path, *, to: Path) -> bool:
    """Remove the copy if it takes room on the disk of a directory in the run, and return whether it was removed."""
    path = run_dir / DIRECTORY / _FILE_NAME
    with suppress(OSError), reading.without_retries():
        copy = path.stat()
        has_other_links = copy.st_nlink > 1
        disk = (to if reading.exists(to) else run_dir).stat().st_dev
        if copy.st_dev == disk and not has_other_links:
            path.unlink()
            logger.warning(f"Removed {path}, because the disk is full. At a resume, setup code needs init_from itself")
            return True
    return False
