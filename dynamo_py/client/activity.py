"""Aggregates the nodes' reports of client requests into cluster-wide stats for display. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Literal, NamedTuple

from dynamo_py.wire.client.activity import HeldLock, KeyClient, KeyFigure, NodeActivity, SlowRequest

ROWS_MAX = 20
"""Maximum number of keys or slow requests in a returned list."""

Kind = Literal["gets", "puts", "commits"]


class ClientRates(NamedTuple):
    """The load of one user from one host on one bucket, on all nodes. See `ClientLoad`."""

    user: str
    host: str
    bucket: str
    gets_per_second: float
    puts_per_second: float
    commits_per_second: float
    scans_per_second: float
    rows_per_second: float
    tombstones_per_second: float
    in_flight: float
    """The average number of unanswered requests."""


def per_second(nodes: Iterable[NodeActivity], kind: Kind) -> float | None:
    """Return the total rate of one kind of request, or None if no node has measured yet."""
    rates = [
        sum(count for _, count in getattr(node, kind)) * 1000 / node.window_ms
        for node in nodes
        if node.window_ms
    ]
    return sum(rates) if rates else None


def percentile(latencies: Iterable[tuple[int, int]], percent: int) -> int | None:
    """Return the latency that ``percent`` of the requests did not exceed, or None without requests.

    ``latencies`` is a histogram: each pair holds a latency in microseconds, and the number of
    requests that took about that long.
    """
    ordered = sorted(latencies)
    wanted, passed = sum(count for _, count in ordered) * percent / 100, 0
    for latency_us, count in ordered:
        passed += count
        if passed >= wanted:
            return latency_us
    return None


def latency_us(nodes: Iterable[NodeActivity], kind: Kind, percent: int) -> int | None:
    """Return a latency percentile, in microseconds, of one kind of request on these nodes."""
    return percentile([pair for node in nodes for pair in getattr(node, kind)], percent)


def past(nodes: Iterable[NodeActivity]) -> list[tuple[int, int]]:
    """Return the total gets and puts of these nodes for each past interval, oldest first."""
    backwards = zip_longest(*(reversed(node.past) for node in nodes), fillvalue=(0, 0))
    return [
        (sum(gets), sum(puts)) for gets, puts in (zip(*step, strict=True) for step in backwards)
    ][::-1]


def busiest(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the most requested keys, each with its requests per second summed over all nodes."""
    return _per_second(nodes, [node.hot for node in nodes])


def busiest_groups(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the most requested key groups of sorted buckets, each with its requests per second."""
    return _per_second(nodes, [node.hot_groups for node in nodes])


def conflicts_per_second(nodes: Iterable[NodeActivity]) -> float | None:
    """Return the total rate of commits that conflict, or None if no node has measured yet."""
    rates = [node.conflicts * 1000 / node.window_ms for node in nodes if node.window_ms]
    return sum(rates) if rates else None


def conflict_keys(nodes: Sequence[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the keys on which the most commits conflict, each with its conflicts per second."""
    return _per_second(nodes, [node.conflict_keys for node in nodes])


def held_keys(nodes: Iterable[NodeActivity]) -> list[tuple[bytes, float]]:
    """Return the keys that transactions have held for longest, each with that time in seconds."""
    return [(key, age_ms / 1000) for key, age_ms in highest(node.held_keys for node in nodes)]


def with_transactions(nodes: Iterable[NodeActivity]) -> list[NodeActivity]:
    """Return the nodes that have recent commits, or have finished an abandoned transaction."""
    return [node for node in nodes if node.commits or node.swept]


def _per_second(
    nodes: Sequence[NodeActivity], counted: Iterable[Sequence[KeyFigure]]
) -> list[tuple[bytes, float]]:
    window_s = max((node.window_ms for node in nodes), default=0) / 1000 or 1.0
    counts: dict[bytes, int] = {}
    for keys in counted:
        for key, count in keys:
            counts[key] = counts.get(key, 0) + count
    return [(key, count / window_s) for key, count in _highest(counts)]


def highest(lists: Iterable[Sequence[KeyFigure]]) -> list[tuple[bytes, int]]:
    """Merge the nodes' lists of keys, and return the keys that rank highest, for example by size.

    If several nodes report the same key, the highest number counts. A key that was not found has a
    size of 0, and is left out.
    """
    numbers: dict[bytes, int] = {}
    for keys in lists:
        for key, number in keys:
            numbers[key] = max(numbers.get(key, 0), number)
    return _highest(numbers)


def _highest(numbers: dict[bytes, int]) -> list[tuple[bytes, int]]:
    found = [item for item in numbers.items() if item[1]]
    return sorted(found, key=lambda item: -item[1])[:ROWS_MAX]


def busiest_clients(nodes: Iterable[NodeActivity]) -> list[ClientRates]:
    """Return the clients with the most requests in flight."""
    rates: dict[tuple[str, str, str], list[list[float]]] = {}
    for node in nodes:
        for each in node.clients if node.window_ms else ():
            requests = each.gets, each.puts, each.commits, each.scans
            sums = *requests, each.rows, each.tombstones, each.busy_ms / 1000
            of_node = [total * 1000 / node.window_ms for total in sums]
            rates.setdefault((each.user, each.host, each.bucket), []).append(of_node)
    found = [
        ClientRates(*client, *(round(sum(column), 2) for column in zip(*rows, strict=True)))
        for client, rows in rates.items()
    ]
    return sorted(found, key=lambda each: -each.in_flight)[:ROWS_MAX]


def client_by_key(lists: Iterable[Sequence[KeyClient]]) -> dict[bytes, KeyClient]:
    """Merge the nodes' lists, and return the client with the highest count for each key."""
    found = sorted((each for clients in lists for each in clients), key=lambda each: each.figure)
    return {each.key: each for each in found}


def held_locks(nodes: Iterable[NodeActivity]) -> list[HeldLock]:
    """Return each held lock once, ordered by the longest wait and then by age."""
    locks = [each for node in nodes for each in node.locks]
    found: dict[bytes, HeldLock] = {}
    for each in sorted(locks, key=lambda each: (-each.longest_wait_ms, -each.age_ms)):
        first = found.get(each.key, each)
        found[each.key] = first._replace(waiters=max(first.waiters, each.waiters))
    return list(found.values())[:ROWS_MAX]


def largest_buckets(nodes: Iterable[NodeActivity]) -> list[tuple[str, int, float]]:
    """Return the largest buckets, each with its bytes on all nodes and their growth per second."""
    found: dict[str, tuple[str, int, float]] = {}
    for each in (each for node in nodes for each in node.buckets):
        _, size_bytes, rate = found.get(each.bucket, ("", 0, 0.0))
        rate += each.growth_bytes * 1000 / max(1000, each.growth_ms)
        found[each.bucket] = each.bucket, size_bytes + each.bytes, rate
    return sorted(found.values(), key=lambda each: -each[1])[:ROWS_MAX]


def latest_slow(nodes: Iterable[NodeActivity]) -> list[tuple[str, SlowRequest]]:
    """Return the most recent slow requests, newest first, each with its coordinator's name."""
    found = [(node.node, each) for node in nodes for each in node.slow]
    return sorted(found, key=lambda item: item[1].age_ms)[:ROWS_MAX]


def took_us(slow: SlowRequest) -> int:
    """Return the total duration of a slow request, in microseconds."""
    return sum(took for _, took in slow.stages)
