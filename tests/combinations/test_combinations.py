"""The promises of the docs hold for drawn combinations of keys. search.py draws more, and shrinks what fails."""

import functools
import random
from contextlib import closing

import pytest

from config import Config
from tests.combinations import pairs, promises, search
from tests.combinations.planted import PLANTED
from tests.combinations.space import KEYS, essentials
from tests.combinations.trial import Trial
from tests.support.injection import inject

pytestmark = pytest.mark.extended

SEED = 1
N_PARTS = 60  # The number of cases depends on the keys, and takes too long to find while the tests are collected.

NOT_DRAWN = {
    *("log_dir", "dataset", "data_dir", "log.run_name", "log.wandb_log", "log.wandb_project"),
    *("train.compile", "train.timeout_s"),
}
DRAWN_UNDER_ANOTHER_NAME = {
    *("train.backend", "train.streaming"),  # as "method"
    *("train.n_steps", "train.max_tokens"),  # as "length"
    *("checkpoint", "init_from"),  # as "source"
}


@functools.cache
def drawn_cases():
    return pairs.cover(SEED)


def test_every_key_is_drawn():
    assert Config.key_facts().keys() - KEYS.keys() == NOT_DRAWN | DRAWN_UNDER_ANOTHER_NAME


def test_shrinking_leaves_only_the_values_that_matter():
    cause = {"method": "streaming", "train.fragments": 7, "model.dropout": 0.1}
    drawn = filter(pairs.is_valid, pairs.draw_at_random(random.Random(0)))
    case = next(case for case in drawn if cause.items() <= case.items())
    assert essentials(search.shrink(case, lambda simpler: cause.items() <= simpler.items())) == cause


def assert_keeps_promises(launcher, case, plan):
    with closing(Trial(launcher, case)) as trial:
        verdicts = {search.name_of(promise): search.check(promise, trial) for promise in plan}
    assert not any(map(search.is_broken, verdicts.values())), (essentials(case), verdicts)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("method", KEYS["method"].values)
def test_one_case_of_each_method_keeps_its_promises(launcher, method):
    rng = random.Random(method)
    drawn = filter(pairs.is_reproducible, pairs.draw_at_random(rng))
    case = next(case for case in drawn if case["method"] == method and case["layout"].workers == 2)

    [plan] = search.plan_promises([case], rng, n_changes=1, checks_all=False)
    assert_keeps_promises(launcher, case, plan)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(N_PARTS))
def test_cases_with_all_pairs_of_values_keep_their_promises(launcher, part):
    plans = search.plan_promises(drawn_cases(), random.Random(SEED), n_changes=2, checks_all=False)
    for case, plan in list(zip(drawn_cases(), plans, strict=True))[part::N_PARTS]:
        assert_keeps_promises(launcher, case, plan)


@pytest.mark.slow
def test_forbidden_cases_are_refused(launcher):
    for case in pairs.draw_forbidden(random.Random(SEED), 20):
        assert_keeps_promises(launcher, case, [promises.is_refused])


@pytest.mark.slow
@pytest.mark.parametrize("planted", PLANTED, ids=lambda planted: planted.fault.__name__)
def test_planted_fault_is_found(launcher, planted):
    case = next(case for case in drawn_cases() if planted.shows_in(case) and not case["train.patience"])
    fault = inject(planted.fault).may_not_strike()  # It need not strike in every run of the trial.
    assert search.breaks(launcher, planted.promise, case, first=fault)
