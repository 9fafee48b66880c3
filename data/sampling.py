"""Decide which sequences a training step reads. Both methods are pure functions, with no state and no index.

    random   draw with replacement, as nanoGPT does. One epoch's worth of draws reads 1 - 1/e = 63% of the tokens.
    epochs   read every sequence once, in a shuffled order, and then again in another order.

Randomness comes from Philox, a counter-based generator that jumps straight to any step or epoch. We use only its raw
bits, because NumPy may change methods such as Generator.integers() in any release.
"""

import math
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Sampling = Literal["random", "epochs"]
Numbers = NDArray[np.uint64]

_FEISTEL_ROUNDS = 12  # Four are enough for a large n. A corpus of a few sequences needs more to be shuffled evenly.


def window_starts(seed: int, stream: int, step: int, size: int, rows: slice, *, n: int) -> Numbers:
    """Draw `size` window numbers from range(n), and return the slice `rows` of them as uint64.

    The bias of the modulo is below n / 2^64.
    """
    return _random_bits(seed, stream, step, size)[rows] % np.uint64(n)


def shuffled_epochs(seed: int, stream: int, positions: range, *, n: int) -> Numbers:
    """Return the given positions of an endless list in which each block of n items is a new permutation of range(n)."""
    epochs, indices = np.divmod(np.array(positions, np.uint64), np.uint64(n))

    for epoch in np.unique(epochs).tolist():
        round_keys = _random_bits(seed, stream, epoch, _FEISTEL_ROUNDS)
        in_epoch = epochs == epoch
        indices[in_epoch] = _permute(indices[in_epoch], round_keys, n)
    return indices


def _random_bits(seed: int, stream: int, block: int, size: int) -> Numbers:
    """Return `size` random uint64 values, from the key (seed, stream) and the counter block * 2^64."""
    key = np.array([seed, stream], np.uint64)
    counter = np.array([0, block, 0, 0], np.uint64)
    return np.random.Philox(key=key, counter=counter).random_raw(size)


def _permute(indices: Numbers, round_keys: Numbers, n: int) -> Numbers:
    """Apply the permutation of range(n) that the keys select, without building it.

    A Feistel network permutes the cells of a square with at least n cells. A result of n or more goes through it again
    until it is in range, which is called cycle walking (Black and Rogaway, "Ciphers with Arbitrary Finite Domains").
    """
    side = np.uint64(math.isqrt(n - 1) + 1)

    permuted = indices.copy()
    pending = np.ones(len(indices), bool)
    while pending.any():
        left, right = np.divmod(permuted[pending], side)
        for key in round_keys:
            shifted_left = (left + _hash(right ^ key) % side) % side
            left = right
            right = shifted_left

        permuted[pending] = left * side + right
        pending = permuted >= n
    return permuted


def _hash(x: Numbers) -> Numbers:
    """Return the output function of SplitMix64, in which every input bit affects every output bit."""
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))
