"""int2: two bits per value, for the parameter changes of streaming DiLoCo.

One bit is the sign, and the other says whether the value is large. Each group of values has a scale s:

    Q(d) = s l sign(d)        l = 10 where |d| > 1.23 mean|d|, and 3 elsewhere

These are the four levels with the least squared error for normally distributed values (Max 1960, "Quantizing for
minimum distortion"). s is fitted by least squares, so |d - Q(d)| <= |d| for any values, and error feedback is stable.
"""

import torch
from torch import Tensor

SCALE_BYTES = 2  # A scale is a bfloat16.

_SMALL_LEVEL = 3
_LARGE_LEVEL = 10
_THRESHOLD = 1.23  # times the mean magnitude

# Multiplying by this moves the lowest two bits of byte b of an int32 to bit 24 + 2b.
_GATHER_PAIRS = 0x01041040


class TwoBits:
    """Encodes each row of a 2-D tensor as one group. The length of a row must be a multiple of 4."""

    def __init__(self, device: torch.device) -> None:
        # Each entry holds the four int8 levels of a byte. Single elements are faster to look up than rows.
        numbers = torch.arange(256, device=device)
        codes = numbers[:, None] >> 2 * numbers[:4]  # (256, 4); the lowest bit is "positive", and the next "large"
        signs = (codes & 1) * 2 - 1
        magnitudes = _SMALL_LEVEL + (codes >> 1 & 1) * (_LARGE_LEVEL - _SMALL_LEVEL)
        self._levels_of_byte = (signs * magnitudes).to(torch.int8).view(torch.int32).view(-1)

    def encode(self, groups: Tensor) -> Tensor:
        """Return one row of uint8 per group: two bits per value, then the group's scale as bfloat16."""
        groups = groups.float()
        group_size = groups.shape[1]
        magnitudes = groups.abs()
        total = magnitudes.sum(1, keepdim=True)

        # On a CPU, a comparison is vectorized only if its result has the dtype of its input.
        is_large = torch.gt(magnitudes, total * (_THRESHOLD / group_size), out=torch.empty_like(magnitudes))
        n_large = is_large.sum(1, keepdim=True)
        total_large = magnitudes.mul_(is_large).sum(1, keepdim=True)

        # s = sum(l |d|) / sum(l^2)
        correlation = _SMALL_LEVEL * total + (_LARGE_LEVEL - _SMALL_LEVEL) * total_large
        norm = _SMALL_LEVEL**2 * group_size + (_LARGE_LEVEL**2 - _SMALL_LEVEL**2) * n_large
        scales = (correlation / norm).bfloat16()

        is_positive = torch.gt(groups, 0, out=magnitudes)
        four_codes = is_positive.add_(is_large, alpha=2).to(torch.int8).view(torch.int32)
        packed = four_codes.mul_(_GATHER_PAIRS).view(torch.uint8)[:, 3::4]  # the highest byte of each
        return torch.cat([packed, scales.view(torch.uint8)], dim=1)

    def decode(self, message: Tensor) -> Tensor:
        """Return the quantized groups in float32. The products are exact, so bitwise identical on all devices."""
        packed = message[:, :-SCALE_BYTES]
        levels = self._levels_of_byte.index_select(0, packed.int().view(-1)).view(packed.shape).view(torch.int8)
        scales = message[:, -SCALE_BYTES:].clone(memory_format=torch.contiguous_format).view(torch.bfloat16)
        return levels.float().mul_(scales.float())

    def empty_message(self, groups: Tensor) -> Tensor:
        n_groups, group_size = groups.shape
        return groups.new_empty(n_groups, group_size // 4 + SCALE_BYTES, dtype=torch.uint8)
