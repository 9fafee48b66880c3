"""decent/join/rendezvous.py and leader.py. Machines are threads here; tests/system/test_join.py uses real ones."""

import itertools
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
import torch.distributed as dist
from torch.distributed.elastic.rendezvous import RendezvousClosedError

from decent.join import leader, rendezvous
from decent.join.attempt import Ending, Outcome, Phase
from decent.join.connections import list_connections
from decent.join.lobby import Visitor
from decent.join.machine import Machine
from decent.join.quarantine import Quarantine
from decent.ranks.launch import Notes
from decent.ranks.networking.sockets import recording_sockets, shut_down
from decent.ranks.networking.store import host_store
from tests.support.launcher import wait_until

pytestmark = pytest.mark.extended

NEVER_S = 1e6


class Group:
    """Machines on one store. The first has the highest address, so torchrun's own order would put it last."""

    def __init__(self, directory, threads):
        self.directory = directory
        self.threads = threads
        self.store = dist.HashStore()
        self.machines = {}
        self.attempts = {}
        self.quarantine = Quarantine()
        self.silence_limit_s = NEVER_S

    def add(self, name, n_workers=1):
        (self.directory / name).mkdir(exist_ok=True)
        address = "10.0.0.9" if name == "first" else f"10.0.0.{len(self.machines)}"
        visitor = Visitor(machine_id=name, host=name)
        notes = Notes(self.directory / name)
        machine = Machine(address, "127.0.0.1", name == "first", n_workers, notes, visitor, quarantine=self.quarantine)
        self.attempts[name] = machine.attempt
        side = leader.LeaderRounds if machine.is_first else rendezvous.MemberRounds
        self.machines[name] = side(machine, self.store, self.store, self.silence_limit_s)
        return self.machines[name]

    def add_connected(self, name, port):
        """Add a machine whose heartbeats cross a real connection, and return the sockets of that."""
        sockets = {}
        with recording_sockets(sockets):
            beacon = dist.TCPStore("127.0.0.1", port)
        [beacon_port] = [ends.local_port for ends in list_connections(sockets) if ends.peer_port == port]

        machine = Machine("127.0.0.1", "127.0.0.1", False, 1, Notes(None), Visitor(machine_id=name, host=name))
        self.machines[name] = rendezvous.MemberRounds(machine, self.store, beacon, NEVER_S, beacon_port=beacon_port)
        return sockets

    def ask(self, name):
        return self.threads.submit(self.machines[name].next_rendezvous)

    def begin_round(self, *others):
        """Return the ranks and sizes that the first machine and the others get, once the first has seen them all."""
        asked = [self.ask(name) for name in others]
        wait_until(lambda: len(self.machines["first"].waiting()) == len(others))
        places = [future.result(timeout=30) for future in (self.ask("first"), *asked)]
        return [(place.rank, place.world_size) for place in places]


@pytest.fixture
def server():
    """Provide a store on a real port. Request it before `group`, whose teardown still writes to it."""
    return host_store("127.0.0.1", 0, timedelta(seconds=30))


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setattr(rendezvous, "BEAT_S", 0.05)
    monkeypatch.setattr(rendezvous, "POLL_S", 0.01)
    monkeypatch.setattr(rendezvous, "MEMBER_POLL_S", 0)
    with ThreadPoolExecutor(4) as threads:
        group = Group(tmp_path, threads)
        yield group
        group.machines["first"].set_closed()
        for machine in group.machines.values():
            machine.stop(has_left=True)


def three_in_a_round(group):
    machines = [group.add(name) for name in ("first", "a", "b")]
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]
    assert [machine.num_nodes_waiting() for machine in machines] == [0, 0, 0]
    return machines


def is_free(port):
    with socket.socket() as other, suppress(OSError):
        other.bind(("127.0.0.1", port))
        return True
    return False


@pytest.mark.linux
def test_port_of_a_round_is_kept_for_the_workers_store_until_the_round_ends(group):
    first = group.add("first")
    port = first.next_rendezvous().bootstrap_store_info.master_port
    assert not is_free(port)

    next_port = first.next_rendezvous().bootstrap_store_info.master_port
    assert is_free(port)
    assert not is_free(next_port)
    host_store("127.0.0.1", next_port, timedelta(seconds=30)).set("key", "value")


