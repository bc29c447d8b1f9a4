"""Fills the tables of a stopped node with small records, many times faster than puts would.

Start the node once, so that it founds or joins its cluster, and stop it. Then call `fill`. The key
with a given number is `key_of(number)`, and its value is `value_of(number)`. Nodes that are filled
with the same arguments have identical records. The change log and the indexes get no entries.
The node must have no records yet, because its saved Merkle trees would become wrong.
"""

from __future__ import annotations

import random
import threading
from array import array
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from dynamo_py.causality.codec import encode_record
from dynamo_py.causality.hlc import timestamp_at
from dynamo_py.causality.siblings import Record, Sibling
from dynamo_py.causality.version_vector import Dot, VersionVector
from dynamo_py.storage.directory import read_identity
from dynamo_py.storage.engine import STORE_NAMES, RowChange, Space
from dynamo_py.storage.engines.opening import open_tables
from dynamo_py.storage.engines.sqlite import CHANGES_PER_STATEMENT_MAX
from ring.hashing import partitions_of

BUCKET = "bench"
VALUE_BYTES = 100
HASHED_KEYS = 250_000
"""Number of keys that are assigned to their partitions in memory at a time."""

_KEY = "k%09d"
_OFFSETS = 1_000_003
_STRIDE = 7919
"""A prime, so that the values of neighbouring keys come from distant parts of `_NOISE`."""
_NOISE = random.Random(0).randbytes(_OFFSETS + VALUE_BYTES)
"""The source of the values, which must not be compressible."""


def key_of(number: int) -> str:
    """Return the key with this number."""
    return _KEY % number


def value_of(number: int) -> bytes:
    """Return the value that `fill` gives a key. The load generator checks its start."""
    start = number * _STRIDE % _OFFSETS
    return (key_of(number).encode() + _NOISE[start : start + VALUE_BYTES])[:VALUE_BYTES]


def fill(
    directory: Path,
    keys: int,
    *,
    bucket: str = BUCKET,
    group: str = "",
    partitions: int = 256,
    only: Iterable[int] | None = None,
) -> None:
    """Store the keys numbered from 0 to ``keys - 1``, or ``only`` those in certain partitions.

    In a sorted bucket, ``group`` is the prefix of all keys, including its slash.
    """
    # A routing key is the bucket, a NUL byte and the key. `pattern % n` gives it for number n.
    pattern = f"{bucket}\0{group}{_KEY}".encode()
    before, after = _record_around_value()
    space = Space.RECORDS
    identity = read_identity(directory)
    # The node's first start has recorded its storage engine in the identity file.
    assert identity is not None, "the node has been started once"
    tables, _ = open_tables(directory / STORE_NAMES[identity.engine], threading.Lock())
    with closing(tables), TemporaryDirectory(dir=directory.parent) as lists:
        # Write the rows in the order of the tables, without holding all keys in memory.
        _list_by_partition(Path(lists), pattern, keys, partitions)
        for partition in range(partitions) if only is None else sorted(only):
            for numbers in _listed(Path(lists, str(partition))):
                tables.apply(
                    [
                        RowChange(space, partition, pattern % n, before + value_of(n) + after)
                        for n in numbers
                    ]
                )
            tables.checkpoint()
        tables.sync()


def _record_around_value() -> tuple[bytes, bytes]:
    """Return the bytes before and after the value in an encoded record.

    They are the same for all records, so joining them to a value saves encoding each record.
    """
    # The writer, the time and the write id are arbitrary, fixed values.
    dot = Dot(2**62 + 1, 1, 1)
    sibling = Sibling(dot, value_of(0), timestamp_at(1_750_000_000_000), b"filled directly.")
    before, after = encode_record(Record(VersionVector((dot,)), (sibling,))).split(value_of(0))
    return before, after


def _list_by_partition(lists: Path, pattern: bytes, keys: int, partitions: int) -> None:
    """Write the numbers of each partition's keys, in ascending order, to a file in ``lists``.

    ``pattern % number`` is a key's routing key. Each file is named after its partition.
    """
    # Run at least once, so that each partition gets a file even if there are no keys.
    for first in range(0, max(1, keys), HASHED_KEYS):
        numbers = range(first, min(keys, first + HASHED_KEYS))
        found = [array("I") for _ in range(partitions)]
        hashed = partitions_of([pattern % number for number in numbers], partitions)
        for number, partition in zip(numbers, hashed, strict=True):
            found[partition].append(number)
        for partition, its_numbers in enumerate(found):
            with (lists / str(partition)).open("ab") as file:
                its_numbers.tofile(file)


def _listed(path: Path) -> Iterator[array[int]]:
    """Read a file of `_list_by_partition`, in batches that fit into one SQL statement."""
    with path.open("rb") as file:
        while content := file.read(array("I").itemsize * CHANGES_PER_STATEMENT_MAX):
            yield array("I", content)
