"""Stored data that causes trouble: many siblings, huge groups, growing buckets and stuck locks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from dynamo_py.config import SIBLINGS_MAX, SIBLINGS_WARNING
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, critical_if, warning_if
from dynamo_py.server.diagnosis.markup import code, command
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import (
    NAMED_MAX,
    bucket_name,
    client,
    counted,
    key_command,
    size,
    span,
)
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.wire.client.activity import HeldLock, KeyFigure
from dynamo_py.wire.locks import LOCK_PREFIX

NOTED_GROUP_KEYS = 10_000
NOTED_GROUP_PARTITIONS = 4
"""A group of `NOTED_GROUP_KEYS` is noted if it has as many keys as this many average partitions."""
LARGE_GROUP_KEYS = 1_000_000
"""A group with this many keys counts as large. It is the largest size at which moving a group to
another node has been measured (`bench.joins`)."""
GROUP_ADVICE = "over several groups, such as NAME-0 to NAME-9"
GROWTH_BYTES_MIN = 1024 * 1024
DOUBLING_S_MAX = 86_400
"""A bucket that has gained `GROWTH_BYTES_MIN` is noted if it would double within this time."""
NOTED_LOCK_MS = 5000
STUCK_LOCK_MS = 60_000
"""A lock is stuck if one client has held it for this long, and another client is waiting."""
NOTED_HOLD_MS, STUCK_HOLD_MS = 2000, 10_000
"""Ages of a transaction's hold. Even a frozen node's transactions end before the second one."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about locks, and about at most `NAMED_MAX` keys, groups and buckets."""
    yield from _siblings(found)
    yield from _large_groups(found)
    if not found.transfers.left:  # A node cannot tell new data from data that it receives.
        yield from _growing_buckets(found)
    yield from _stuck_locks(found)
    yield from _held_keys(found)


def _highest(lists: Iterable[list[KeyFigure]]) -> list[tuple[bytes, int]]:
    """Merge the replicas' figures, and return the keys with the highest ones."""
    highest: Counter[bytes] = Counter()
    for figures in lists:
        highest |= Counter(dict(figures))  # The union of counters keeps each key's maximum.
    return highest.most_common(NAMED_MAX)


def _siblings(found: Situation) -> Iterator[Finding]:
    """Yield the keys with many siblings, each with the client that has caused them, if known."""
    for key, count in _highest(each.siblings for each in found.activity):
        if count < SIBLINGS_WARNING:  # The remaining keys have even fewer.
            return
        writers = [w for each in found.activity for w in each.sibling_writers if w.key == key]
        # A writer's figure is the number of siblings that its write has left.
        last = max(writers, key=lambda each: each.figure, default=None)
        writer = client(last.user, last.host) if last else "its writers"
        yield Finding(
            Code.SIBLINGS,
            critical_if(count >= SIBLINGS_MAX),
            f"key {shown_key(key)}" + (f", written by {writer}" if last else ""),
            f"it has {count} siblings, and puts are rejected beyond {SIBLINGS_MAX}",
            f"make {writer} use {code('update')}, which merges the siblings that"
            f" {key_command('get', key)} shows",
            bucket=bucket_name(key),
        )


def _large_groups(found: Situation) -> Iterator[Finding]:
    """Yield the groups of sorted buckets that are much larger than an average partition."""
    # A node that has sent no stats has a negative count.
    stored = sum(max(0, node.keys) for node in found.local)
    average = stored / (found.copies * found.status.partitions)
    noted_keys = min(LARGE_GROUP_KEYS, max(NOTED_GROUP_KEYS, NOTED_GROUP_PARTITIONS * average))
    for group, keys in _highest(each.large_groups for each in found.activity):
        if keys >= noted_keys:
            yield Finding(
                Code.LARGE_GROUP,
                warning_if(keys >= LARGE_GROUP_KEYS),
                f"group {shown_key(group)}",
                f"its {keys:,} keys share one partition, and the average one has {average:,.0f}",
                f"spread the keys of {shown_key(group)} {GROUP_ADVICE}",
            )


def _growing_buckets(found: Situation) -> Iterator[Finding]:
    """Yield the buckets that would double within `DOUBLING_S_MAX` at their recent growth."""
    sizes: Counter[str] = Counter()
    gains: Counter[str] = Counter()
    gains_per_hour: Counter[str] = Counter()
    for each in (bucket for node in found.activity for bucket in node.buckets):
        sizes[each.bucket] += each.bytes
        gains[each.bucket] += each.growth_bytes
        # A node that has just started has measured for almost no time, so assume at least a second.
        gains_per_hour[each.bucket] += each.growth_bytes * 3_600_000 // max(1000, each.growth_ms)
    for bucket, rate in gains_per_hour.most_common(NAMED_MAX):
        # `rate` is in bytes per hour, and an hour has 3,600 seconds.
        doubles_soon = rate * DOUBLING_S_MAX >= sizes[bucket] * 3600
        if gains[bucket] >= GROWTH_BYTES_MIN and doubles_soon:
            yield Finding(
                Code.GROWING_BUCKET,
                Severity.NOTE,
                f"bucket {bucket}",
                f"its replicas have recently gained {size(gains[bucket])}, and now take about"
                f" {size(sizes[bucket])}",
                f"watch with {command('top')} whether the size of {bucket} keeps rising",
            )


def _stuck_locks(found: Situation) -> Iterator[Finding]:
    """Yield the locks that one client has held for long while other clients are waiting."""
    locks = [lock for each in found.activity for lock in each.locks if lock.waiters]
    oldest: dict[bytes, HeldLock] = {}  # Several nodes can report the same lock.
    for lock in sorted(locks, key=lambda each: -each.age_ms):
        oldest.setdefault(lock.key, lock)
    for place, lock in enumerate(oldest.values()):
        # Only the first few locks can get a note, but every stuck lock gets a warning. The oldest
        # locks are often held on purpose, by leaders, and must not hide a stuck one.
        if lock.age_ms >= (NOTED_LOCK_MS if place < NAMED_MAX else STUCK_LOCK_MS):
            name = shown_key(lock.key.removeprefix(LOCK_PREFIX))
            yield Finding(
                Code.STUCK_LOCK,
                warning_if(lock.age_ms >= STUCK_LOCK_MS),
                f"lock {name}",
                f"{lock.holder} has held it for {span(lock.age_ms / 1000)}, with"
                f" {counted(lock.waiters, 'client')} waiting for up to"
                f" {span(lock.longest_wait_ms / 1000)}",
                f"check whether the holder of lock {name} hangs ({lock.holder})",
            )


def _held_keys(found: Situation) -> Iterator[Finding]:
    """Yield the keys that an unfinished transaction has been blocking for long."""
    for key, age_ms in _highest(each.held_keys for each in found.activity):
        if age_ms >= NOTED_HOLD_MS:
            yield Finding(
                Code.HELD_KEY,
                warning_if(age_ms >= STUCK_HOLD_MS),
                f"key {shown_key(key)}",
                f"a transaction has held it for {span(age_ms / 1000)}, so its gets and puts wait",
                f"run {command('cluster status')} to find the node that blocks {shown_key(key)}",
                bucket=bucket_name(key),
            )
