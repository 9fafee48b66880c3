"""Notice a tokenizer that loses text. A model is not scored on what is lost, so bits per byte would be too low."""

import json
import unicodedata
from collections import Counter
from itertools import pairwise

from data.tokenization.boundaries import Ids
from data.tokenizer import MARKER
from data.vocabulary import OwnEncoding

_NEGLIGIBLE_FRACTION = 0.001
_PROBE_TOKENS = 512


def count_lost_bytes(encoding: OwnEncoding, text: str, ids: Ids) -> int:
    """Return the bytes of a text's characters that its ids do not decode to. Whitespace at its ends does not count."""
    documents = "".join(document.strip() for document in text.split(MARKER))
    decoded = encoding.decode(ids.tolist())
    if documents in decoded:
        return 0

    lost = Counter(unicodedata.normalize("NFC", documents)) - Counter(unicodedata.normalize("NFC", decoded))
    return sum(count * len(character.encode(errors="surrogatepass")) for character, count in lost.items())


def describe_loss(n_lost_bytes: int, n_bytes: int) -> str | None:
    """Return a warning, unless the loss is negligible."""
    if n_lost_bytes <= _NEGLIGIBLE_FRACTION * n_bytes:
        return None
    return (
        f"the model's tokenizer drops or changes {n_lost_bytes:,} of the text's {n_bytes:,} bytes, "
        "so the bits per byte would be too low, and are left out"
    )


def doubt_decoding(encoding: OwnEncoding, sample: Ids) -> str | None:
    """Return a warning if ids, whose original text is unknown, seem to decode to another one."""
    ids = encoding.boundaries.strip(sample)
    unknown_id = _find_unknown_id(encoding)
    n_unknown = 0 if unknown_id is None else ids.count(unknown_id)

    probe = encoding.decode(ids[:_PROBE_TOKENS])
    n_guessed_spaces = sum(_ignores_space(encoding, left, right) for left, right in pairwise(probe.split(" ")))

    if n_unknown > _NEGLIGIBLE_FRACTION * len(ids):
        cause = f"{n_unknown / len(ids):.1%} of its tokens stand for unknown text"
    elif n_guessed_spaces > _NEGLIGIBLE_FRACTION * len(probe.encode()):
        cause = "its tokenizer does not record where the text had spaces"
    else:
        return None
    return f"{cause}, so the bits per byte are left out; for those, evaluate the original text"


def _find_unknown_id(encoding: OwnEncoding) -> int | None:
    model = encoding.tokenizer.model
    if hasattr(model, "unk_token"):
        return encoding.ids.get(model.unk_token)
    return json.loads(encoding.tokenizer.to_str())["model"].get("unk_id")  # Unigram has no attribute for it.


def _ignores_space(encoding: OwnEncoding, left: str, right: str) -> bool:
    if not left or not right:
        return False
    try:
        return encoding.encode_ordinary(left + right) == encoding.encode_ordinary(f"{left} {right}")
    except ValueError:  # A vocabulary of whole words lacks the joined one.
        return False
