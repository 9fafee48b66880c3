"""Exiting without Python's last garbage collections, which take most of a second once torch is imported.

They free memory that the operating system is about to reclaim anyway. But they also close, and thereby flush, files
that a program has left open, as an edited train.py or model.py may do. So they still run if there is such a file.
"""

import atexit
import gc
import io

_STANDARD_STREAMS = (0, 1, 2)  # Python flushes these by itself.


def skip_collection_at_exit() -> None:
    """Make this process exit faster. Only a main script may call this, never code that users import."""
    atexit.register(_freeze_unless_writing)


def _freeze_unless_writing() -> None:
    # isinstance() would make lazy modules import themselves.
    open_files = [item for item in gc.get_objects() if type(item) is io.FileIO and not item.closed]
    is_writing = any(file.writable() and file.fileno() not in _STANDARD_STREAMS for file in open_files)
    if not is_writing:
        gc.freeze()  # Later collections ignore all objects that exist now.
