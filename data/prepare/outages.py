"""Wait out an outage of the Hugging Face Hub, and explain the failures that waiting cannot cure."""

import math
import sys
import time
from collections.abc import Callable
from typing import TypeVar

from decent.files.terminal import printable

RETRY_S = 600
_MAX_PAUSE_S = 15
_SAME_OUTAGE_S = 90  # Failures that are less far apart get one warning.
_TEMPORARY_CLIENT_ERRORS = (408, 429)  # A timeout, and the rate limit.

ADVICE_IF_GATED = "request access on the dataset's page, and run `hf auth login`"
ADVICE_WITHOUT_HUB = (
    "without access to the Hub, use a mirror (HF_ENDPOINT), a cache (HF_HOME with HF_HUB_OFFLINE=1), "
    "local files (--input) or `python -m decent sotu`, or copy train.bin, val.bin and meta.json from another machine"
)

_Result = TypeVar("_Result")
_last_failure_s = -math.inf


class HubError(Exception):
    """A request has failed for good. This is no ValueError or OSError, which libraries take for a bad file."""

    def __init__(self, reason: str, advice: str) -> None:
        super().__init__(reason)
        self.advice = advice


def warn_once(reason: str) -> None:
    """Print a warning about a failed request, unless this outage has had one."""
    global _last_failure_s

    if time.monotonic() - _last_failure_s > _SAME_OUTAGE_S:
        warning = f"warning: the Hub is unavailable ({reason}); retrying for up to {RETRY_S / 60:.0f} minutes"
        print(printable(warning), file=sys.stderr)
    _last_failure_s = time.monotonic()


# A worker process replaces this with a message to its parent, which warns once for all workers.
report_retry: Callable[[str], None] = warn_once


def with_retries(request: Callable[[], _Result], *, is_first_contact: bool = False) -> _Result:
    """Return the result of a function that uses the Hub. Repeat it during an outage, for up to RETRY_S.

    Args:
        is_first_contact: fail at once if there is no answer, because this machine may have no Internet access.
    """
    deadline_s = math.inf
    pause_s = 1

    while True:
        try:
            return request()
        except Exception as error:
            failure = _find_http_error(error)
            if failure is None:
                raise

            status = _status_of(failure)
            reason = f"HTTP status {status}" if status else str(failure) or type(failure).__name__
            if status is None and is_first_contact:
                raise HubError(reason, ADVICE_WITHOUT_HUB) from None

            is_temporary = status is None or status >= 500 or status in _TEMPORARY_CLIENT_ERRORS
            if not is_temporary:
                raise HubError(str(failure), _advise_on_refusal(failure)) from None

        deadline_s = min(deadline_s, time.monotonic() + RETRY_S)
        if time.monotonic() >= deadline_s:
            raise HubError(reason, "when the Hub is available again, run the same command to resume")

        report_retry(reason)
        time.sleep(min(pause_s, _MAX_PAUSE_S))
        pause_s *= 2


def _find_http_error(error: BaseException | None) -> Exception | None:
    """Return the failed request behind an error, if there is one that has not been dealt with."""
    from huggingface_hub.errors import EntryNotFoundError, HTTPError

    while error is not None and not isinstance(error, HubError):
        # The datasets library probes for optional files, so a missing one is in the context of unrelated errors.
        if isinstance(error, HTTPError) and not isinstance(error, EntryNotFoundError):
            return error
        error = error.__cause__ or error.__context__
    return None


def _status_of(failure: Exception) -> int | None:
    """Return the HTTP status of a failed request, or None if there was no complete answer."""
    response = getattr(failure, "response", None)
    return None if response is None else response.status_code


def _advise_on_refusal(failure: Exception) -> str:
    from huggingface_hub.errors import GatedRepoError, RepositoryNotFoundError, RevisionNotFoundError

    if isinstance(failure, GatedRepoError):
        return ADVICE_IF_GATED
    if isinstance(failure, RepositoryNotFoundError):  # The Hub does not reveal whether a private dataset exists.
        return "check its name, or if it is private, run `hf auth login`"
    if isinstance(failure, RevisionNotFoundError):
        return "check --revision"
    if _status_of(failure) in (401, 403):
        return "run `hf auth login`, and then the same command to resume"
    return ADVICE_WITHOUT_HUB  # A proxy or an incomplete mirror has answered.
