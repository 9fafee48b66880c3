"""decent/codecs/base.py: what a codec of the user's inherits."""

from decent.codecs.base import Cast


def test_codec_with_a_state_is_stateful_whether_or_not_it_says_so():
    class Silent(Cast):
        def state(self, *, all_in_flight=False):
            return {}

    class Explicit(Silent):
        def __init__(self):
            super().__init__()
            self.is_stateful = True

    assert not Cast().is_stateful
    assert Silent().is_stateful
    assert Explicit().is_stateful
