"""The reason why NCCL has failed on a rank. torch puts it at the end of a long message, or leaves it out.

torch raises an error of NCCL with different types and wordings, depending on the call. All of them quote
NCCL's own description of the result code, so this module recognizes them by that.
"""

import ctypes
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import torch

from decent.ranks import groups

_REMOTE = "remote process exited or there was a network error"
_LOCAL = "unhandled cuda error|unhandled system error|internal error|invalid argument|invalid usage"
_RESULT = re.compile(rf"NCCL.*[:,] ({_LOCAL}|{_REMOTE})")  # as ncclGetErrorString() describes it
_LAST_ERROR = re.compile(r"Last error:\s(.+)", re.IGNORECASE)

_MAX_REASON_LENGTH = 500


class NcclError(NamedTuple):
    reason: str  # in one line
    may_be_remote: bool  # whether it may only be the effect of a fault on another rank


def is_nccl_error(error: BaseException) -> bool:
    """Return whether a call of NCCL has raised this error."""
    return _find_result(error) is not None


def find_nccl_error(error: BaseException) -> NcclError | None:
    """Return the failure of NCCL that has led to an error on this rank, or None if NCCL has not failed here."""
    origin = error
    while origin.__cause__ is not None:
        origin = origin.__cause__

    result = _find_result(origin)
    if result is None:
        return find_async_error()

    quoted = _LAST_ERROR.search(str(origin))
    reason = _join(result, quoted[1] if quoted else _read_last_error())
    return NcclError(reason, may_be_remote=result == _REMOTE)


def find_async_error() -> NcclError | None:
    """Return the failure of one of NCCL's own threads, which no call has raised. torch does not tell its code."""
    if not groups.nccl_has_failed():
        return None
    return NcclError(_join("asynchronous error", _read_last_error()), may_be_remote=True)


def select_cause(errors: Mapping[int, NcclError]) -> tuple[list[int], str]:
    """Return the reason that most likely began a failure, with the ranks that give it. `errors` is by rank."""
    first_rank = min(errors, key=lambda rank: (errors[rank].may_be_remote, rank))
    cause = errors[first_rank]
    return sorted(rank for rank, error in errors.items() if error == cause), cause.reason


def _find_result(error: BaseException) -> str | None:
    match = _RESULT.search(str(error)) if isinstance(error, RuntimeError) else None
    return match[1] if match else None


def _join(result: str, last_error: str) -> str:
    details = " ".join(last_error.split())[:_MAX_REASON_LENGTH]
    return f"{result}: {details}" if details else result


def _read_last_error() -> str:
    """Return NCCL's last warning in this process, or "" if this build of torch hides NCCL's functions."""
    for library in (None, torch._C.__file__):  # A preloaded NCCL takes precedence over the one that torch links.
        with suppress(OSError, AttributeError):
            get_last_error = ctypes.CDLL(library).ncclGetLastError
            get_last_error.restype = ctypes.c_char_p
            return (get_last_error(None) or b"").decode(errors="replace")
    return ""
