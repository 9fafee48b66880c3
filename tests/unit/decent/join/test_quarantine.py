"""decent/join/quarantine.py: who waits outside, and for how long."""

from types import SimpleNamespace

import pytest

from decent.join.lobby import Visitor
from decent.join.quarantine import PARDON_S, Quarantine

BEN = Visitor(machine_id="ben")


@pytest.fixture
def clock():
    return SimpleNamespace(now_s=0.0)


@pytest.fixture
def quarantine(clock):
    return Quarantine(lambda: clock.now_s)


def serve_faults(quarantine, clock, n_faults, *, sound_s=0):
    """Return the minutes of each wait, if a machine is sound for sound_s after each of them."""
    minutes = []
    for _ in range(n_faults):
        quarantine.record_fault(BEN, "it stopped responding")
        exclusion = quarantine.exclusion("ben")
        wait_s = exclusion.remaining_s if exclusion else 0
        minutes.append(wait_s / 60)

        clock.now_s += wait_s
        assert quarantine.exclusion("ben") is None
        clock.now_s += sound_s
    return minutes


def test_wait_grows_from_the_second_fault_on(quarantine, clock):
    assert serve_faults(quarantine, clock, 7) == [0, 2, 8, 32, 120, 120, 120]
    assert quarantine.count_exclusions("ben") == 6
    assert quarantine.exclusion("cat") is None


def test_rare_faults_cost_no_wait(quarantine, clock):
    assert serve_faults(quarantine, clock, 5, sound_s=PARDON_S) == [0] * 5
    assert quarantine.machines() == []


def test_sound_hours_shorten_the_next_wait(quarantine, clock):
    serve_faults(quarantine, clock, 4)
    clock.now_s += 2 * PARDON_S
    assert serve_faults(quarantine, clock, 1) == [8]


def test_lasting_fault_is_no_accident(quarantine):
    quarantine.record_fault(BEN, "its gradients are not finite", is_lasting=True)
    assert quarantine.exclusion("ben").describe() == "for 2 min: its gradients are not finite"


def test_owner_overrules_the_clock_in_both_directions(quarantine, clock):
    quarantine.put_out(BEN)
    clock.now_s += 100 * PARDON_S
    assert quarantine.exclusion("ben").remaining_s is None

    quarantine.record_fault(BEN, "it stopped responding", is_lasting=True)
    quarantine.let_in(BEN)
    assert quarantine.exclusion("ben") is None
    assert quarantine.count_exclusions("ben") == 2  # So it is checked again.
    assert serve_faults(quarantine, clock, 1) == [0]
