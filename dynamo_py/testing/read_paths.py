"""Checks that all ways of reading a quiet cluster agree on which keys exist.

A get of every stored key is the reference. It is compared with the pages that a backup reads, for
all buckets. Scans, counts, index queries and a new change feed take requests for each bucket, so
they are compared only for two randomly chosen buckets, of which one has an index. Finally, an empty
change of a counter or set with several versions must leave the value that the get returned.
"""

from __future__ import annotations

import json
import random
from collections import defaultdict
from collections.abc import Collection, Mapping

from dynamo_py.causality import EMPTY, Record, decode_record
from dynamo_py.client.bucket import Bucket, Store
from dynamo_py.client.results import Fetched
from dynamo_py.client.scans.arcs import Advance, advance_of
from dynamo_py.client.scans.partition_walk import PartitionWalk, WalkedRange
from dynamo_py.client.scans.whole_buckets import RecordPages
from dynamo_py.config import LAST_WRITE_WINS
from dynamo_py.errors import DynamoError
from dynamo_py.testing.final_state import replicas_of
from dynamo_py.testing.simulation import Simulation
from dynamo_py.wire.keys import split_routing_key, text_or_bytes

TIMEOUT_S = 20.0
CLOCK_ERROR_MS = 1000
"""Keys that expire during the check, or within this time before or after it, are not compared."""
CHANGED_KEYS_MAX = 16
"""Maximum number of counters and sets to change."""

Key = str | bytes


