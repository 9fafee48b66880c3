"""Changes to the behavior of nccl.cpp in one worker, for inject()."""

import ctypes

# These are the values of ncclResult_t.
CUDA_ERROR = 1
SYSTEM_ERROR = 2
INVALID_USAGE = 5
REMOTE_ERROR = 6


def fail_nccl(result, reason, *, is_async=False):
    """Make NCCL's next call return an error. An asynchronous error instead fails its communicator after the call."""
    ctypes.CDLL(None).null_gpu_fail_nccl(result, reason.encode(), is_async)


def crash_before_distinct_call(n):
    """End this worker before the n-th of its calls from now on that differs from the earlier ones.

    Calls differ in their communicator, kind, size, type or peer. Those that are launched as a group count as one.
    """
    ctypes.CDLL(None).null_gpu_crash_before_distinct_call(n)


def use_tree_for(min_bytes, max_bytes):
    """Make the all-reduces of these sizes use a tree between nodes, and all others a ring."""
    ctypes.CDLL(None).null_gpu_use_tree_for(ctypes.c_size_t(min_bytes), ctypes.c_size_t(max_bytes))
