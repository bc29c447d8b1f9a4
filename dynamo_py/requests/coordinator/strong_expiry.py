"""Lets consensus decide the expiry of the strong values in a page of a scan, a query or a feed.

A page is judged by the clock of the node that reads it, or by the time of its cut. If that time
alone decided, a page could omit a value that the key's coordinator still returns, because its clock
is behind. So each strong value that looks expired is read with a get. There are two results:

- The get finds no value. Its coordinator has then replaced the value with a tombstone
  (`dynamo_py.requests.strong.register`), so the value is gone for good, and no later page has to
  ask again.
- The get finds a value. The page then shows that value, if necessary as if it were about to expire.

The get may find a newer value than the page. The page's value may then have expired long ago, so
the page shows the newer value. A cut cannot do that, and omits the key instead, unless the
coordinator's clock is still before the expiry time. A page outside the home region omits the key
too, because a later page could be older than the result of the get.

The gets can take much longer than the page itself. If time runs short, the page ends early.

Outside the home region, a page is read from copies that may be stale anyway. If the home does not
answer, the page's time decides, so that feeds and backups continue in a region that is cut off.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from dynamo_py.causality import decode_outline, decode_record, encode_record
from dynamo_py.causality.codec import number_of
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.buckets import STRONG_KEYS
from dynamo_py.wire.client.values import Fetched, Get, Quorum

FIRST_GETS = 16
"""Number of gets in the first batch of a page. Each further batch doubles the total, and so takes
about as long as all earlier batches together."""


class GetAll(Protocol):
    """The signature of `dynamo_py.requests.coordinator.coordinator.Coordinator.get_all`."""

    async def __call__(
        self, gets: Sequence[Get], *, deadline: float
    ) -> list[Fetched | DynamoError]:
        """Return the result or the error of each get."""
        ...


class Expiries(NamedTuple):
    """The strong keys of a page that look expired, but must not be reported as expired."""

    now_ms: int
    alive: dict[bytes, bytes]
    """The record to show for each key that still has a value."""
    undecided: set[bytes]
    """The keys whose get has failed."""
    end: bytes | None = None
    """The key after which the page has to end, because there was no time for further gets."""

    def shown(self, key: bytes, record: bytes) -> bytes:
        """Return a key's record as the page has to show it."""
        return unexpired(self.alive[key], self.now_ms) if key in self.alive else record


async def decide_expiries(
    get_all: GetAll,
    view: ClusterView,
    rows: Iterable[tuple[bytes, bytes | None]],
    now_ms: int,
    *,
    is_cut: bool,
    deadline: float,
    monotonic: Callable[[], float],
) -> Expiries:
    """Get each strong key whose newest record in ``rows`` has an expired value at ``now_ms``.

    ``rows`` must be in the order of the page. The gets take at most half of the remaining time.
    """
    newest: dict[bytes, bytes] = {}
    for key, record in rows:
        if record and key.startswith(STRONG_KEYS):
            newest[key] = max(newest.get(key, record), record, key=number_of)
    keys = [key for key, record in newest.items() if has_expired(record, now_ms)]
    expiries = Expiries(now_ms, alive={}, undecided=set())
    is_home = view.regions.deciding == view.region
    began_s = monotonic()
    halfway_s = (began_s + deadline) / 2
    done = 0
    while done < len(keys):
        # The next batch would double the time taken so far, so start it only within the first
        # quarter of the time for the gets.
        if done and monotonic() - began_s >= (halfway_s - began_s) / 4:
            return expiries._replace(end=keys[done - 1])
        stop = 2 * done if done else FIRST_GETS
        # A strong get names no quorum, and the 0 says that no client's ring was used.
        gets = [Get(key, Quorum(), 0) for key in keys[done:stop]]
        done += len(gets)
        outcomes = await get_all(gets, deadline=halfway_s)
        # The home does not answer, so the page's own time decides.
        if not is_home and all(isinstance(found, DynamoError) for found in outcomes):
            break
        for get, found in zip(gets, outcomes, strict=True):
            key = get.key
            if isinstance(found, DynamoError):
                if is_home:
                    expiries.undecided.add(key)
                continue
            # The coordinator's clock is behind, so a later write may have seen the cut's value.
            if is_cut and is_home and not has_expired(newest[key], found.now_ms):
                expiries.alive[key] = newest[key]
                continue
            if not found.record:
                continue
            values = decode_outline(found.record).values(found.now_ms)
            if not values:
                continue
            # The key has a value after all. Only a current page in the home region may show a newer
            # value than its own.
            if is_home and not is_cut:
                expiries.alive[key] = found.record
            elif values[0].dot in (each.dot for each in decode_outline(newest[key]).siblings):
                expiries.alive[key] = newest[key]  # The page's own value is still alive.
    return expiries


def has_expired(record: bytes, now_ms: int) -> bool:
    """Return whether an encoded record holds a value whose expiry time has passed."""
    return decode_outline(record).has_expired_value(now_ms)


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
