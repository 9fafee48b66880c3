"""By default, the slow tests meet each kind of fault once. LONG_TESTS=1 selects all combinations and longer waits."""

import os

IS_LONG = os.environ.get("LONG_TESTS") == "1"
