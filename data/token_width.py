"""Warn of token files whose ids seem to have had another width than 16 bits.

token_files.py refuses the clear cases. The files here could also be right, as bits between separators of id 0 are.
"""

import numpy as np

from data.shards import TokenReader, pattern_of
from data.token_files import MAX_VOCAB_SIZE, Tokens, advise_conversion, are_8_bit_ids

_SAMPLE_TOKENS = 2**13
_MIN_NONZERO_IDS = 24  # Fewer could all be at even positions by chance.


def doubt_width(tokens: TokenReader, tokenizer_size: int | None) -> str | None:
    """Return a warning about the first such file. tokenizer_size is None if the tokenizer is unknown."""
    if tokenizer_size and tokenizer_size > MAX_VOCAB_SIZE:
        return (
            f"{pattern_of(tokens.paths)}: has 16-bit token ids, but its tokenizer's {tokenizer_size:,} tokens need 32 "
            "bits, so the larger ids have probably wrapped around; tokenize the text again with at most 65,536 tokens"
        )

    for file, start in zip(tokens.files, tokens.starts, strict=False):
        if file.header_bytes:  # A header states the width.
            continue

        bits = _guess_bits(_read_sample(tokens, start, file.n_tokens), tokenizer_size)
        if bits != 16:
            return (
                f"{file.path}: seems to contain {bits}-bit token ids, which are misread as 16-bit ids; "
                f"if so, {advise_conversion(bits)}"
            )
    return None


def _read_sample(tokens: TokenReader, start: int, n_tokens: int) -> Tokens:
    """Return the first values of each half of a file, cut only between 64-bit ids. A genome begins with a long gap."""
    half = n_tokens // 8 * 4
    length = min(half, _SAMPLE_TOKENS)
    return np.concatenate([tokens[first : first + length] for first in (start, start + half)])


def _guess_bits(sample: Tokens, tokenizer_size: int | None) -> int:
    if tokenizer_size and are_8_bit_ids(sample, tokenizer_size):
        return 8

    # The upper halves of wider ids are zero.
    positions = np.flatnonzero(sample)
    spacing = int(np.gcd.reduce(positions))
    return 16 * spacing if spacing in (2, 4) and len(positions) >= _MIN_NONZERO_IDS else 16
