"""Lets consensus decide the expiry of the strong values in a page of a scan, a query or a feed.

A page is judged by the clock of the node that reads it, or by the time of its cut. If that time
alone decided, a page could omit a value that the key's coordinator still returns, because its clock
is behind. So each strong value that looks expired is read with a get. There are two results:

- The get finds no value. Its coordinator has then replaced the value with a tombstone
  (`dynamo_py.strong.register`), so the value is gone for good, and no later page has to ask again.
- The get finds a value. The page then shows its record as if it were about to expire.

Outside the home region, a page is read from copies that may be stale anyway. If the home does not
answer, the page's time decides, so that feeds and backups continue in a region that is cut off.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from dynamo_py.causality import decode_outline, decode_record, encode_record
from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Fetched, Get, Quorum


class GetAll(Protocol):
    """The signature of `dynamo_py.coordinator.coordinator.Coordinator.get_all`."""

    async def __call__(
        self, gets: Sequence[Get], *, deadline: float
    ) -> list[Fetched | DynamoError]:
        """Return the result or the error of each get."""
        ...


class Expiries(NamedTuple):
    """The strong keys of a page that look expired, but must not be reported as expired."""

    now_ms: int
    alive: set[bytes]
    """The keys that still have a value."""
    undecided: set[bytes]
    """The keys whose get has failed."""

    def shown(self, key: bytes, record: bytes) -> bytes:
        """Return a key's record as the page has to show it."""
        return unexpired(record, self.now_ms) if key in self.alive else record


async def decide_expiries(
    get_all: GetAll,
    view: ClusterView,
    rows: Iterable[tuple[bytes, bytes | None]],
    now_ms: int,
    deadline: float,
) -> Expiries:
    """Get each strong key whose newest record in ``rows`` has an expired value at ``now_ms``."""
    strong = {(key, record) for key, record in rows if record and key.startswith(STRONG_KEYS)}
    numbered = sorted((key, number_of(record), record) for key, record in strong)
    newest = {key: record for key, _, record in numbered}
    keys = [key for key, record in newest.items() if has_expired(record, now_ms)]
    expiries = Expiries(now_ms, set(), set())
    if keys:
        outcomes = await get_all([Get(key, Quorum(), 0) for key in keys], deadline=deadline)
        for key, found in zip(keys, outcomes, strict=True):
            if isinstance(found, DynamoError):
                if view.regions.deciding == view.region:
                    expiries.undecided.add(key)
            elif found.record and decode_outline(found.record).values(found.now_ms):
                expiries.alive.add(key)
    return expiries


def has_expired(record: bytes, now_ms: int) -> bool:
    """Return whether an encoded record holds a value whose expiry time has passed."""
    siblings = decode_outline(record).siblings
    return any(each.value is not None and not each.is_value_at(now_ms) for each in siblings)


def unexpired(record: bytes, now_ms: int) -> bytes:
    """Return an encoded record whose expired values now expire just after ``now_ms``."""
    if not has_expired(record, now_ms):
        return record
    decoded = decode_record(record)
    siblings = tuple(
        replace(each, expires_ms=now_ms + 1) if 0 < each.expires_ms <= now_ms else each
        for each in decoded.siblings
    )
    return encode_record(replace(decoded, siblings=siblings))
