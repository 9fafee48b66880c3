"""Draw configurations, check the promises of the docs for each, and shrink those that break one.

    python -m tests.combinations.search --seed 1
    python -m tests.combinations.search --seed 1 --cases 17 --only resumes --shrink

Read space.py first (the keys and the docs' rules), and then promises.py. pairs.py draws the cases, trial.py runs them,
and planted.py has three faults that the search must find.
"""

import argparse
import functools
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from tests.combinations import pairs, promises
from tests.combinations.space import KEYS, Case, complete, essentials, find_conflict, with_change
from tests.combinations.trial import Trial
from tests.support.injection import NOTHING, Injection
from tests.support.launcher import Launcher, open_launcher

Promise = Callable[[Trial], None]
Change = tuple[str, object]  # a key and its new value

_FIXED_KEYS = ("source", "stop", "stop_step")  # A resume cannot change these.


def check(promise: Promise, trial: Trial) -> str:
    """Return "kept", "not applicable", or how the promise is broken."""
    try:
        promise(trial)
    except promises.NotApplicable:
        return "not applicable"
    except AssertionError as error:
        return f"BROKEN: {error}"
    return "kept"


def is_broken(verdict: str) -> bool:
    return verdict.startswith("BROKEN")


def name_of(promise: Promise) -> str:
    if isinstance(promise, functools.partial):
        return "{}({name}={value!r})".format(promise.func.__name__, **promise.keywords)
    return promise.__name__


def list_changes(case: Case) -> Iterator[Change]:
    """Yield the changes of one key after which the case is still valid."""
    for name in case.keys() - _FIXED_KEYS:
        for value in KEYS[name].values:
            if value != case[name] and pairs.is_valid(with_change(case, name, value)):
                yield name, value


def plan_changes(cases: list[Case], n_per_case: int, rng: random.Random) -> list[list[Promise]]:
    """Return the changes to try for each case, so that every key gets its turn with every method."""
    turns: Counter[tuple[str, object]] = Counter()
    plans = []
    for case in cases:
        changes = sorted(list_changes(case), key=repr)
        rng.shuffle(changes)

        plan = []
        for _ in range(n_per_case):
            name, value = min(changes, key=lambda change: _priority(case, change, turns))
            changes.remove((name, value))
            turns[name, case["method"]] += 1
            turns[name, None] += 1
            plan.append(functools.partial(promises.follows_a_change, name=name, value=value))
        plans.append(plan)
    return plans


def _priority(case: Case, change: Change, turns: Counter[tuple[str, object]]) -> float:
    """Return a lower number for a change that is due sooner. Keys with more values get more turns."""
    name, _ = change
    return (turns[name, None] + turns[name, case["method"]]) / (len(KEYS[name].values) - 1) ** 1.5


def plan_promises(cases: list[Case], rng: random.Random, *, n_changes: int, checks_all: bool) -> list[list[Promise]]:
    """Return the promises to check for each case. Unless all are checked, the costly ones take turns."""
    plans = []
    for number, changes in enumerate(plan_changes(cases, n_changes, rng)):
        costly = promises.IN_TURN if checks_all else [promises.IN_TURN[number % len(promises.IN_TURN)]]
        plans.append([*promises.FOR_EVERY_CASE, *costly, *promises.FOR_SOME_CASES, *changes])
    return plans


def shrink(case: Case, still_fails: Callable[[Case], bool]) -> Case:
    """Return a failing case in which no single value can be made the simplest. It resets ever smaller groups."""
    size = len(essentials(case))
    while size > 1:
        size = (size + 1) // 2
        names = list(essentials(case))
        for start in range(0, len(names), size):
            kept = {name: value for name, value in case.items() if name not in names[start : start + size]}
            simpler = complete(kept)
            if simpler != case and find_conflict(simpler) == find_conflict(case) and still_fails(simpler):
                case = simpler
    return case


def breaks(launcher: Launcher, promise: Promise, case: Case, *, first: Injection = NOTHING) -> bool:
    if isinstance(promise, functools.partial) and tuple(promise.keywords.values()) not in list_changes(case):
        return False
    with closing(Trial(launcher, case, first)) as trial:
        return is_broken(check(promise, trial))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, nargs="+", help="numbers of the cases to run (default: all)")
    parser.add_argument("--changes", type=int, default=2, help="resumes with another value, per case (default: 2)")
    parser.add_argument("--invalid", type=int, default=20, help="number of forbidden cases (default: 20)")
    parser.add_argument("--all", action="store_true", help="check all promises for each case, instead of some in turn")
    parser.add_argument("--only", default="", help="check only the promises whose name contains this")
    parser.add_argument("--shrink", action="store_true", help="reduce each failure to its smallest case")
    args = parser.parse_args()

    rng = random.Random(args.seed)
    cases = pairs.cover(args.seed)
    plans = plan_promises(cases, rng, n_changes=args.changes, checks_all=args.all)
    print(f"{len(cases)} valid cases have all {len(pairs.covered_by(cases)):,} pairs of values", flush=True)

    cases += pairs.draw_forbidden(rng, args.invalid)
    plans += [[promises.is_refused]] * args.invalid

    n_broken = 0
    with tempfile.TemporaryDirectory() as folder, open_launcher(Path(folder)) as launcher:
        for number in args.cases or range(len(cases)):
            print(f"case {number}, after {Trial.n_runs} runs: {essentials(cases[number])}", flush=True)
            plan = [promise for promise in plans[number] if args.only in name_of(promise)]
            n_broken += _try_case(launcher, cases[number], plan, should_shrink=args.shrink)

    tried = filter(pairs.is_valid, (cases[number] for number in args.cases or range(len(cases))))
    print(f"{Trial.n_runs} runs of train.py, {len(pairs.covered_by(tried)):,} pairs, {n_broken} broken promises")
    return 1 if n_broken else 0


def _try_case(launcher: Launcher, case: Case, plan: list[Promise], *, should_shrink: bool) -> int:
    """Print a verdict for each promise, and return how many are broken."""
    n_broken = 0
    with closing(Trial(launcher, case)) as trial:
        for promise in plan:
            verdict = check(promise, trial)
            print(f"  {name_of(promise)}: {verdict}", flush=True)
            if not is_broken(verdict):
                continue

            n_broken += 1
            if should_shrink:
                smallest = shrink(case, functools.partial(breaks, launcher, promise))
                print(f"    smallest case: {essentials(smallest)}", flush=True)
            if promise is promises.learns:  # All others need this run.
                break
    return n_broken


if __name__ == "__main__":
    raise SystemExit(main())
