"""The CPU quota of a container, which neither os.cpu_count() nor torch takes into account."""

import math
from contextlib import suppress
from pathlib import Path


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
