"""scripts/profile_cluster.py: its warnings. tests/system/test_profile_cluster.py runs it."""

import numpy as np

from scripts.prediction.link_timing import Measurement
from scripts.profile_cluster import find_odd


def test_slow_workers_and_nics_are_named():
    def traffic(*times_s):
        return Measurement("", np.array(times_s), np.full(4, 1e8))

    level = traffic(1, 1, 1, 1)
    assert find_odd("abcd", np.ones(4), [level]) == []
    # Node b is slow, and slows down its peer in each round.
    [slow] = find_odd("abcd", np.ones(4), [level, traffic(1, 1, 0.1, 0.1), traffic(0.1, 1, 0.1, 1)])
    assert slow.startswith("b sends 0.8 Gbit/s, against a median of 8: set GLOO_SOCKET_IFNAME")
    assert find_odd("abcd", np.array([1, 1, 2, 1]), [level]) == ["rank 2 on c takes 2.0x the median compute time"]
