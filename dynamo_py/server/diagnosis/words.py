"""Formats sizes, durations, counts and names for findings and the console."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_py.server.diagnosis.markup import command

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
NAMED_MAX = 3
"""Maximum number of names that a message lists. Further names are only counted."""


def size(size_bytes: float) -> str:
    """Format a size in the largest unit that gives at least 1, such as ``1.5 KiB``."""
    amount, unit = float(size_bytes), _UNITS[0]
    for larger in _UNITS[1:]:
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if unit == "B" or amount >= 10 else f"{amount:.1f} {unit}"


def span(seconds: float) -> str:
    """Format a duration in the largest suitable unit, such as ``4 min``."""
    for unit, length_s in (("d", 86_400), ("h", 3600), ("min", 60)):
        # Days start later, because "1 d" would be too coarse for 35 hours.
        start_s = 1.5 * length_s if unit == "d" else length_s
        if seconds >= start_s:
            return f"{round(seconds / length_s)} {unit}"
    return f"{round(seconds)} s"


def ago(age_ms: int) -> str:
    """Format the age of an event, such as ``40 s ago``."""
    return f"{span(age_ms / 1000)} ago"


def counted(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun, such as ``1 write`` or ``2,000 writes``."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def listed(names: Sequence[str]) -> str:
    """Format a list of names, such as ``n1``, ``n1 and n2`` or ``n1, n2, n3 and 4 more``."""
    if len(names) > NAMED_MAX:
        return f"{', '.join(names[:NAMED_MAX])} and {len(names) - NAMED_MAX} more"
    if len(names) > 1:
        return f"{', '.join(names[:-1])} and {names[-1]}"
    return names[0] if names else ""


def share(part: int, whole: int) -> str:
    """Format a fraction as a percentage, such as ``12 %``.

    The result is at least 1 %, and is 100 % only if ``part`` covers all of ``whole``.
    """
    if part >= whole:
        return "100 %"
    return f"{min(99, max(1, round(100 * part / whole)))} %"


def nodes_named(names: Sequence[str]) -> str:
    """Name nodes as the culprit of a finding, such as ``node n1`` or ``nodes n1 and n2``."""
    return f"{'nodes' if names[1:] else 'node'} {listed(names)}"


def disks_of(names: Sequence[str]) -> str:
    """Name the disks of nodes as the culprit of a finding, such as ``disk of n1``."""
    return f"{'disks' if names[1:] else 'disk'} of {listed(names)}"


def without_majority(partitions: int, total: int, out_of_sync: Sequence[str]) -> str:
    """Describe partitions that lack a majority, and name their running primaries that lag."""
    verb = "are" if out_of_sync[1:] else "is"
    return (
        f"{partitions:,} of {counted(total, 'partition')} {'has' if partitions == 1 else 'have'} no"
        " majority of replicas that are up and in sync"
        + (f" ({listed(out_of_sync)} {verb} not in sync)" if out_of_sync else "")
        + ", so strong requests for their keys and change feeds fail"
    )


def with_runbook(step: str, title: str) -> str:
    """Add the title of the manual's section that has the steps after ``step``."""
    return f'{step}; for later steps, see "{title}" in the manual'


def client(user: str, host: str) -> str:
    """Name a client, such as ``user bob at 10.0.0.9``."""
    return f"user {user} at {host}" if user else f"client at {host}"


def bucket_name(routing_key: bytes) -> str:
    """Return the name of a key's bucket."""
    return routing_key.partition(b"\0")[0].decode(errors="replace")


def key_command(name: str, routing_key: bytes) -> str:
    """Format the command ``name`` for a key. A key that cannot be typed is replaced by KEY."""
    bucket, _, key = routing_key.decode(errors="surrogateescape").partition("\0")
    key = key if key.isprintable() and "`" not in key else "KEY"
    return command(name, key, bucket=bucket)
