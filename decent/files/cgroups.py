"""The memory and the cores that a container or a SLURM job allows this process, through its control groups."""

import math
import os
from contextlib import suppress
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")


def usable_memory_bytes() -> float:
    """Return the node's memory, or the limit of this process's job if that is lower. The page cache counts in both."""
    return min(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), container_memory_bytes())


def container_memory_bytes() -> float:
    """Return the lowest memory limit of this process's control groups, as a container or SLURM sets it, or infinity."""
    files = [CGROUP_ROOT / directory / "memory.max" for directory in _list_own_cgroups("")]  # version 2
    files += [CGROUP_ROOT / "memory" / directory / "memory.limit_in_bytes" for directory in _list_own_cgroups("memory")]

    limit_bytes = math.inf
    for file in files:
        with suppress(OSError, ValueError):  # Without a limit, the file is missing or says "max".
            limit_bytes = min(limit_bytes, int(file.read_text()))
    return limit_bytes


def container_cores() -> float:
    """Return the lowest CPU quota of this process's control groups, in cores, or infinity."""
    cgroups = [CGROUP_ROOT / directory for directory in _list_own_cgroups("")]  # version 2
    cgroups += [CGROUP_ROOT / "cpu" / directory for directory in _list_own_cgroups("cpu")]
    return min(map(read_cpu_quota, cgroups))


def read_cpu_quota(cgroup: Path) -> float:
    """Return how many cores' worth of time the directory of a control group allows, or infinity."""
    version_2_files = ["cpu.max"]
    version_1_files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]

    for names in (version_2_files, version_1_files):
        # An unlimited quota is "max" in version 2, which raises the ValueError, and -1 in version 1.
        with suppress(OSError, ValueError):
            text = " ".join((cgroup / name).read_text() for name in names)
            quota, period = map(int, text.split())
            if quota > 0:
                return quota / period
    return math.inf


def _list_own_cgroups(controller: str) -> list[Path]:
    """Return this process's control group and all above it, relative to their root. Version 2 names no controller."""
    group = Path()
    with suppress(OSError):
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", maxsplit=2)
            if controller in controllers.split(","):
                group = Path(path.lstrip("/"))
    return [group, *group.parents]
