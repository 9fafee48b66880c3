"""decent/join/quarantine.py: who waits outside, and for how long."""

from types import SimpleNamespace

import pytest

from decent.join.lobby import Visitor
from decent.join.quarantine import Quarantine

pytestmark = pytest.mark.extended

BEN = Visitor(machine_id="ben")
EVENING_S = 276 * 60  # the run on two machines in docs/join.md

# These seconds at 124M parameters on 20 Mbit/s are from docs/results/slow-links.md.
# An outage is a drop plus another join.
GOSSIP_JOIN_S = 94
GOSSIP_TRANSFER_S = 53  # the part of a join that sends the model
GOSSIP_RETURN_S = GOSSIP_JOIN_S - GOSSIP_TRANSFER_S  # The model is not sent again.
GOSSIP_DROP_S = 89 - GOSSIP_RETURN_S
STREAMING_JOIN_S = 174
STREAMING_DROP_S = 277 - STREAMING_JOIN_S

# Each pair has the seconds of an entry and of a drop. Half an hour makes up for a sum of at most five minutes.
SHORT_PAUSES = [
    pytest.param(GOSSIP_RETURN_S, GOSSIP_DROP_S, id="gossip-with-own-state"),
    pytest.param(GOSSIP_JOIN_S, GOSSIP_DROP_S, id="gossip-with-the-model"),
    pytest.param(STREAMING_JOIN_S, STREAMING_DROP_S, id="streaming"),
]
LONG_PAUSES = (188, 129)  # of streaming on slower cores


@pytest.fixture
def clock():
    return SimpleNamespace(now_s=0.0)


@pytest.fixture
def quarantine(clock):
    return Quarantine(lambda: clock.now_s)


@pytest.fixture
def take_part(quarantine, clock):
    def take_part(entry_s, stay_s, drop_s, *, is_lasting=False):
        """Let ben enter, train, drop out and sit out his wait. Return the seconds of that wait."""
        for elapsed_s in (entry_s, stay_s):
            clock.now_s += elapsed_s
            quarantine.record_progress([BEN])

        # The fault is found in the middle of the drop, before the others restart.
        clock.now_s += drop_s / 2
        quarantine.record_fault(BEN, "it stopped responding", is_lasting=is_lasting)
        exclusion = quarantine.exclusion("ben")
        clock.now_s += drop_s / 2
        quarantine.record_progress([])

        while quarantine.exclusion("ben"):
            clock.now_s += 1
            quarantine.record_progress([])
        return exclusion.remaining_s if exclusion else 0

    return take_part


@pytest.fixture(params=[0, 180, 240, 300])
def drop_every_half_hour(request, take_part, quarantine, clock):
    outage_s = request.param

    def drop_every_half_hour(entry_s, drop_s):
        """Return the fraction of an evening for which ben waits although his link is back."""
        waited_s = 0
        while clock.now_s < EVENING_S:
            stay_s = -(clock.now_s + entry_s) % 1800
            could_return_s = clock.now_s + entry_s + stay_s + max(drop_s, outage_s)  # The outage begins with the drop.
            take_part(entry_s, stay_s, drop_s)

            clock.now_s = max(clock.now_s, could_return_s)
            waited_s += clock.now_s - could_return_s
            quarantine.record_progress([])
        return waited_s / EVENING_S

    return drop_every_half_hour


@pytest.mark.parametrize(("entry_s", "drop_s"), SHORT_PAUSES)
def test_friend_who_drops_every_half_hour_is_not_kept_waiting(drop_every_half_hour, entry_s, drop_s):
    assert drop_every_half_hour(entry_s, drop_s) < 0.001


def test_friend_whose_pauses_exceed_five_minutes_waits_for_under_a_tenth_of_the_time(drop_every_half_hour):
    assert round(100 * drop_every_half_hour(*LONG_PAUSES)) in (8, 9)


@pytest.mark.parametrize(("entry_s", "drop_s"), [*SHORT_PAUSES, pytest.param(*LONG_PAUSES, id="long")])
@pytest.mark.parametrize("stay_s", [0, 60, 300, 600, 1000, 1400])
def test_friend_who_keeps_dropping_costs_the_others_at_most_a_fifth(take_part, clock, entry_s, drop_s, stay_s):
    standstill_s = 0
    while (left_s := EVENING_S - clock.now_s) > 0:
        take_part(entry_s, stay_s, drop_s)

        # The evening may end during the last pauses.
        standstill_s += min(entry_s, left_s)
        standstill_s += min(drop_s, max(0, left_s - entry_s - stay_s))
    assert standstill_s <= 0.2 * EVENING_S


def test_wait_follows_the_last_cost_and_does_not_grow(take_part, quarantine):
    assert [take_part(entry_s, 10, 10) for entry_s in (90, 90, 90, 40, 2)] == [0, 490, 490, 240, 120]
    assert quarantine.count_exclusions("ben") == 4
    assert quarantine.exclusion("cat") is None


def test_only_a_stay_of_five_times_the_cost_makes_up_for_a_fault(take_part):
    assert [take_part(80, stay_s, 20) for stay_s in (0, 501, 499, 499)] == [0, 0, 120, 120]


def test_stay_counts_toward_the_wait(take_part):
    assert [take_part(80, stay_s, 20) for stay_s in (0, 0, 100, 300)] == [0, 500, 400, 200]


def test_long_hang_is_a_cost_and_no_stay(take_part):
    assert [take_part(10, 200, drop_s) for drop_s in (10, 1200)] == [0, 5 * (10 + 600) - 200]


def test_lasting_fault_is_no_accident(take_part):
    assert [take_part(80, EVENING_S, 20, is_lasting=True) for _ in range(2)] == [450, 500]


def test_first_machines_standstill_lengthens_no_wait(take_part, quarantine, clock):
    clock.now_s += 3600
    quarantine.excuse_standstill()
    assert take_part(2, 0, 2, is_lasting=True) == 120


def test_owner_overrules_the_clock_in_both_directions(take_part, quarantine, clock):
    quarantine.put_out(BEN)
    clock.now_s += 100 * EVENING_S
    assert quarantine.exclusion("ben").remaining_s is None

    quarantine.record_fault(BEN, "it stopped responding", is_lasting=True)
    quarantine.let_in(BEN)
    assert quarantine.exclusion("ben") is None
    assert quarantine.count_exclusions("ben") == 2  # So it is checked again.
    assert take_part(1, 0, 1) == 0
