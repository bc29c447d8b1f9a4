"""The stored change log, compared with a plain list across commits, failures and restarts."""

from __future__ import annotations

import itertools
import random

import pytest

from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.changes import RecordChange
from dynamo_py.testing.small_bounds import small_bounds

PARTITIONS = range(4)


class LoggingStore(MemoryEngine):
    """A store that commits every submission immediately, with the log's rows."""

    def restart(self, first_time=1):
        self.log = ChangeLog(self, hybrid_now=itertools.count(first_time).__next__, wall_ms=int)
        return self.log

    def submit(self, changes=(), on_commit=lambda error: None, *, durable=False):
        self.apply([*changes, *self.log.entries.rows_for_batch(self.sequence + 1)])
        on_commit(None)

    def write(self, addresses):
        self.log.add([RecordChange(*address, None, b"record", None) for address in addresses])


def started(partitions=PARTITIONS, first_time=1):
    store = LoggingStore()
    log = store.restart(first_time)
    for partition in partitions:
        log.start(partition)
    store.submit()
    return store


def keys_since(log, partition, since):
    keys, now = [], log.clock.now()
    while since < now:
        page = log.entries.read(partition, since, now, 3)
        keys, since = keys + [key for _, key in page.entries], page.until
    return keys


@pytest.mark.parametrize("seed", range(10))
def test_the_log_returns_exactly_the_committed_changes_after_any_promised_time(seed):
    rng = random.Random(seed)
    with small_bounds():
        store, model, cursors = started(), [], [(0, 0)]
        for _ in range(200):
            addresses = [
                (rng.choice(PARTITIONS), rng.randbytes(3)) for _ in range(rng.randint(1, 5))
            ]
            store.write(addresses)
            event = rng.random()
            if event < 0.05:
                store.restart()  # A crash before the commit. The wall clock starts again too.
            elif event < 0.1:
                store.log.entries.rows_for_batch(store.sequence + 1)  # A commit that fails.
                store.log.reload()
            else:
                store.submit()
                model += addresses
            store.log._check()
            if rng.random() < 0.1:
                cursors.append((store.log.clock.now(), len(model)))
                store.log.promise(cursors[-1][0], lambda error: None)
        assert store.log.coverage.keys() == set(PARTITIONS)
        for (since, count), partition in itertools.product(cursors, PARTITIONS):
            expected = [key for its, key in model[count:] if its == partition]
            assert keys_since(store.log, partition, since) == expected


def test_a_batch_of_an_older_release_ends_all_coverage():
    store = started()
    store.apply([RowChange(Space.RECORDS, 0, b"b\0k", b"record")])
    assert not store.restart().coverage
    store.submit()
    assert not store.restart().coverage


@pytest.mark.slow
def test_an_entry_takes_at_most_its_key_and_ten_bytes_even_with_one_put_per_commit():
    rng, store = random.Random(1), started(range(256), first_time=2**57)

    def write(count):
        for _ in range(count):
            store.log.clock.observe(store.log.clock.now() + (rng.randint(1, 5) << 16))
            store.write([(rng.randrange(256), b"bucket\0" + rng.randbytes(8).hex().encode())])
            store.submit()
        return store.log.entries.size_bytes

    with_full_journal = write(8000)
    assert write(8000) - with_full_journal <= 8000 * (16 + 10)
