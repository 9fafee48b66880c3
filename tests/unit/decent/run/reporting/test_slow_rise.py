"""decent/run/reporting/slow_rise.py: which evaluations count as a slow divergence."""

from hypothesis import given
from hypothesis import strategies as st

from decent.run.reporting.slow_rise import SETTLING_STEPS, RiseWatch

LOSSES = st.lists(st.floats(0, 11), max_size=30)


def follow(train_losses, val_losses=None):
    """Return the numbers of the evaluations after which a rise is confirmed."""
    watch = RiseWatch()
    confirmed = []
    for step, (train_loss, val_loss) in enumerate(zip(train_losses, val_losses or train_losses, strict=True)):
        watch.add(step, train_loss=train_loss, val_loss=val_loss)
        if watch.is_confirmed:
            confirmed.append(step)
    return confirmed


@given(LOSSES)
def test_rise_of_one_loss_alone_is_no_divergence(losses):
    falling = sorted(losses, reverse=True)
    assert follow(falling, losses) == follow(losses, falling) == []


def test_brief_bumps_are_not_confirmed():
    assert follow([3.0, 3.1, 3.1] * 5) == []


def test_rise_stays_confirmed_around_the_threshold_until_a_new_low():
    assert follow([3.0, 3.06, 3.06, 3.06, 3.04, 3.06, 2.99]) == [3, 4, 5]


def test_higher_rate_excuses_only_a_rise_that_follows_it():
    for loss_before, is_elevated in ((3.0, False), (3.2, True)):
        watch = RiseWatch()
        watch.add(0, train_loss=3.0, val_loss=3.0)
        watch.add(1, train_loss=loss_before, val_loss=loss_before)
        watch.note_higher_rate(2)
        for step, loss in ((3, 3.1), (2 + SETTLING_STEPS, 3.3), (999, 3.3)):
            watch.add(step, train_loss=loss, val_loss=loss)
        assert watch.is_elevated == is_elevated


def test_replicas_are_not_compared_with_their_mean():
    watch = RiseWatch()
    watch.add(0, train_loss=3.0, val_loss=3.0)
    watch.add(1, train_loss=3.2, val_loss=3.2, scored="replicas")
    assert not watch.is_elevated

    watch.add(2, train_loss=3.3, val_loss=3.3)
    assert watch.is_elevated
