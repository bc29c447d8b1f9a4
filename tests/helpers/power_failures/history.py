"""Writes values, and knows which of them each key may have after a power failure."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from dynamo_py.sync import Store
from power_failures.nodes import TIMEOUT_S

PLAIN, STRONG = "plain", "strong/keys"


class Write(NamedTuple):
    """A value, or None for a delete, and the positions in the record at which it was under way."""

    value: bytes | None
    sent_at: int
    acknowledged_at: int


def allowed_values(writes: Sequence[Write], position: int) -> set[bytes | None]:
    """Return the last value that was acknowledged at a position, and any that was under way."""
    acknowledged = [None, *(each.value for each in writes if each.acknowledged_at <= position)]
    under_way = [each.value for each in writes if each.sent_at <= position < each.acknowledged_at]
    return {acknowledged[-1], *under_way}


class History:
    """The writes of one client, which waits for each reply."""

    def __init__(self, position: Callable[[], int], chance: random.Random) -> None:
        self._position, self._chance = position, chance
        self._writes: dict[str, dict[str, list[Write]]] = defaultdict(lambda: defaultdict(list))

    def put_many(self, store: Store, keys: Iterable[str], size_bytes: int) -> None:
        values = {key: self._chance.randbytes(size_bytes) for key in keys}
        sent_at = self._position()
        _raise_any(store.bucket(PLAIN).overwrite_many(values, timeout=TIMEOUT_S).values())
        self._note(PLAIN, values, sent_at)

    def delete_many(self, store: Store, keys: Sequence[str]) -> None:
        sent_at = self._position()
        _raise_any(store.bucket(PLAIN).delete_many(keys, timeout=TIMEOUT_S).values())
        self._note(PLAIN, dict.fromkeys(keys), sent_at)

    def write_some(self, store: Store, count: int) -> None:
        """Put and delete single keys, in an ordinary bucket and a strong bucket."""
        for _ in range(count):
            name = self._chance.choice([PLAIN, PLAIN, STRONG])
            bucket, key = store.bucket(name), f"single{self._chance.randrange(12)}"
            found, sent_at = bucket.get(key, timeout=TIMEOUT_S), self._position()
            if found.siblings and self._chance.random() < 0.3:
                value = None
                bucket.delete(key, context=found, timeout=TIMEOUT_S)
            else:
                value = self._chance.randbytes(self._chance.choice([60, 60, 3000, 9000]))
                bucket.put(key, value, context=found, timeout=TIMEOUT_S)
            self._note(name, {key: value}, sent_at)

    def _note(self, bucket: str, values: dict[str, bytes | None], sent_at: int) -> None:
        acknowledged_at = self._position()
        for key, value in values.items():
            self._writes[bucket][key].append(Write(value, sent_at, acknowledged_at))

    def wrong_keys(self, store: Store, position: int) -> Iterator[str]:
        """Yield each key with a value that a power failure at ``position`` cannot explain."""
        for name, writes in self._writes.items():
            found = store.bucket(name).get_many(list(writes), timeout=TIMEOUT_S)
            _raise_any(found.values())
            for key, its_writes in writes.items():
                values = {sibling.value for sibling in found[key].siblings} or {None}
                if not values <= allowed_values(its_writes, position):
                    yield f"{name}/{key}"


def _raise_any(outcomes: Iterable[object]) -> None:
    for outcome in outcomes:
        if isinstance(outcome, Exception):
            raise outcome
