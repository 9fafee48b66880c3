"""Drawing few cases in which every two values that may occur together do so at least once."""

import itertools
import random
from collections.abc import Callable, Iterable, Iterator

from tests.combinations.space import KEYS, Case, complete, find_conflict, follows_timings

Value = tuple[str, object]  # a key and its value
Pair = tuple[Value, Value]

_N_SAMPLES = 200  # random cases from which the possible pairs are collected
_N_STARTS = 20  # random cases of which the best is improved


def pairs_of(case: Case) -> set[Pair]:
    return set(itertools.combinations(case.items(), 2))


def is_valid(case: Case) -> bool:
    return find_conflict(case) is None


def is_reproducible(case: Case) -> bool:
    return is_valid(case) and not follows_timings(case)


def draw_at_random(rng: random.Random) -> Iterator[Case]:
    """Yield cases without end, valid or not."""
    while True:
        yield complete({name: rng.choice(key.values) for name, key in KEYS.items()})


def draw_forbidden(rng: random.Random, n: int) -> list[Case]:
    return list(itertools.islice(filter(find_conflict, draw_at_random(rng)), n))


def find_examples(is_allowed: Callable[[Case], bool], rng: random.Random) -> dict[Pair, Case]:
    """Return an allowed case for each pair that can occur in one."""
    samples = list(itertools.islice(filter(is_allowed, draw_at_random(rng)), _N_SAMPLES))
    examples = {pair: case for case in samples for pair in pairs_of(case)}

    # A rare pair is found by putting it into the samples.
    values = {value for case in samples for value in case.items()}
    in_order = [(name, value) for name, key in KEYS.items() for value in key.values if (name, value) in values]
    for pair in itertools.combinations(in_order, 2):
        (first_key, _), (second_key, _) = pair
        if pair in examples or first_key == second_key:
            continue
        for case in (complete(sample | dict(pair)) for sample in samples):
            if is_allowed(case) and set(pair) <= case.items():
                examples[pair] = case
                break
    return examples


def cover(seed: int) -> list[Case]:
    """Return valid cases with all pairs. The reproducible ones, which allow more checks, have all of theirs alone."""
    rng = random.Random(seed)
    cases: list[Case] = []

    for is_allowed in (is_reproducible, is_valid):
        examples = find_examples(is_allowed, rng)
        missing = examples.keys() - covered_by(cases)
        for pair in rng.sample(sorted(missing, key=repr), len(missing)):
            if pair in missing:
                draws = (complete(case | dict(pair)) for case in itertools.islice(draw_at_random(rng), _N_STARTS))
                starts = [examples[pair], *(case for case in draws if is_allowed(case) and set(pair) <= case.items())]
                start = max(starts, key=lambda case: len(pairs_of(case) & missing))
                cases.append(_improve(start, missing, keep=pair, is_allowed=is_allowed))
                missing -= pairs_of(cases[-1])
    return cases


def covered_by(cases: Iterable[Case]) -> set[Pair]:
    return set().union(*map(pairs_of, cases))


def _improve(case: Case, missing: set[Pair], *, keep: Pair, is_allowed: Callable[[Case], bool]) -> Case:
    """Change one key after another to the value that is in the most missing pairs."""

    def count_missing(candidate: Case, name: str) -> int:
        value = (name, candidate[name])
        return sum((value, other) in missing or (other, value) in missing for other in candidate.items())

    for name, key in KEYS.items():
        if name in case:
            neighbors = [complete(case | {name: value}) for value in key.values]
            candidates = [other for other in neighbors if is_allowed(other) and set(keep) <= other.items()]
            case = max([case, *candidates], key=lambda candidate: count_missing(candidate, name))
    return case
