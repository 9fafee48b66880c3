"""Takes away from Python on Linux what macOS lacks. It applies to every process with this directory in PYTHONPATH.

    PYTHONPATH=$PWD/tests/support/like_macos bash scripts/test.sh

The missing names are those that typeshed declares for Linux only. ARM, gloo's libuv transport, bash 3.2 and the BSD
versions of the shell's tools are not imitated. sys.platform stays as it is, because torch's libraries are Linux's.
"""

import errno
import fcntl
import mmap
import multiprocessing.context
import os
import re
import resource
import select
import selectors
import signal
import socket
import sys
import time
from contextlib import suppress
from importlib import import_module

LINUX_ONLY_NAMES = {
    fcntl: ["F_[GS]ETPIPE_SZ"],
    mmap: ["MAP_POPULATE", "MADV_(NO)?HUGEPAGE"],
    os: [
        *("sched_[gs]et(affinity|param|scheduler)", "SCHED_(BATCH|IDLE)", "[gs]etres[ug]id", "unshare", "setns"),
        *("posix_fa.*", "POSIX_FADV.*", "O_(DIRECT|NOATIME|PATH|TMPFILE)", "RWF_.*", ".*xattr", "fdatasync"),
        *("eventfd.*", "memfd_create", "pidfd_open", "pipe2", "splice", "copy_file_range", "getrandom"),
    ],
    resource: ["prlimit", "RUSAGE_THREAD"],
    select: ["epoll", "EPOLL.*", "POLLRDHUP", "POLLMSG"],
    selectors: ["EpollSelector"],
    signal: ["SIG(PWR|POLL|RTMIN|RTMAX)", "sigtimedwait", "sigwaitinfo", "pidfd_send_signal"],
    socket: [
        "TCP_(USER_TIMEOUT|KEEPIDLE|INFO|CORK|QUICKACK|CONGESTION)",
        "SO_(BINDTODEVICE|PEERCRED|DOMAIN|PROTOCOL)",
        "AF_(NETLINK|PACKET)",
    ],
    time: ["CLOCK_BOOTTIME"],
}
LINUX_ONLY_PATHS = re.compile(r"/(proc|sys)(/|$)|/dev/full$")
GLIBC_ONLY_FUNCTIONS = ("mallopt", "malloc_trim", "prctl")
MAX_OPEN_FILES = 256  # the default of `ulimit -n`

LINUX_SIOCGIFADDR = 0x8915
MACOS_SIOCGIFADDR = 0xC0206921

linux_ioctl = fcntl.ioctl


def remove_linux_only_names() -> None:
    for module, patterns in LINUX_ONLY_NAMES.items():
        names = [name for name in dir(module) if re.fullmatch("|".join(patterns), name)]
        for name in names:
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    selectors.DefaultSelector = selectors.PollSelector
    os.process_cpu_count = os.cpu_count  # as Python defines it without sched_getaffinity


def refuse_what_macos_lacks(event: str, args: tuple) -> None:
    if event in ("open", "os.listdir", "os.scandir") and LINUX_ONLY_PATHS.match(str(args[0])):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(args[0]))
    if event == "ctypes.dlsym" and args[1] in GLIBC_ONLY_FUNCTIONS:
        raise AttributeError(args[1])


def ioctl(fd, request, *args):
    """Answer macOS's request for the address of a network interface, and none of Linux's requests to sockets."""
    if request == MACOS_SIOCGIFADDR:
        return linux_ioctl(fd, LINUX_SIOCGIFADDR, *args)
    if request >> 8 == LINUX_SIOCGIFADDR >> 8:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return linux_ioctl(fd, request, *args)


# A Mac has another build of psutil, which transformers imports. Linux's build needs what is about to be taken away.
with suppress(ImportError):
    import_module("psutil")

remove_linux_only_names()
sys.addaudithook(refuse_what_macos_lacks)
fcntl.ioctl = ioctl
multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")
resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
