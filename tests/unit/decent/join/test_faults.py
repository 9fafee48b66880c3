"""decent/join/faults.py: who has spoiled a round."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decent.join.faults import Account, Fault, find_faults, find_unwell
from decent.join.presence import Health

pytestmark = pytest.mark.extended


def account(index, **facts):
    """Return the account of a machine with one worker. The facts are fields of Account or of Health."""
    health = Health(**{name: facts.pop(name) for name in Health.model_fields if name in facts})
    return Account(f"m{index}", range(index, index + 1), health, **facts)


def failed_round(n_machines, **changes):
    """Return the accounts of a round that has failed everywhere. `m2={...}` changes that of machine 2."""
    facts = [{"has_peer_failure": True, "entry_number": index} for index in range(n_machines)]
    return [account(index, **usual | changes.get(f"m{index}", {})) for index, usual in enumerate(facts)]


LOST = {"is_lost": True}
BROKEN = {"own_failure": "its workers failed", "has_peer_failure": False}
UNWELL = {"unwell_cause": "its gradients are not finite"}


def cannot_reach(*others, **changes):
    return {"unreachable_ranks": others, **changes}


@pytest.mark.parametrize(
    ("n_machines", "changes", "at_fault"),
    [
        pytest.param(2, {"m1": LOST}, {1}, id="the only other machine is lost"),
        pytest.param(4, {"m1": LOST, "m3": LOST}, {1, 3}, id="two of three are lost"),
        pytest.param(3, {"m1": LOST, "m2": LOST}, {0}, id="all others are lost together"),
        pytest.param(3, {"m1": LOST, "m2": BROKEN}, {1, 2}, id="two faults at once"),
        pytest.param(3, {"m0": BROKEN, "m2": BROKEN}, {0}, id="a failure of the first excuses others"),
        pytest.param(2, {"m0": BROKEN, "m1": BROKEN}, set(), id="a failure everywhere is the run's"),
        pytest.param(3, {"m0": UNWELL, "m2": BROKEN}, {2}, id="an unwell first machine excuses no failure"),
        pytest.param(3, {"m1": {"is_leaving": True}}, set(), id="a member leaves during the start"),
        pytest.param(3, {"m1": cannot_reach(2), "m2": cannot_reach(1)}, {2}, id="of a pair, the newer one"),
        pytest.param(
            3, {"m1": cannot_reach(2, has_recent_fault=True), "m2": cannot_reach(1)}, {1}, id="or the same one again"
        ),
        pytest.param(4, {"m1": cannot_reach(2, 3)}, {1}, id="one that reaches nobody"),
        pytest.param(4, {"m3": cannot_reach(1)}, {1}, id="one that hangs"),
        pytest.param(3, {"m2": cannot_reach(0)}, {0}, id="the first one hangs"),
        pytest.param(2, {"m0": cannot_reach(1), "m1": cannot_reach(0)}, {1}, id="a broken link to the first"),
        pytest.param(3, {"m1": {"entry_number": 9}}, {1}, id="no evidence"),
    ],
)
def test_fault_is_found(n_machines, changes, at_fault):
    assert find_faults(failed_round(n_machines, **changes)).keys() == at_fault


def test_cause_names_the_other_end_of_a_broken_connection():
    assert find_faults(failed_round(3, m1=cannot_reach(2))) == {2: Fault("its workers lost contact with m1")}


@pytest.mark.parametrize("changes", [{"m1": LOST}, {"m0": cannot_reach(1)}, {"m1": cannot_reach(0)}])
def test_two_machines_blame_their_link(changes):
    link = Fault("the link between m0 and m1 was lost", is_shared=True)
    assert find_faults(failed_round(2, **changes)) == {1: link}


def test_unwell_member_ends_the_round_unless_the_first_machine_is_unwell_too():
    assert find_unwell(failed_round(3, m2=UNWELL)) == {2: Fault(UNWELL["unwell_cause"], is_lasting=True)}
    assert find_unwell(failed_round(3, m0=UNWELL, m2=UNWELL)) == {}


BYSTANDERS = st.lists(
    st.builds(
        dict,
        has_peer_failure=st.booleans(),
        unreachable_ranks=st.frozensets(st.integers(0, 1)),
        has_recent_fault=st.booleans(),
        entry_number=st.integers(0, 9),
    ),
    min_size=2,
    max_size=5,
).map(lambda machines: [account(index, **facts) for index, facts in enumerate(machines)])


@given(BYSTANDERS, st.sampled_from([LOST, BROKEN, UNWELL]))
def test_machine_with_a_known_fault_takes_all_the_blame(bystanders, fault):
    assert find_faults([*bystanders, account(len(bystanders), **fault)]).keys() == {len(bystanders)}


@given(BYSTANDERS)
def test_round_without_a_known_fault_blames_one_machine_if_it_has_failed_and_else_none(accounts):
    assert len(find_faults(accounts)) == any(account.health.has_peer_failure for account in accounts)
