"""The machines that have spoiled a round of `decent join`. The first one finds them from the accounts of all.

The rules go from the strongest evidence to the weakest:

1. A machine whose workers have failed by themselves, or are unwell, is at fault. If the same goes for the first
   machine, the cause may be the run's, so nobody else is.
2. A machine that the first one has lost is at fault. If it has lost several and none is left, its own link is.
3. If the round has failed all the same, one machine is at fault: the one with the most broken connections. Where that
   does not decide, it is one with a recent fault, and then the last to have entered.

Two machines cannot tell whose side of their link has failed, so the screens blame neither. Such a fault counts against
the second one all the same, since only that one can wait outside. quarantine.py has the consequences.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decent.join.presence import Health

FIRST = 0  # the first machine's index among the accounts


@dataclass(frozen=True)
class Account:
    """The facts about one machine at the end of a round."""

    name: str
    ranks: range
    health: Health
    is_lost: bool = False  # The first machine has not heard from it.
    is_leaving: bool = False  # Its user or the first machine's has taken it out.
    has_recent_fault: bool = False  # in an earlier round
    entry_number: int = 0  # A machine that has entered later has a higher one.


@dataclass(frozen=True)
class Fault:
    cause: str  # a clause, as in "it stopped responding"
    is_lasting: bool = False  # It would recur if the machine stayed.
    is_shared: bool = False  # It may as well be the first machine's.


def find_faults(accounts: Sequence[Account]) -> dict[int, Fault]:
    """Return the faults, by the index of the machine against which each counts."""
    faults = _find_lost(accounts) | find_unwell(accounts) | _find_own_failures(accounts)

    # A member that leaves while the workers start makes the others fail.
    is_explained = any(account.health.own_failure or account.is_leaving for account in accounts)
    has_failed = any(account.health.has_peer_failure for account in accounts)
    if has_failed and not faults and not is_explained:
        return _find_suspect(accounts)
    return faults


def find_unwell(accounts: Sequence[Account]) -> dict[int, Fault]:
    """Return the faults for which a round should end although all workers still run."""
    if accounts[FIRST].health.unwell_cause:
        return {}
    causes = [account.health.unwell_cause for account in accounts]
    return {index: Fault(cause, is_lasting=True) for index, cause in enumerate(causes) if cause}


def _find_own_failures(accounts: Sequence[Account]) -> dict[int, Fault]:
    causes = [account.health.own_failure for account in accounts]
    failures = {index: Fault(cause) for index, cause in enumerate(causes) if cause}
    if FIRST not in failures:
        return failures

    is_everywhere = len(failures) == len(accounts)
    return {} if is_everywhere else {FIRST: failures[FIRST]}


def _find_lost(accounts: Sequence[Account]) -> dict[int, Fault]:
    lost = [index for index, account in enumerate(accounts) if account.is_lost]
    is_anyone_left = any(not account.is_lost and not account.is_leaving for account in accounts[1:])
    if len(lost) > 1 and not is_anyone_left:
        return {FIRST: Fault("it lost all other machines at once")}
    if lost and len(accounts) == 2:
        return _blame_link(accounts)
    return dict.fromkeys(lost, Fault("it stopped responding"))


def _blame_link(accounts: Sequence[Account]) -> dict[int, Fault]:
    first, second = accounts
    return {FIRST + 1: Fault(f"the link between {first.name} and {second.name} was lost", is_shared=True)}


def _find_suspect(accounts: Sequence[Account]) -> dict[int, Fault]:
    def accuses(index: int, other: int) -> bool:
        return any(rank in accounts[other].ranks for rank in accounts[index].health.unreachable_ranks)

    def peers_of(index: int) -> set[int]:
        """Return the machines to which this one's connection is broken, according to either end."""
        return {other for other in range(len(accounts)) if accuses(index, other) or accuses(other, index)} - {index}

    def suspicion(index: int) -> tuple[int, ...]:
        n_accusers = sum(accuses(other, index) for other in peers_of(index))
        evidence = (len(peers_of(index)), n_accusers)
        return (*evidence, index != FIRST, accounts[index].has_recent_fault, accounts[index].entry_number)

    suspect = max(range(len(accounts)), key=suspicion)
    peers = " and ".join(accounts[index].name for index in sorted(peers_of(suspect)))
    if len(accounts) == 2:
        unknown = Fault("the workers failed for an unknown reason", is_shared=True)
        return _blame_link(accounts) if peers else {FIRST + 1: unknown}
    if peers:
        return {suspect: Fault(f"its workers lost contact with {peers}")}
    return {suspect: Fault("the workers failed for an unknown reason, and it is the likeliest cause")}
