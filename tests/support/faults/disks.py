"""Full disks, passing errors, and imitations of mounted buckets."""

import builtins
import errno
import fcntl
import io
import os
import re
import resource
import sys

from decent.run import initial_weights, lock, shared_bucket, start
from decent.run.checkpoint import room, storage
from decent.run.checkpoint.manager import Checkpoints
from tests.support.faults.processes import raise_error
from tests.support.injection import arm, inject, replacing

# The rank cannot read the model that init_from names.
LACKS_INITIAL_MODEL = inject(raise_error, OSError()).at_call(1, initial_weights, "load_first_weights_")


def fill_disk(*, max_file_bytes):
    """Make every write beyond this size of a file fail."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_file_bytes, max_file_bytes))


def limit_disk_to(n_files):
    """Make a directory of checkpoints hold only so many workers' files. Hard links to one file count once."""
    strike = arm("filled the disk")
    room.RELEASE_PAUSES_S = ()  # This disk frees a removed file's room at once.

    @replacing(storage, "write_worker")
    def write_worker(original, folder, *args):
        with open("disk.lock", "w") as lock_file:  # The ranks share their working directory.
            fcntl.flock(lock_file, fcntl.LOCK_EX)
            if len({path.stat().st_ino for path in folder.parent.glob("*/worker-*.pt")}) >= n_files:
                strike()
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            return original(folder, *args)


def finish_saves_at_once():
    """Imitate a disk that is faster than a step."""

    @replacing(Checkpoints, "save")
    def save(original, checkpoints, *args, **options):
        original(checkpoints, *args, **options)
        checkpoints.wait()


def refuse_hard_links():
    @replacing(os, "link")
    def link(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))


def fail_once(name, pattern, error_number):
    """Make os.<name> fail once, in the first call whose last path matches a pattern."""
    strike = arm()
    failed = []

    @replacing(os, name)
    def call(original, *args, **options):
        *_, path = (str(arg) for arg in args if not isinstance(arg, int))
        if re.search(pattern, path) and not failed:
            strike()
            failed.append(path)
            print("injected", file=sys.stderr)
            raise OSError(error_number, os.strerror(error_number), path)
        return original(*args, **options)


def mount_without_cache(append_errno):
    """Make files neither appendable, nor readable while they are being written."""
    strike = arm("refused to append")
    being_written = {}

    @replacing(io, "open")
    def open_file(original, path, mode="r", *args, **options):
        name = str(path)
        if "a" in mode and os.path.exists(name) and os.path.getsize(name):
            strike()
            raise OSError(append_errno, os.strerror(append_errno), name)
        if "r" in mode and name in being_written and not being_written[name].closed:
            raise FileNotFoundError(2, os.strerror(2), name)

        file = original(path, mode, *args, **options)
        if "w" in mode and not isinstance(path, int):
            being_written[name] = file
        return file

    builtins.open = io.open  # This is the replacement by now.


def hide_shared_directory(n_looks):
    """Make each rank believe that it has a mount of its own, as one without an exclusive mkdir does.

    With 0 looks for rank 0's marker, the mount's cache hides the other nodes for good.
    """

    @replacing(start, "find_ranks_on_disk")
    def find_ranks_on_disk(_, world, log_dir):
        return (world.rank,)

    shared_bucket.is_on_fuse = lambda path: True
    shared_bucket.N_LOOKS = n_looks
    lock.RENEW_S = 0.02
    lock._VERIFY_S = 0.02
