"""An optimizer gets its own state back, whatever has become of its settings and its groups."""

import copy

import pytest
import torch
from torch import nn

from decent.run.checkpoint.optimizer_state import OptimizerState, PositionsDiffer
from optim.muon import Muon
from tests.support.checkpoints import assert_equal


class Counting(torch.optim.Optimizer):
    """Keeps state in all the places that optimizers from PyPI use, and renames an argument."""

    def __init__(self, params, lr=0.1, decay=0.5):
        super().__init__(params, {"lr": lr, "beta": decay, "total": torch.zeros(())})
        for group in self.param_groups:
            group["total"] = group["total"].clone()
            for p in group["params"]:
                self.state[p]["sum"] = torch.ones_like(p)

    def step(self):
        self.state["calls"] = self.state.get("calls", 0) + 1
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
            group["total"].add_(group["lr"])
            for p in group["params"]:
                self.state[p]["sum"] += p.grad


def build(groups, optimizer_class=Counting, **options):
    """Return a module, its optimizer and that one's state. Each group is a string of the parameters' names."""
    shapes = {"a": (2, 2), "b": (2, 2), "c": (2, 3), "d": (2, 2)}
    module = nn.ParameterDict({name: torch.ones(shape) for name, shape in shapes.items()})
    optimizer = optimizer_class([{"params": [module[name] for name in group]} for group in groups], **options)
    return module, optimizer, OptimizerState(optimizer, {"": module}, settings={"lr"})


def train(module, optimizer):
    for _ in range(3):
        for number, p in enumerate(module.values()):
            p.grad = torch.full_like(p, number + 1)
        optimizer.step()


def save(groups, *, has_names=True):
    """Return the saved state after three steps, and each parameter's state by name."""
    module, optimizer, state = build(groups)
    train(module, optimizer)
    saved = state.state_dict() if has_names else optimizer.state_dict()
    return copy.deepcopy(saved), {name: optimizer.state[module[name]] for name in "".join(groups)}


def test_unchanged_optimizer_gets_all_of_its_state_back():
    module, original, state = build(["", "ab", "c"])
    train(module, original)

    _, optimizer, resumed = build(["", "ab", "c"])
    assert resumed.load_(copy.deepcopy(state.state_dict())) == []
    assert_equal(optimizer.state_dict(), original.state_dict())


def test_changed_argument_wins_under_any_name_and_the_counts_continue():
    _, optimizer, state = build(["ab"], lr=0.2, decay=0.9)
    state.load_(save(["ab"])[0])

    (group,) = optimizer.param_groups
    assert (group["lr"], group["beta"], group["step"]) == (0.2, 0.9, 3)
    assert group["total"] == pytest.approx(0.3)


def test_setting_that_the_loop_has_scheduled_has_its_configured_value_after_loading():
    _, optimizer, state = build(["ab"])
    optimizer.param_groups[0]["lr"] = 0.001

    _, optimizer, resumed = build(["ab"])
    resumed.load_(state.state_dict())
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_removed_setting_stays_removed():
    module, optimizer, _ = build(["ab"])
    optimizer.param_groups[0]["local_momentum"] = True
    saved = OptimizerState(optimizer, {"": module}, settings=()).state_dict()

    _, optimizer, state = build(["ab"])
    state.load_(saved)
    assert "local_momentum" not in optimizer.param_groups[0]


@pytest.mark.parametrize(
    ("groups", "fresh", "steps"),
    [
        (["b", "c"], [], [3, 3]),
        (["", "c"], [], [3, 3]),
        (["cb", "a"], [], [3, 3]),
        (["a", "b", "c"], [], [3, 3, 3]),
        (["dab", "c"], ["d"], [3, 3]),
        (["d", "ab", "c"], ["d"], [None, 3, 3]),
    ],
    ids=["frozen", "emptied", "moved", "split", "new parameter", "new group"],
)
def test_parameters_keep_their_own_state_in_other_groups(groups, fresh, steps):
    saved, by_name = save(["ab", "c"])
    module, optimizer, state = build(groups)

    assert state.load_(saved) == fresh
    assert [group.get("step") for group in optimizer.param_groups] == steps
    for name in "".join(groups):
        expected = {"sum": torch.ones(2, 2)} if name in fresh else by_name[name]
        assert_equal(optimizer.state[module[name]], expected, name)


def test_matrix_that_leaves_muon_for_adamw_starts_fresh():
    """Without a second moment of the same age, its momentum would cause a huge step."""
    module, optimizer, state = build(["a", "bd"], Muon)
    optimizer.param_groups[1]["hidden"] = True
    train(module, optimizer)

    module, optimizer, resumed = build(["ab", "d"], Muon)
    optimizer.param_groups[1]["hidden"] = True
    assert resumed.load_(state.state_dict()) == ["b"]
    assert module["b"] not in optimizer.state


def test_tensors_outside_the_modules_keep_their_state_only_in_an_unchanged_group():
    module, optimizer, _ = build(["ab", "c"])
    train(module, optimizer)
    saved = OptimizerState(optimizer, {}, settings=()).state_dict()

    module, optimizer, _ = build(["b", "c"])
    assert len(OptimizerState(optimizer, {}, settings=()).load_(saved)) == 1
    assert optimizer.state[module["b"]]["sum"].unique() == 1
    assert optimizer.state[module["c"]]["sum"].unique() == 10


@pytest.mark.parametrize("groups", [["ab", "c"], ["a", "b", "c"], ["", "ab", "c"]])
def test_state_without_names_loads_into_the_saved_groups_or_pieces_of_them(groups):
    saved, by_name = save(["ab", "c"], has_names=False)
    module, optimizer, state = build(groups, decay=0.9)

    assert state.load_(saved) == []
    assert_equal({name: optimizer.state[module[name]] for name in "abc"}, by_name)
    assert {(group["beta"], group["step"]) for group in optimizer.param_groups} == {(0.9, 3)}


@pytest.mark.parametrize("groups", [["b", "c"], ["a", "bc"], ["ab", "c", "d"], ["c", "a", "b"]])
def test_state_without_names_is_refused_for_other_groups(groups):
    _, _, state = build(groups)
    with pytest.raises(PositionsDiffer):
        state.load_(save(["ab", "c"], has_names=False)[0])
