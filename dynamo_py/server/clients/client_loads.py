"""Attributes requests and siblings to the users and hosts that cause them. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest
from typing import NamedTuple

import msgspec

from dynamo_py.config import BUCKET_BYTES_MAX
from dynamo_py.runtime.observability.rankings import RankedKeys, drop_lower_half
from dynamo_py.wire.client.activity import ClientLoad, KeyClient
from dynamo_py.wire.keys import SEPARATOR, short_key

LOADS_MAX = 1024
"""Maximum number of combinations of a client and a bucket in one window."""
KEY_CLIENTS_MAX = 4096
"""Maximum number of combinations of a client and a key in one window."""
WRITERS_MAX = 1000
"""Maximum number of keys whose last writer of a sibling is remembered."""

Client = tuple[str, str]
"""A user's name and a host, as in `ClientLoad`."""


def client_at(user: str | None, remote: str) -> Client:
    """Return the client at the address ``remote``, which is empty for this process."""
    host, _, port = remote.rpartition(":")
    return user or "", host.strip("[]") if host and port.isdigit() else "local"


class LoadCounters(msgspec.Struct, gc=False):
    """The figures of a `ClientLoad`, in the same order, while they are being counted."""

    gets: int = 0
    puts: int = 0
    scans: int = 0
    rows: int = 0
    tombstones: int = 0
    busy_ms: float = 0.0
    queued_ms: float = 0.0
    background: int = 0
    commits: int = 0


class ClientLoads:
    """The requests of each client in one window. A full table drops its less busy half."""

    def __init__(self) -> None:
        self.by_bucket: dict[tuple[Client, bytes], LoadCounters] = {}
        self.by_key: dict[tuple[Client, bytes], int] = {}
        """The number of requests, by client and `short_key`."""

    def of(self, client: Client, prefix: bytes) -> LoadCounters:
        """Return the client's figures for the bucket of a routing key or of a scan's prefix."""
        bucket, separator, _ = prefix[: BUCKET_BYTES_MAX + 1].partition(SEPARATOR)
        # A prefix without a separator names no single bucket.
        entry = (client, bucket if separator else b"")
        load = self.by_bucket.get(entry)
        if load is None:
            if len(self.by_bucket) >= LOADS_MAX:
                drop_lower_half(self.by_bucket, lambda each: each.busy_ms)
            load = self.by_bucket[entry] = LoadCounters()
        return load

    def count_key(self, client: Client, key: bytes) -> None:
        """Count a get or a put of ``key``."""
        entry = client, short_key(key)
        count = self.by_key.get(entry, 0)
        if not count and len(self.by_key) >= KEY_CLIENTS_MAX:
            drop_lower_half(self.by_key, int)
        self.by_key[entry] = count + 1


def busiest_clients(windows: Iterable[ClientLoads], count: int) -> list[ClientLoad]:
    """Return the ``count`` loads that took the most time, and as many that used the most keys."""
    parts: defaultdict[tuple[Client, bytes], list[tuple[float, ...]]] = defaultdict(list)
    for window in windows:
        for entry, load in window.by_bucket.items():
            parts[entry].append(msgspec.structs.astuple(load))
    found = []
    for ((user, host), bucket), loads in parts.items():
        # Add up each counter over the windows.
        sums = (round(sum(column)) for column in zip(*loads, strict=True))
        found.append(ClientLoad(user, host, bucket.decode(errors="replace"), *sums))
    found.sort(key=lambda each: -each.busy_ms)
    most_keys = set(nlargest(count, found, key=lambda n: n.gets + n.puts + n.rows + n.commits))
    return found[:count] + [each for each in found[count:] if each in most_keys]


def main_clients(windows: Iterable[ClientLoads], keys: Sequence[bytes]) -> list[KeyClient]:
    """Return the client with the most requests for each of ``keys`` that has a known client."""
    counts = {short_key(key): Counter[Client]() for key in keys}
    for window in windows:
        for (client, key), count in window.by_key.items():
            if key in counts:
                counts[key][client] += count
    return [
        KeyClient(key, *client, count)
        for key in keys
        for client, count in counts[short_key(key)].most_common(1)
    ]


class _Writer(NamedTuple):
    client: Client
    siblings: int
    is_stored_here: bool
    """Whether this node has the siblings, and therefore learns when they are resolved."""


class SiblingWriters:
    """Remembers the last client whose write left a key with several siblings."""

    def __init__(self, conflicts: Mapping[bytes, int]) -> None:
        """``conflicts`` maps each key that has siblings on this node to its number of values."""
        self._conflicts = conflicts
        self._writers = RankedKeys[_Writer](WRITERS_MAX, lambda each: each.siblings)

    def record(self, key: bytes, client: Client, siblings: int) -> None:
        """Record that ``key`` had this number of ``siblings`` after a write by ``client``."""
        self._writers.put(key, _Writer(client, siblings, key in self._conflicts))

    def report(self, shown: Iterable[bytes], count: int) -> list[KeyClient]:
        """Return the writers of the keys ``shown``, and of ``count`` keys on other nodes."""
        writers = self._writers.values
        elsewhere = (key for key, each in writers.items() if not each.is_stored_here)
        keys = [*shown, *nlargest(count, elsewhere, key=lambda key: writers[key].siblings)]
        return [
            KeyClient(key, *writers[key].client, writers[key].siblings)
            for key in dict.fromkeys(keys)
            if key in writers
        ]
