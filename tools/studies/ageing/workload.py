"""A workload whose live data keeps its size, and which knows the value that each key must have."""

from __future__ import annotations

from dynamo_py.client.bucket import Store

PLAIN, HOT, STRONG, EXPIRING, CRDTS = "plain", "hot", "strong/keys", "expiring", "crdts"
CRDT_KEYS = 3
"""Number of long-lived CRDTs: a counter, a set and a map."""
NEW_KEYS = 4
"""Number of keys that a day adds to each bucket with new keys."""
KEPT_DAYS = 3
"""Number of days after which a new key is deleted or expires."""
DAY_S = 86_400


class WrongValueError(AssertionError):
    """The store has lost a write, or has brought a deleted value back."""


class DailyLoad:
    """Makes one request at a time, so that exactly one value of each key is correct."""

    def __init__(self) -> None:
        self._values: dict[str, dict[str, bytes]] = {PLAIN: {}, HOT: {}, STRONG: {}, EXPIRING: {}}
        self._changes = 0
        self.checks = 0
        """The number of results that were compared with the expected ones."""

    async def change_hot_keys(self, store: Store) -> None:
        """Change each of the keys that live for the whole run, and check its previous value."""
        self._changes += 1
        value = _padded(self._changes).encode()
        for name in (HOT, STRONG):
            bucket, values = store.bucket(name), self._values[name]
            found = await bucket.get("hot")
            self._check(f"{name}/hot", found.one(None), values.get("hot"))
            await bucket.put("hot", value, context=found.context)
            values["hot"] = value
        crdts = store.bucket(CRDTS)
        await crdts.counter("counter").add(1)
        await crdts.set_of("set").add(_padded(self._changes))
        await crdts.set_of("set").remove(_padded(self._changes - 1))
        async with crdts.map("map").change() as fields:
            fields.counter("changes").add(1)

    async def replace_keys(self, store: Store, day: int) -> None:
        """Write the new keys of ``day``, and delete the keys that have reached their age."""
        for number in range(NEW_KEYS):
            new, old = f"{_padded(day)}-{number}", f"{_padded(day - KEPT_DAYS)}-{number}"
            for name in (PLAIN, STRONG, EXPIRING):
                bucket, values = store.bucket(name), self._values[name]
                values[new] = new.encode() * 10
                # Half a day's margin keeps the expiry away from the times of the checks.
                ttl_s = (KEPT_DAYS - 0.5) * DAY_S if name == EXPIRING else None
                await bucket.put(new, values[new], ttl=ttl_s)
                found = await bucket.get(old)
                expected = values.pop(old, None)
                self._check(f"{name}/{old}", found.one(None), None if ttl_s else expected)
                if found.one(None) is not None:
                    await bucket.delete(old, context=found.context)

    async def check_all(self, store: Store) -> None:
        """Compare all keys of the store with their expected values. Raises `WrongValueError`."""
        for name, values in self._values.items():
            bucket = store.bucket(name)
            found = {key: (await bucket.get(key)).one(None) async for key in bucket.scan()}
            self._check(name, found, values)
        crdts = store.bucket(CRDTS)
        self._check("counter", await crdts.counter("counter").value(), self._changes)
        self._check("set", await crdts.set_of("set").value(), {_padded(self._changes)})
        self._check("map", await crdts.map("map").value(), {"changes": self._changes})

    def _check(self, name: str, found: object, expected: object) -> None:
        self.checks += 1
        if found != expected:
            raise WrongValueError(f"{name} is {found!r}, but should be {expected!r}")


def _padded(number: int) -> str:
    return f"{number:06}"
