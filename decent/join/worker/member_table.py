"""The table of a `decent join` run's machines, and the line below it that names the slowest link."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from decent.join.overview import align_columns
from decent.join.worker.link_probe import Connection, MeasuredPair, link_of
from decent.run.hardware.batch_split import BatchSplit

_CLEARLY_SLOWER = 1.5  # A machine is named as the limit if all others have this many times its bandwidth.


class Member(NamedTuple):
    id: str
    name: str
    address: str
    gpus: str
    ranks: tuple[int, ...]
    has_stayed: bool  # False for a machine that has just entered, even if it comes back after an outage.


def format_table(
    machines: Sequence[Member], measured: Sequence[MeasuredPair], *, split: BatchSplit, own_rank: int
) -> list[str]:
    """Return the lines of a table with one row per machine."""
    rows = [["Host", "Address", "Ranks", "GPUs", "Share of the batch", "Bandwidth", "Round trip", ""]]
    for machine in machines:
        link = link_of(machine.id, measured)
        rows.append(_describe_machine(machine, link, split=split, own_rank=own_rank))
    return align_columns(rows)


def describe_limit(slowest_pair: MeasuredPair, measured: Sequence[MeasuredPair], names: Mapping[str, str]) -> str:
    """Name the slowest connection, or one of its two machines if that is slow with every peer."""
    a, b, slowest = slowest_pair
    if slowest.is_lower_bound:
        return (
            f"All links carry {_format_bandwidth(slowest)}; "
            "the probe was too short to tell which one limits the traffic"
        )

    bandwidths = {id_: link.bytes_per_s for id_ in (a, b) if (link := link_of(id_, measured))}
    slower, faster = sorted(bandwidths, key=bandwidths.__getitem__)

    if bandwidths[faster] > _CLEARLY_SLOWER * bandwidths[slower]:
        where = f"of {names[slower]}"
    else:
        where = f"between {names[a]} and {names[b]}"
    return f"The link {where} is the slowest, and limits the traffic: {_format_bandwidth(slowest)}"


def _describe_machine(machine: Member, link: Connection | None, *, split: BatchSplit, own_rank: int) -> list[str]:
    first_rank = machine.ranks[0]
    last_rank = machine.ranks[-1]
    batch_size = sum(split.local_batch_size(rank) for rank in machine.ranks)

    return [
        machine.name,
        machine.address,
        f"{first_rank}-{last_rank}" if last_rank > first_rank else str(first_rank),
        machine.gpus,
        f"{batch_size} ({batch_size / split.global_batch_size:.0%})",
        _format_bandwidth(link) if link else "-",
        f"{1e3 * link.round_trip_s:,.0f} ms" if link else "-",
        "(this machine)" if own_rank in machine.ranks else "",
    ]


def _format_bandwidth(connection: Connection) -> str:
    mbit_per_s = 8e-6 * connection.bytes_per_s
    qualifier = "at least " if connection.is_lower_bound else ""
    return f"{qualifier}{mbit_per_s:,.{0 if mbit_per_s >= 10 else 1}f} Mbit/s"
