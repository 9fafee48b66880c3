"""The facts about each codec that the rest of the program needs. This file does not import torch."""

from typing import Literal, NamedTuple

from decent.topology import SIGN_GROUP, Topology, max_int8_fragments, naming_round


class CodecFacts(NamedTuple):
    """An entry of CODECS. Memory is in copies of the float32 values concerned.

    Attributes:
        bytes_per_value: The size of a value in a message. int8's scales add less than 2%, and are not counted.
        buffer_copies: The memory that an exchange allocates for its whole fragment.
        in_flight_copies: The memory that it allocates for the chunks in flight.
        state_copies: The memory of what it remembers of earlier exchanges. For int1, this is per round and island.
        fragment_factor: The factor by which it multiplies the number of fragments that `fragments` sets.
        is_modular: Whether it sends values modulo a range, which works only on some topologies.
    """

    bytes_per_value: float
    buffer_copies: float
    in_flight_copies: float
    state_copies: float = 0.0
    fragment_factor: int = 1
    is_modular: bool = False

    @property
    def is_stateful(self) -> bool:
        return self.state_copies > 0

    @property
    def bytes_per_parameter(self) -> float:
        """The traffic of an exchange with fragments = 1."""
        return self.bytes_per_value / self.fragment_factor


_INT8 = CodecFacts(bytes_per_value=1, buffer_copies=0, in_flight_copies=0.7, state_copies=1, is_modular=True)
_INT1 = CodecFacts(bytes_per_value=1 / 8 + 2 / SIGN_GROUP, buffer_copies=1.5, in_flight_copies=0.5, state_copies=0.5)

# The values of comm_dtype.
CODECS = {
    "float32": CodecFacts(bytes_per_value=4, buffer_copies=1, in_flight_copies=0),
    "bfloat16": CodecFacts(bytes_per_value=2, buffer_copies=1, in_flight_copies=1.3),
    "int8": _INT8,
    # True 4-bit values would need coarser scales, and reach a higher loss than int8 in twice as many fragments.
    "int4": _INT8._replace(fragment_factor=2),
    "int1": _INT1,
    # It chooses between int8 and int1, so it may need the traffic of the one, or the memory of the other.
    "auto": _INT1._replace(bytes_per_value=_INT8.bytes_per_value),
}


# int1 keeps half a copy of the model for each round in which a worker has a peer.
MAX_INT1_ROUNDS = 16


def require_codec_fits(name: str, topology: Topology) -> None:
    """Raise a ValueError if a topology's rounds cannot send a codec in CODECS, other than "auto"."""
    if CODECS[name].is_stateful:
        require_no_general_round(topology, name)
    if name == "int1" and not int1_fits(topology):
        raise ValueError(
            f'topology "{topology.name}" gives a worker a peer in {topology.max_rounds_with_a_peer} rounds, and '
            f'comm_dtype = "int1" would keep half a copy of the model for each: use "int8" or "bfloat16", or at most '
            f"{_max_int1_rounds(topology)} such rounds"
        )


def limit_int8_fragments(n_islands: int, fragments: int | Literal["auto"], int1_floor: int = 1) -> int:
    """Return the most fragments that int8 may need on a link, above which "auto" takes int1.

    Args:
        fragments: The value that the user has asked for. With a number, int1 only has to be faster.
        int1_floor: The fragments that int1 needs for its computation alone.
    """
    if fragments == "auto":
        return max_int8_fragments(n_islands) * int1_floor
    return max(fragments, int1_floor)


def int1_fits(topology: Topology) -> bool:
    """Return whether int1's references, one for each round with a peer, are few enough."""
    return topology.max_rounds_with_a_peer <= _max_int1_rounds(topology)


def _max_int1_rounds(topology: Topology) -> int:
    # The longest built-in period is that of alternating-exp-ring, with two rounds for each bit of its number of nodes.
    return max(MAX_INT1_ROUNDS, 2 * topology.world_size.bit_length())


def require_no_general_round(topology: Topology, comm_dtype: object) -> None:
    """Raise a ValueError if a topology has a general round, which a codec with a state or a handshake cannot send."""
    if topology.general_rounds:
        with naming_round(topology.name, min(topology.general_rounds)):
            raise ValueError(
                f'comm_dtype = "{comm_dtype}" needs disjoint groups with equal weights, which this round does not '
                'have: use "bfloat16" or "float32"'
            )


# Streaming DiLoCo always sends int2, so that is not a value of comm_dtype.
INT2_GROUP = 256  # values that share a scale
INT2_BYTES = 1 / 4 + 2 / INT2_GROUP  # per value
