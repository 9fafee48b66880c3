"""What the disks hold if all ranks are killed, or the power fails, after an operation.

A state maps each relative path to its bytes, or to None for a directory. After a power cut, what was written since a
file's last fsync is lost, or reads as zeros. Any change of a directory may be undone until that directory is synced,
even if a later one stays, which is stricter than ext4. As on Linux, the sync also saves the creation of its parents.
"""

import os
import shutil
from dataclasses import dataclass
from os.path import dirname
from typing import NamedTuple


def read_state(root):
    return {str(path.relative_to(root)): None if path.is_dir() else path.read_bytes() for path in root.rglob("*")}


def write_state(state, root):
    """Replace a directory's contents."""
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    for name, data in sorted(state.items()):
        if data is None:
            os.mkdir(root / name)
        else:
            (root / name).write_bytes(data)


@dataclass
class _File:
    data: bytes = b""
    synced: bytes = b""


class _Change(NamedTuple):
    """One name goes, one name comes, or both."""

    old: str = ""
    new: str = ""
    file: _File | None = None  # None is a directory.

    def is_saved_by_sync_of(self, directory):
        creates_parent = self.new and self.file is None and f"{directory}/".startswith(f"{self.new}/")
        return creates_parent or dirname(self.new or self.old) == directory

    def apply_(self, entries):
        entries.pop(self.old, None)
        if self.new:
            entries[self.new] = self.file


class Disks:
    """A model of the disks, which follows the recorded operations from a state."""

    def __init__(self, state):
        self._initial = {name: None if data is None else _File(data, data) for name, data in state.items()}
        self._entries = dict(self._initial)
        self._changes = []
        self._unsynced = set()  # positions in _changes

    def apply_(self, operation):
        """Follow an operation, and return whether a crash after it may differ from one before."""
        path = operation.path
        match None if operation.has_failed else operation.kind:
            case "create":
                self._change(_Change(new=path, file=_File()))
            case "mkdir":
                self._change(_Change(new=path))
            case "link":
                self._change(_Change(new=path, file=self._entries[operation.source]))
            case "rename":
                self._change(_Change(old=operation.source, new=path, file=self._entries[operation.source]))
            case "unlink" | "rmdir":
                self._change(_Change(old=path))
            case "write":
                self._entries[path].data += operation.data
            case "fsync" if self._entries[path] is not None:
                self._entries[path].synced = self._entries[path].data
            case "fsync":
                self._unsynced = {i for i in self._unsynced if not self._changes[i].is_saved_by_sync_of(path)}
            case kind:
                return kind == "log"
        return True

    def after_kill(self):
        return {name: file and file.data for name, file in self._entries.items()}

    def after_power_cuts(self):
        """Yield descriptions and states. Of the unsynced changes, none, one, all but one, or all are undone."""
        unsynced = frozenset(self._unsynced)
        singles = [frozenset([position]) for position in sorted(unsynced)]

        for undone in dict.fromkeys([frozenset(), *singles, *(unsynced - single for single in singles), unsynced]):
            entries = self._build_without(undone)
            changes = [self._changes[position] for position in sorted(undone)]
            what = f"a power cut that undoes {[change.new or f'removing {change.old}' for change in changes]}"

            truncated = {name: file and file.synced for name, file in entries.items()}
            zeroed = {name: file and file.synced.ljust(len(file.data), b"\0") for name, file in entries.items()}
            yield what, truncated
            if zeroed != truncated:
                yield f"{what}, with zeros for unsynced data", zeroed

    def _change(self, change):
        is_temporary = (change.new or change.old).endswith(".tmp")  # No reader looks at such a file.
        if not is_temporary:
            self._unsynced.add(len(self._changes))
        self._changes.append(change)
        change.apply_(self._entries)

    def _build_without(self, undone):
        entries = dict(self._initial)
        for position, change in enumerate(self._changes):
            if position not in undone:
                change.apply_(entries)

        for name in sorted(entries):
            parent, _, _ = name.rpartition("/")
            is_orphan = parent and parent not in entries
            if is_orphan:
                del entries[name]
        return entries
