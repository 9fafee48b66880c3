"""When the first machine of `decent join` lets the waiting machines in. The clock is the test's."""

from types import SimpleNamespace

import pytest

from decent.join import lobby as lobby_module
from decent.join.lobby import PATIENCE_S, RETURN_S, SETTLE_S, SILENCE_S, Lobby, Visitor, identify_machine

pytestmark = pytest.mark.extended


class Scene:
    """A lobby whose visitors ask once a second, after which the first machine decides."""

    def __init__(self, monkeypatch, returning=(), *, is_run_waiting=False):
        self.now_s = 0
        monkeypatch.setattr(lobby_module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        self.lobby = Lobby({name: name for name in returning})
        self.is_run_waiting = is_run_waiting

    def visit(self, name, stage, n_workers=1):
        return self.lobby.receive(Visitor(address=name, machine_id=name, stage=stage, n_workers=n_workers))

    def wait(self, seconds, **stages):
        """Return the names of the visitors that may enter after this time."""
        for _ in range(round(seconds)):
            self.now_s += 1
            for name, stage in stages.items():
                self.visit(name, stage)
            self.lobby.admit_when_complete(is_run_waiting=self.is_run_waiting)
        return [name for name, stage in stages.items() if self.visit(name, stage).may_enter]


def test_ready_machine_waits_for_one_that_is_being_checked(monkeypatch):
    scene = Scene(monkeypatch)
    assert scene.wait(60, a="ready", b="checking") == []
    assert scene.wait(1, a="ready", b="ready") == ["a", "b"]


def test_machines_that_return_within_seconds_enter_together(monkeypatch):
    scene = Scene(monkeypatch)
    assert scene.wait(SETTLE_S - 1, a="ready") == []
    assert scene.wait(SETTLE_S + 1, a="ready", b="ready") == ["a", "b"]


@pytest.mark.parametrize(
    ("later", "delay_s"), [({"b": "blocked"}, SETTLE_S), ({}, SILENCE_S), ({"b": "checking"}, PATIENCE_S)]
)
def test_machine_that_never_gets_ready_delays_the_others_only_so_long(monkeypatch, later, delay_s):
    scene = Scene(monkeypatch)
    scene.wait(1, a="ready", b="checking")
    assert scene.wait(delay_s - 1, a="ready", **later) == []
    assert scene.wait(1, a="ready", **later) == ["a"]


def test_run_alone_starts_at_once(monkeypatch):
    assert Scene(monkeypatch).lobby.admit_when_complete(is_run_waiting=True)


def test_resumed_run_waits_for_its_members_but_not_forever(monkeypatch):
    scene = Scene(monkeypatch, "ab", is_run_waiting=True)
    assert scene.wait(RETURN_S - 1, a="ready") == []
    assert scene.lobby.awaited() == ["b"]
    assert scene.wait(1, a="ready") == ["a"]

    scene = Scene(monkeypatch, "ab", is_run_waiting=True)
    assert scene.wait(SETTLE_S + 1, a="ready", b="ready") == ["a", "b"]


def test_visitor_is_told_of_the_workers_that_enter_before_it(monkeypatch):
    """It checks that they leave room in the batch, and that it can reach them."""
    scene = Scene(monkeypatch)
    scene.visit("a", "checking")
    scene.visit("b", "ready", n_workers=2)
    scene.visit("c", "blocked")

    assert scene.visit("a", "ready").ahead == ["b", "b"]
    assert scene.visit("b", "ready", n_workers=2).ahead == []
    assert scene.visit("c", "blocked").ahead == ["b", "b", "a"]


def test_member_that_drops_out_must_be_admitted_again(monkeypatch):
    scene = Scene(monkeypatch)
    assert scene.wait(SETTLE_S + 1, a="ready") == ["a"]
    scene.lobby.close_round()
    assert not scene.visit("a", "ready").may_enter


def test_machines_with_one_host_name_differ_by_their_disks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert identify_machine("log") == identify_machine(tmp_path / "log") != identify_machine("other")


def test_first_machine_without_a_checkpoint_waits_for_the_only_copy_without_a_limit(monkeypatch):
    for name in ("SETTLE_S", "PATIENCE_S"):
        monkeypatch.setattr(f"decent.join.lobby.{name}", 0)

    for is_empty in (True, False):
        waiting_room = Lobby({}, is_empty=is_empty)
        waiting_room.receive(Visitor(machine_id="friend", saved_step=700))
        assert waiting_room.admit_when_complete(is_run_waiting=True) != is_empty
