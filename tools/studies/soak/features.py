"""A long-lived client that uses every feature, with ever new keys, locks, buckets and users.

Each step removes what it has created, or gives it a ttl, so the amount of live data stays the same.
A step that cannot use a ttl also removes what an earlier, failed step has left behind. The client
prints a line of JSON for each step, so that it does not have to keep any results itself.
"""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from http.client import HTTPException, HTTPSConnection
from itertools import count

import trio

from dynamo_py import CursorExpired, PermissionDenied, Store, Transaction, connect, sync
from dynamo_py.errors import DynamoError

TTL_S = 20
BULK_KEYS = 20
HTTP_S = 5.0


@dataclass
class SupportCase:
    title: str
    state: str = "open"
    assignee: str = ""


@dataclass(frozen=True)
class Features:
    """The steps. Each receives a number that it has not received before."""

    store: Store
    addresses: Sequence[str]

    async def expiry(self, number: int) -> None:
        sessions, key = self.store.bucket("sessions", codec="json"), f"session-{number}"
        await sessions.put(key, {"user": number}, ttl=TTL_S)
        await sessions.expire(key, TTL_S / 2)
        await sessions.ttl(key)
        await sessions.get(f"missing-{number}")

    async def siblings(self, number: int) -> None:
        carts, key = self.store.bucket("carts", codec="json", resolver="union"), f"cart-{number}"
        for item in ("apples", "pears"):
            await carts.put(key, [item], ttl=TTL_S)
        await carts.update(key, lambda cart: [*cart, "plums"], ttl=TTL_S)
        await carts.delete(key)
        await carts.overwrite("hot", [number])

    async def fields(self, number: int) -> None:
        cases = self.store.bucket("cases", model=SupportCase, resolver="fields")
        case = SupportCase(f"case {number}")
        await cases.overwrite("hot", case)
        seen = await cases.get("hot")
        await cases.put("hot", replace(case, state="done"), context=seen)
        await cases.put("hot", replace(case, assignee=str(number)), context=seen)

    async def data_types(self, number: int) -> None:
        totals = self.store.bucket("totals")
        await totals.counter("hot").add(1)
        await totals.counter(f"window-{number}").add(1, ttl=TTL_S)
        online = totals.set_of("online")
        await online.add(number)
        await online.remove(*await online.value() - {number})
        async with totals.map(f"profile-{number}").change(ttl=TTL_S) as profile:
            profile.register("name").assign("x")
            profile.counter("visits").add()

    async def strong(self, number: int) -> None:
        seats = self.store.bucket("strong/seats", codec="json")
        await seats.put(f"hold-{number}", "held", if_absent=True, ttl=TTL_S)
        await seats.put(f"seat-{number}", "sold", if_absent=True, ttl=TTL_S)
        await seats.delete(f"seat-{number}")
        await seats.get(f"missing-{number}")
        await seats.counter("orders").add(1)

    async def transactions(self, number: int) -> None:
        accounts = self.store.bucket("strong/accounts", codec="json")

        async def pay(tx: Transaction) -> None:
            found = await tx.read_many(accounts, ["a", "b", "fee", f"receipt-{number}"], 0)
            tx.write(accounts, "a", found["a"] - 1)
            tx.write(accounts, "b", found["b"] + 1)
            tx.write(accounts, f"receipt-{number}", 1, ttl=TTL_S)

        await self.store.transaction(pay)
        await self.store.transaction(lambda tx: tx.read_many(accounts, ["a", "b"]))

    async def snapshots(self, number: int) -> None:
        async with self.store.snapshot("strong/accounts") as snapshot:
            await snapshot.bucket("strong/accounts").get_many(["a", "b", f"missing-{number}"])

    async def locks(self, number: int) -> None:
        async with self.store.lock(f"job-{number}", ttl=TTL_S) as lease:
            await lease.renew()
        async with self.store.lock("hot", ttl=TTL_S / 4):
            pass

    async def bulk(self, number: int) -> None:
        events = self.store.bucket("sorted/events", codec="json")
        values = {f"{number}/{each}": each for each in range(BULK_KEYS)}
        await events.overwrite_many(values, ttl=TTL_S)
        await events.get_many(values)
        await events.count(f"{number}/")
        await events.delete_many(events.scan(f"{number}/", limit=BULK_KEYS // 2))

    async def queries(self, number: int) -> None:
        people = self.store.bucket("people", codec="json")
        await people.ensure_index("city")
        await people.put(f"person-{number}", {"city": f"city {number}"}, ttl=TTL_S)
        async for _ in people.find("city", f"city {number}", where={f"field{number}": None}):
            pass

    async def feeds(self, number: int) -> None:
        notes = self.store.bucket("notes")
        changes = notes.changes("now", prefix=f"note-{number}")
        await changes.start()
        await notes.put(f"note-{number}", b"x", ttl=TTL_S)
        await changes.poll(wait=1)

    async def buckets(self, number: int) -> None:
        name = f"tenant-{number}"
        await self.store.admin.set_bucket(name, codec="json", ttl=TTL_S)
        tenant = self.store.bucket(name)
        await tenant.put("a", {f"field{number}": 1})
        await tenant.ensure_index(f"field{number}")
        await self.store.bucket(f"scratch-{number}").put("a", b"x", ttl=TTL_S)
        for each in await self.store.admin.buckets():
            if each.startswith("tenant-"):
                await self.store.admin.drop_bucket(each)

    async def users(self, number: int) -> None:
        admin, name = self.store.admin, f"user-{number}"
        await admin.add_user(name)
        await admin.grant(name, "write", bucket="sessions", prefix=name)
        token = "token:" + await admin.add_token(name)
        async with connect(*self.addresses, credential=token) as store:
            await store.bucket("sessions", codec="json").put(name, 1, ttl=TTL_S)
            with suppress(PermissionDenied):
                await store.bucket(f"forbidden-{number}").get("a")
        for each in await admin.users():
            if each.startswith("user-"):
                await admin.remove_user(each)
        with suppress(PermissionDenied):
            async with connect(*self.addresses, credential=token):
                pass

    async def clients(self, number: int) -> None:
        def visit() -> None:
            with sync.connect(*self.addresses) as store:
                store.bucket("totals").counter("visits").add(1)
                store.bucket("strong/seats").counter("visits").add(1)
                store.bucket("carts", codec="json").overwrite("shared", [number])

        await trio.to_thread.run_sync(visit)

    async def http(self, number: int) -> None:
        status = await self.store.admin.status()
        addresses = [node.http for node in status.nodes if node.http]
        key = f"/buckets/pages/keys/page-{number}"
        requests = [("PUT", f"{key}?ttl={TTL_S}"), ("GET", key), ("DELETE", key)]
        requests += [("GET", path) for path in (f"/unknown-{number}", "/metrics", "/status", "/")]
        await trio.to_thread.run_sync(_send, addresses[number % len(addresses)], requests)

    async def administration(self, number: int) -> None:
        await self.store.admin.activity()
        await self.store.admin.bucket_sizes()
        await self.store.admin.explain("sessions", f"session-{number}")


def _send(address: str, requests: Sequence[tuple[str, str]]) -> None:
    context = ssl.create_default_context(cafile=os.environ["DYN_TLS"])
    context.load_cert_chain(os.environ["DYN_CREDENTIAL"].removeprefix("cert:"))
    with closing(HTTPSConnection(address, timeout=HTTP_S, context=context)) as connection:
        for method, path in requests:
            body = b"x" if method == "PUT" else None
            connection.request(method, path, body, {"Content-Type": "text/plain"})
            response = connection.getresponse()
            response.read()
            if response.status >= 400 and "unknown" not in path:
                raise HTTPException(f"{method} has failed with status {response.status}")


INTERVALS_S = {
    Features.expiry: 1,
    Features.siblings: 3,
    Features.fields: 6,
    Features.data_types: 3,
    Features.strong: 3,
    Features.transactions: 3,
    Features.snapshots: 15,
    Features.locks: 3,
    Features.bulk: 9,
    Features.queries: 6,
    Features.feeds: 9,
    Features.buckets: 15,
    Features.users: 15,
    Features.clients: 9,
    Features.http: 15,
    Features.administration: 45,
}
"""The pause after each step."""


async def use_every_feature(addresses: Sequence[str]) -> None:
    """Repeat all steps, and follow a change feed, until cancelled."""
    async with connect(*addresses) as store, trio.open_nursery() as nursery:
        features = Features(store, addresses)
        for step, interval_s in INTERVALS_S.items():
            nursery.start_soon(_repeat, step.__name__, step.__get__(features), interval_s)
        changes = store.bucket("sessions").changes("now")

        async def follow(_: int) -> None:
            nonlocal changes
            try:
                while await changes.poll() is not None:
                    pass
            except CursorExpired:
                changes = store.bucket("sessions").changes("now")
                raise

        await _repeat("follower", follow, interval_s=5)


async def _repeat(name: str, step: Callable[[int], Awaitable[None]], interval_s: float) -> None:
    for number in count():
        failure = ""
        try:
            await step(number)
        except (DynamoError, OSError, HTTPException) as error:
            failure = f"{type(error).__name__}: {error}"
        print(json.dumps([name, failure]), flush=True)
        await trio.sleep(interval_s)