def test_leave_and_entry_wait_for_no_timer_and_no_clock(group, monkeypatch):
    jumps = itertools.cycle([1e9, 2e9, 0])
    monkeypatch.setattr(time, "time", lambda: next(jumps))
    first, _, b = three_in_a_round(group)

    b.stop(has_left=True)
    assert first.num_nodes_waiting() == 1
    assert group.begin_round("a") == [(0, 2), (1, 2)]

    group.add("c")
    assert group.begin_round("a", "c") == [(0, 3), (1, 3), (2, 3)]
    assert [member.host for member in first.members()] == ["a", "c"]


def test_round_waits_for_a_member_that_is_still_saving(group):
    _, _, b = three_in_a_round(group)
    asked = [group.ask("first"), group.ask("a")]
    wait_until(b.num_nodes_waiting)  # This is how it learns that its workers must stop.
    time.sleep(0.3)
    assert not any(future.done() for future in asked)

    asked.append(group.ask("b"))
    assert [future.result(timeout=30).world_size for future in asked] == [3, 3, 3]


def test_silent_member_is_dropped_and_may_return(group):
    group.silence_limit_s = 1
    first, _, b = three_in_a_round(group)
    b.stop(has_left=False)
    assert group.begin_round("a") == [(0, 2), (1, 2)]

    assert b.num_nodes_waiting()
    with pytest.raises(rendezvous.LeftOut):
        b.next_rendezvous()
    group.add("b")  # by way of the lobby
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]
    assert first.num_nodes_waiting() == 0


def test_killed_command_is_dropped_without_a_timer_and_one_that_lives_is_awaited(server, group):
    group.store = dist.TCPStore("127.0.0.1", server.port)
    group.add("first")
    group.add_connected("a", server.port)
    sockets_of_b = group.add_connected("b", server.port)
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]

    group.machines["a"].stop(has_left=False)  # It is too busy for heartbeats, as after its worker ran out of memory.
    group.machines["b"].stop(has_left=False)
    shut_down(sockets_of_b)
    asked = group.ask("first")
    time.sleep(0.3)
    assert not asked.done()

    assert [future.result(timeout=30).world_size for future in (group.ask("a"), asked)] == [2, 2]
    assert [group.quarantine.recent_fault(name) for name in "ab"] == ["", "it stopped responding"]


def test_member_that_vanishes_while_the_workers_start_ends_the_round(group):
    group.silence_limit_s = 1
    first, _, b = three_in_a_round(group)
    b.stop(has_left=False)
    wait_until(first.num_nodes_waiting)

    group.attempts["first"].enter(Phase.TRAINING)  # From here on, the workers would notice it by themselves.
    assert first.num_nodes_waiting() == 0


def test_member_that_is_alive_but_never_asks_is_dropped_in_the_end(group, monkeypatch, logged):
    three_in_a_round(group)
    monkeypatch.setattr(leader, "LATE_LIMIT_S", 0.3)
    assert group.begin_round("a") == [(0, 2), (1, 2)]
    assert "continues without b" in logged[0]


def test_machine_that_asks_too_late_learns_that_the_run_has_finished(group):
    first, _, b = three_in_a_round(group)
    group.attempts["first"].end(Outcome(Ending.FINISHED))
    b.stop(has_left=True)
    group.add("late")
    asked = group.ask("late")
    wait_until(first.waiting)
    assert first.num_nodes_waiting() == 0

    first.set_closed()
    with pytest.raises(RendezvousClosedError):
        asked.result(timeout=30)


def test_only_the_machine_that_does_not_wait_is_named(group, monkeypatch, logged):
    monkeypatch.setattr(rendezvous, "NAME_AFTER_S", 2)
    three_in_a_round(group)

    start_s = time.monotonic()

    def both_have_named_it():
        for name in ("first", "a"):
            group.attempts[name].report_wait(time.monotonic() - start_s)
        return len(logged) >= 2

    wait_until(both_have_named_it)
    assert [line.partition(",")[0] for line in logged] == ["Waiting for b"] * 2


def test_round_numbers_the_workers_of_unequal_machines(group):
    machines = [group.add("first", 2), group.add("a", 1), group.add("b", 4)]
    group.begin_round("a", "b")
    assert [machine.find_ranks() for machine in machines] == [(0, 7), (2, 7), (3, 7)]


