"""Changes to the behavior of nccl.cpp in one worker, for inject()."""

import ctypes

# These are the values of ncclResult_t.
CUDA_ERROR = 1
SYSTEM_ERROR = 2
INVALID_USAGE = 5
REMOTE_ERROR = 6


def fail_nccl(result, reason, *, is_async=False):
    """Make NCCL's next call return an error. An asynchronous error instead stops the work of all calls."""
    ctypes.CDLL(None).null_gpu_fail_nccl(result, reason.encode(), is_async)


def use_tree_for(min_bytes, max_bytes):
    """Make the all-reduces of these sizes use a tree between nodes, and all others a ring."""
    ctypes.CDLL(None).null_gpu_use_tree_for(ctypes.c_size_t(min_bytes), ctypes.c_size_t(max_bytes))
