"""The connections with which threads read the SQLite file ahead of the event loop.

The sqlite3 module releases the global interpreter lock for each row and column of a result, and
each time the thread has to win it back from the event loop. So these queries return a single value.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import chain
from pathlib import Path

from dynamo_py.errors import StorageError
from dynamo_py.runtime.process_limits import has_spare_descriptors, lowest_free_descriptor
from dynamo_py.storage.engine import SCAN_BYTES_MAX, KeyAddress, KeyRange, Space
from dynamo_py.storage.engines.sqlite_blobs import open_large_value
from dynamo_py.storage.engines.sqlite_file import LARGE_TABLE, TABLES, open_reader, translated

CACHE_KIB = 128
"""Page cache size of each connection, which is enough for the top of the B-tree."""
VALUE_BYTES_MAX = 16 * 1024
"""Maximum size of a value that a query reads. Larger values are read in chunks, and discarded."""
CHUNK_BYTES = 256 * 1024
READ_WAIT_S = 1.0
"""Maximum time for which a checkpoint waits for a read."""


@cache
def _records_query(count: int) -> str:
    """Return a query for "index checksum hex" of each record, or for the id of a larger value.

    The result is one comma-separated text. The index is the record's position among the ``count``
    pairs of partition and key, and the value is in hexadecimal.
    """
    pairs = ",".join(f"({index},?,?)" for index in range(count))
    head = "column1 || ' ' || CAST(checksum AS INTEGER) || ' ' ||"
    return f"""
        SELECT group_concat(CASE
            WHEN typeof(value) = 'integer' THEN (
                SELECT CASE WHEN length(large.value) > {VALUE_BYTES_MAX} THEN id
                    ELSE {head} hex(large.value) END
                FROM {LARGE_TABLE} AS large WHERE id = stored.value
            )
            WHEN length(value) <= {VALUE_BYTES_MAX} THEN {head} hex(value)
        END)
        FROM (VALUES {pairs})
        CROSS JOIN {TABLES[Space.RECORDS]} AS stored ON partition = column2 AND key = column3
    """


@cache
def _page_query(space: Space, is_reversed: bool) -> str:
    """Return a query that visits the rows of a page, and lists the ids of its larger values.

    The query's purpose is to load pages from disk. It reads the other separately stored values
    itself, with a ``substr`` whose result it discards.
    """
    return f"""
        SELECT group_concat((
            SELECT CASE WHEN length(value) > {VALUE_BYTES_MAX} THEN id
                WHEN substr(value, -1) IS NULL THEN NULL END
            FROM {LARGE_TABLE} WHERE id = large_id
        )) FROM (
            SELECT CASE typeof(value) WHEN 'integer' THEN value END AS large_id FROM {TABLES[space]}
            WHERE partition = ? AND key >= ? AND key < ?
            ORDER BY key {"DESC" if is_reversed else "ASC"} LIMIT ?
        )
    """


class ReaderPool:
    """One read-only connection for each concurrent read. None keeps a snapshot between reads."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[sqlite3.Connection] = []
        self._opening = threading.Lock()
        self._running: set[threading.Lock] = set()
        """For each read in progress, a lock that is held until it ends."""

    def records(self, addresses: Sequence[KeyAddress]) -> list[tuple[KeyAddress, bytes, int]]:
        """Read records, and return the small ones, each with its stored checksum."""
        found = []
        with self._connection() as connection:
            parameters = list(chain.from_iterable(addresses))
            for row in _listed(connection, _records_query(len(addresses)), parameters):
                # See `_records_query`: a row has three words, or only the id of a large value.
                match row.split(b" "):
                    case index, checksum, digits:
                        value = bytes.fromhex(digits.decode())
                        found.append((addresses[int(index)], value, int(checksum)))
                    case large_id:
                        _read_large(connection, large_id)
        return found

    def warm(self, space: Space, partition: int, keys: KeyRange, limit: int) -> None:
        """See `Engine.warm`."""
        # A scan may also look at the rows that follow its page.
        asked = partition, keys.low, keys.high, limit + 2
        query = _page_query(space, keys.is_reversed)
        with self._connection() as connection:
            _read_large(connection, _listed(connection, query, asked))

    def wait_for_reads(self) -> None:
        """Wait for the reads that have already started. New reads are not delayed."""
        for running in self._running.copy():
            if not running.acquire(timeout=READ_WAIT_S):
                return
            running.release()

    def close(self) -> None:
        """Close the connections. No read may be running."""
        while self._idle:
            self._idle.pop().close()

    @contextmanager
    def _connection(self) -> Iterator[sqlite3.Connection]:
        """Lend an idle or new connection for one read, which `wait_for_reads` can wait for."""
        try:
            connection = self._idle.pop()
        except IndexError:
            with self._opening:
                if not has_spare_descriptors(lowest_free_descriptor()):
                    raise StorageError("too few file descriptors are free to prefetch") from None
                connection = open_reader(self._path)
            connection.execute(f"PRAGMA cache_size = {-CACHE_KIB}")
        # This lock only signals the end of the read: `wait_for_reads` waits to acquire it.
        running = threading.Lock()
        with running:
            self._running.add(running)
            try:
                yield connection
            except sqlite3.Error as error:
                raise translated(error, self._path) from error
            finally:
                self._running.remove(running)
                self._idle.append(connection)


def _listed(connection: sqlite3.Connection, query: str, asked: Sequence[object]) -> list[bytes]:
    ((text,),) = connection.execute(query, asked)
    return text.split(b",") if text else []


def _read_large(connection: sqlite3.Connection, ids: Iterable[bytes]) -> None:
    """Read and discard large values, until they would fill the page of a scan."""
    size_bytes = 0
    for value_id in ids:
        with open_large_value(connection, int(value_id), readonly=True) as blob:
            while chunk := blob.read(CHUNK_BYTES):
                size_bytes += len(chunk)
        if size_bytes >= SCAN_BYTES_MAX:
            return
