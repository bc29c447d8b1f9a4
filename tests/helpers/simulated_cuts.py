"""Takes and reads backups' cuts in a simulation."""

from __future__ import annotations

from dynamo_py.backup.cuts import held_cut
from dynamo_py.causality import decode_record
from dynamo_py.client.scans.whole_buckets import RecordPages
from dynamo_py.wire.client.changes import FeedPosition, ReadChanges


def cut_of(sim, prefix=b"", wait_s=10):
    return held_cut(sim.store.low_level.requests, [prefix], wait_s=wait_s)


def ask(sim, message):
    return sim.store.low_level.requests.ask(message, timeout_s=5)


def decoded(keys, records, now_ms):
    for key, record in zip(keys, records, strict=True):
        values = decode_record(record).values(now_ms) if record else ()
        yield key.partition(b"\0")[2].decode(), max((int(v.value) for v in values), default=None)


async def scan(sim, cut, prefix=b""):
    """Return the values of all keys, and whether they are from the cut."""
    requests, found = sim.store.low_level.requests, {}
    pages = RecordPages(requests, wait_s=30, cut=cut, is_background=False)
    for partition in range(requests.partitions):
        start = b""
        while start is not None:
            page = await pages.read(partition, prefix, start)
            found.update(decoded(page.keys, page.records, page.now_ms))
            start = page.next_start
    return found, pages.is_cut


async def sweep(sim, cut, position=None):
    """Like `scan`, but for the changes since a position. Also return the next position."""
    found, is_cut, position = {}, True, position or FeedPosition()
    while True:
        page = await ask(sim, ReadChanges(b"", position, limit=7, for_backup=True, cut=cut))
        assert not page.expired
        found.update(decoded([each.key for each in page.offsets], page.records, page.now_ms))
        is_cut, position = is_cut and page.is_cut, page.next
        if not position.until:
            return found, is_cut, position