class ReadPaths:
    """One comparison of the ways of reading, through ``store``. No other client may write."""

    def __init__(self, sim: Simulation, store: Store, generator: random.Random) -> None:
        self._store = store
        self._random = generator
        self._wall_ms = next(iter(sim.nodes.values())).environment.clock.wall_ms
        self._began_ms = self._wall_ms()
        self._records = _merged_records(sim)
        self._violations: list[str] = []

    async def violations(self) -> list[str]:
        """Read the cluster in every way, and return the disagreements."""
        try:
            await self._check()
        except DynamoError as error:
            self._violations.append(f"no comparison of all reads in the end: {error.message}")
        return self._violations

    async def _check(self) -> None:
        """Make the comparisons in the module's docstring, and record the disagreements."""
        buckets = sorted(self._records)
        gets = {
            name: await self._get_all(self._store.bucket(name, codec="raw")) for name in buckets
        }
        saved = await self._backed_up()
        for name in buckets:
            self._compare(name, "a backup", saved[name], _existing(gets[name]))
        indexed = [name for name in buckets if self._index_of(name)]
        # Choose any bucket, and a bucket with an index if there is one.
        chosen = {self._random.choice(among) for among in (buckets, indexed) if among}
        for name in sorted(chosen):
            await self._check_bucket(name, gets[name])
        # The counters and sets that are stored as several concurrent versions, which a get merges.
        crdts_with_siblings = [
            (name, key)
            for name in buckets
            for key, record in self._records[name].items()
            if len(record.siblings) > 1 and _data_type_in(gets[name][key]) in ("counter", "set")
        ]
        for name, key in self._random.sample(
            crdts_with_siblings, min(len(crdts_with_siblings), CHANGED_KEYS_MAX)
        ):
            await self._check_empty_change(name, gets[name][key])

    async def _check_bucket(self, name: str, got: Mapping[Key, Fetched]) -> None:
        """Compare a bucket's find, scan, feed and count with ``got``, the results of its gets.

        If the bucket has siblings, a client with last-write-wins may see other keys, so it is a
        second reader with its own gets. Finds are checked for both readers, and the rest for a
        random one.
        """
        readers = [(self._store.bucket(name, codec="raw"), got)]
        if any(len(record.siblings) > 1 for record in self._records[name].values()):
            resolving = self._store.bucket(name, codec="raw", resolver=LAST_WRITE_WINS)
            readers.append((resolving, await self._get_all(resolving)))
        if field := self._index_of(name):
            for bucket, results in readers:
                await self._check_find(bucket, field, results)
        bucket, results = self._random.choice(readers)
        existing = _existing(results)
        self._compare(name, "a scan", [k async for k in bucket.scan(timeout=TIMEOUT_S)], existing)
        # A feed also reports deleted keys. Their changes are false, and are filtered out.
        changes = bucket.changes(follow=False, timeout=TIMEOUT_S)
        self._compare(name, "a new feed", [each.key async for each in changes if each], existing)
        count = await bucket.count(timeout=TIMEOUT_S)
        # Each key that expires during the check may or may not be counted.
        if abs(count - len(existing)) > len(self._expiring(name)):
            self._violations.append(f"{name}: a count is {count}, but gets find {len(existing)}")

    async def _check_find(self, bucket: Bucket, field: str, got: Mapping[Key, Fetched]) -> None:
        """Query the index on ``field`` for a stored term, and compare the keys with ``got``."""
        terms = {key: _terms_of(found, field) for key, found in got.items()}
        if known := sorted(set().union(*terms.values())):
            term = self._random.choice(known)
            listed = [each.key async for each in bucket.find(field, term, timeout=TIMEOUT_S)]
            matching = {key for key, held in terms.items() if term in held}
            self._compare(bucket.name, f"a find of {term}", listed, matching)

    async def _check_empty_change(self, name: str, before: Fetched) -> None:
        """Add 0 to a counter, or no members to a set, and check that its value stays the same."""
        bucket, key = self._store.bucket(name, codec="raw"), before.key
        if _data_type_in(before) == "counter":
            await bucket.counter(key).add(0, timeout=TIMEOUT_S)
        else:
            await bucket.set_of(key).add(timeout=TIMEOUT_S)
        after = await bucket.get(key, timeout=TIMEOUT_S)
        if after.values != before.values and key not in self._expiring(name):
            self._violations.append(f"{name}: an empty change of {key!r} has changed its value")

    async def _get_all(self, bucket: Bucket) -> dict[Key, Fetched]:
        results = await bucket.get_many(self._records[bucket.name], timeout=TIMEOUT_S)
        got = {}
        for key, result in results.items():
            if isinstance(result, DynamoError):
                raise result
            got[key] = result
        return got

    async def _backed_up(self) -> defaultdict[str, list[Key]]:
        """Return the keys in the pages that a full backup reads, by bucket."""
        requests = self._store.low_level.requests
        saved = defaultdict[str, list[Key]](list)
        pages = RecordPages(requests, wait_s=TIMEOUT_S, is_background=False)

        async def read(part: WalkedRange, start: bytes) -> Advance:
            """Read one page, which may also cover ``part.further`` following partitions."""
            page = await pages.read(part.partition, part.prefix, start, part.further)
            for name, key in map(_name_and_key, page.keys):
                saved[name].append(key)
            return advance_of(page)

        all_buckets = b""  # Every key starts with the empty prefix.
        await PartitionWalk(requests, prefixes=[all_buckets]).run(read)
        return saved

    def _compare(self, name: str, path: str, listed: Collection[Key], wanted: set[Key]) -> None:
        """Record a violation for each key that is only in ``listed`` or only in ``wanted``."""
        for key in sorted((wanted ^ set(listed)) - self._expiring(name), key=str):
            wrong = "omits" if key in wanted else "lists"
            self._violations.append(f"{name}: {path} {wrong} {key!r}, and a get disagrees")

    def _expiring(self, name: str) -> set[Key]:
        """Return the keys of which a value may have expired between two reads of this check."""
        low_ms, high_ms = self._began_ms - CLOCK_ERROR_MS, self._wall_ms() + CLOCK_ERROR_MS
        return {
            key
            for key, record in self._records[name].items()
            if any(low_ms <= each.expires_ms <= high_ms for each in record.siblings)
        }

    def _index_of(self, name: str) -> str:
        """Return the first indexed field of a bucket, or "" if it has no index."""
        return self._store.low_level.requests.properties_of(name).indexed.partition(",")[0]


def _merged_records(sim: Simulation) -> defaultdict[str, dict[Key, Record]]:
    """Return the merge of all replicas of each key, by bucket. Equal replicas are decoded once."""
    distinct_rows: dict[tuple[bytes, bytes], None] = {}
    for replicas in replicas_of(sim):
        for rows in replicas.held.values():
            distinct_rows |= dict.fromkeys(rows.items())
    records: defaultdict[str, dict[Key, Record]] = defaultdict(dict)
    for routed, encoded in distinct_rows:
        name, key = _name_and_key(routed)
        merged = records[name].get(key, EMPTY)
        records[name][key] = merged.merge(decode_record(encoded))
    return records


def _name_and_key(routed: bytes) -> tuple[str, Key]:
    name, key = split_routing_key(routed)
    return name, text_or_bytes(key)


def _existing(got: Mapping[Key, Fetched]) -> set[Key]:
    return {key for key, found in got.items() if found.exists}


def _data_type_in(found: Fetched) -> str:
    return found.siblings[0].type if len(found.siblings) == 1 else ""


def _terms_of(found: Fetched, field: str) -> set[int]:
    """Return the numbers in the indexed ``field`` of the plain values that a get returned."""
    return {json.loads(value)[field] for value in found.values if isinstance(value, bytes)}