def sit_out(group, name, *others):
    """Begin a round for which all ask, and which one machine finds begun without it."""
    asked = group.ask(name)
    wait_until(group.machines["first"].waiting)
    places = [group.ask(other) for other in ("first", *others)]
    assert {place.result(timeout=30).world_size for place in places} == {len(places)}
    with pytest.raises(rendezvous.LeftOut):
        asked.result(timeout=30)


def test_second_failure_sends_a_machine_outside_and_all_screens_say_why(group, logged):
    _, a, b = three_in_a_round(group)
    b.report_health(own_failure="its workers failed")
    a.report_health(has_peer_failure=True)
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]  # A failure counts only once.

    b.report_health(own_failure="its workers failed")
    sit_out(group, "b", "a")
    assert logged.count("b waits outside for 2 min: its workers failed") == 3
    assert sum("--let-in b` on first" in line for line in logged) == 3
    assert [visitor.host for visitor in group.quarantine.machines()] == ["b"]


def test_unreachable_rank_is_traced_to_its_machine(group):
    _, _, b = group.add("first", 2), group.add("a", 2), group.add("b")
    group.begin_round("a", "b")
    b.report_health(has_peer_failure=True, unreachable_ranks=(3, 99))
    group.begin_round("a", "b")
    assert group.quarantine.recent_fault("a") == "its workers lost contact with b"


def test_unwell_member_ends_the_round_but_not_an_evaluation(group):
    first, _, b = three_in_a_round(group)
    group.attempts["b"].report_unwell("its gradients are not finite")
    b.num_nodes_waiting()
    wait_until(first.num_nodes_waiting)

    group.attempts["first"].enter(Phase.EVALUATING)
    assert first.num_nodes_waiting() == 0
    sit_out(group, "b", "a")


def test_unwell_first_machine_is_named_once_on_every_screen_and_restarts_nobody(group, logged):
    machines = three_in_a_round(group)
    group.attempts["first"].report_unwell("its gradients are not finite")
    assert [machine.num_nodes_waiting() for machine in machines * 2] == [0] * 6
    assert len(logged) == 3
    assert all("first is unwell: its gradients" in line and "take over" in line for line in logged)


def test_losing_all_members_together_counts_against_none_of_them(group, logged):
    group.silence_limit_s = 1
    _, a, b = three_in_a_round(group)
    for member in (a, b):
        member.stop(has_left=False)
    assert group.begin_round() == [(0, 1)]
    assert [group.quarantine.recent_fault(name) for name in "ab"] == ["", ""]
    assert "it lost all other machines at once" in logged[-1]


def test_silence_that_has_failed_the_workers_counts_even_if_the_member_is_back_in_time(group):
    group.silence_limit_s = 1
    first, a, _ = three_in_a_round(group)
    a.stop(has_left=False)
    wait_until(first.num_nodes_waiting)

    first.report_health(has_peer_failure=True)
    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]
    assert group.quarantine.recent_fault("a") == "it stopped responding"


def test_cost_is_the_time_between_steps(group):
    now_s = 0
    group.quarantine = Quarantine(lambda: now_s)
    first, _, b = three_in_a_round(group)
    group.attempts["first"].enter(Phase.TRAINING)

    # The entry takes 80 s. After the second step, the workers hang for 30 s.
    for elapsed_s, step in [(80, 1), (5, 2), (30, 2)]:
        now_s += elapsed_s
        group.attempts["first"].report_pace({"step": step})
        first.num_nodes_waiting()

    b.report_health(unwell_cause="its gradients are not finite")
    sit_out(group, "b", "a")
    assert group.quarantine.exclusion("b").remaining_s == 5 * (80 + 30)


def test_first_machine_that_holds_up_the_run_says_why_once_on_every_screen(group, logged):
    first, a, b = three_in_a_round(group)
    for _ in range(2):
        first.hold_up("its GPU is full")
        assert [a.num_nodes_waiting(), b.num_nodes_waiting()] == [1, 1]

    assert group.begin_round("a", "b") == [(0, 3), (1, 3), (2, 3)]
    assert logged == ["The run waits for first: its GPU is full"] * 3
