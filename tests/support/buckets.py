"""Mounted buckets: real ones through rclone, and faults that imitate them in a worker."""

import os
import socket
import subprocess
from contextlib import contextmanager, suppress

import pytest

from tests.support.launcher import free_port, wait_until
from tests.support.machine import skip_without

# --- Imitations, for `as_source` ---


def mount_without_cache(append_errno):
    """Make files neither appendable, nor readable while they are being written."""
    import builtins
    import io
    import os

    being_written = {}

    def open_file(path, mode="r", *args, original=io.open, **options):
        name = str(path)
        if "a" in mode and os.path.exists(name) and os.path.getsize(name):
            raise OSError(append_errno, os.strerror(append_errno), name)
        if "r" in mode and name in being_written and not being_written[name].closed:
            raise FileNotFoundError(2, os.strerror(2), name)

        file = original(path, mode, *args, **options)
        if "w" in mode and not isinstance(path, int):
            being_written[name] = file
        return file

    builtins.open = io.open = open_file


def hide_shared_directory(n_looks):
    """Make each rank believe that it has a mount of its own, as one without an exclusive mkdir does.

    With 0 looks for rank 0's marker, the mount's cache hides the other nodes for good.
    """
    from decent.run import lock, shared_bucket, start

    start.find_sharers = lambda world, log_dir: (world.rank,)
    shared_bucket.is_on_fuse = lambda path: True
    shared_bucket.N_LOOKS = n_looks
    lock.RENEW_S = 0.02
    lock._VERIFY_S = 0.02


def fail_once(function, pattern, error_number):
    """Make the first call of a function of `os` fail whose last path has a pattern."""
    import os
    import re
    import sys

    failed = []
    original = getattr(os, function)

    def call(*args, **options):
        *_, path = (str(arg) for arg in args if not isinstance(arg, int))
        if re.search(pattern, path) and not failed:
            failed.append(path)
            print("injected", file=sys.stderr)
            raise OSError(error_number, os.strerror(error_number), path)
        return original(*args, **options)

    setattr(os, function, call)


# --- Real mounts ---


class Bucket:
    """A bucket on an S3 server on loopback. `objects` is the directory in which the server keeps it."""

    def __init__(self, directory, port):
        self.objects = directory / "server/bucket"
        self._directory = directory
        self._options = [
            *("--config=/dev/null", "--s3-provider=Rclone", f"--s3-endpoint=http://127.0.0.1:{port}"),
            *("--s3-access-key-id=key", "--s3-secret-access-key=secret"),
        ]

    @contextmanager
    def mounted(self, name, *options):
        """Yield a new mount. It is killed after the block, and so loses whatever it has not uploaded."""
        path = self._directory / name
        path.mkdir()
        command = ["rclone", "mount", ":s3:bucket", path, f"--cache-dir={path}-cache", *self._options, *options]
        with _running(command):
            wait_until(lambda: os.path.ismount(path))
            try:
                yield path
            finally:
                subprocess.run(["fusermount3", "-uz", path], check=True)


@contextmanager
def serve_bucket(directory):
    skip_without("rclone", "fusermount3")
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("needs FUSE")
    if "serve s3" not in subprocess.getoutput("rclone serve s3 --help"):
        pytest.skip("needs rclone 1.65 or newer")

    port = free_port()
    bucket = Bucket(directory, port)
    bucket.objects.mkdir(parents=True)
    options = ["--config=/dev/null", f"--addr=127.0.0.1:{port}", "--auth-key=key,secret"]
    with _running(["rclone", "serve", "s3", bucket.objects.parent, *options]):
        wait_until(lambda: _is_listening(port))
        yield bucket


@contextmanager
def _running(command):
    env = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "RCLONE_"))}
    with subprocess.Popen(command, env=env) as process:
        try:
            yield
        finally:
            process.kill()


def _is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
