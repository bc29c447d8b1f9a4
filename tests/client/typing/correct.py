"""Correct programs, in which a type checker must report nothing.

test_type_checkers.py checks this file, but never runs it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypedDict, assert_type

import dynamo_py
from dynamo_py import aio, resolve
from dynamo_py.sync import (
    DELETE,
    NEVER,
    UNCHANGED,
    Bucket,
    ConditionFailed,
    Deletion,
    Fetched,
    Scanned,
    Sibling,
    Store,
    Stored,
    Transaction,
)


@dataclass
class User:
    name: str
    age: int


class Cart(TypedDict):
    items: list[str]


def birthday(user: User | None) -> User:
    return User("", 0) if user is None else User(user.name, user.age + 1)


def forget(user: User | None) -> User | Deletion:
    return DELETE if user is None else user


def oldest(users: Sequence[User]) -> User:
    return max(users, key=lambda user: user.age)


def typed(store: Store, ann: User) -> None:
    users = store.bucket("users", model=User, resolver=oldest)
    assert_type(users, Bucket[User])
    assert_type(users.get("ann").one(), User | None)
    assert_type(users.get("ann").one(ann), User)
    assert_type(users.update("ann", birthday).value, User)
    assert_type(users.update("ann", lambda user: user or ann, "last_write_wins").value, User)
    assert_type(users.update("ann", forget, resolve.last_write_wins).value, User | None)
    assert_type(users.update("ann", lambda user: DELETE if user else ann).value, User | None)
    assert_type(users.update("ann", lambda user: UNCHANGED if user else ann).value, User | None)
    assert_type(list(users.find("age", 30)), list[Fetched[User]])
    assert_type(list(users.scan(values=True)), list[Fetched[User]])
    print([key.removeprefix("a") for key in users.scan()])
    users.delete_many(users.scan())
    users.overwrite_many({"ann": ann})
    try:
        users.put("ann", ann, context=users.update("ann", birthday))
    except ConditionFailed[User] as error:
        users.put("ann", error.found.one(ann), context=error.found)
    carts = store.bucket("carts", model=Cart)
    carts.put("ann", {"items": []})
    carts.update("ann", lambda cart: {"items": cart["items"] if cart else []})
    assert_type(store.bucket("lists", model=list[User]), Bucket[list[User]])


def append(items: list[str]) -> list[str]:
    return [*items, "tea"]


def untyped(store: Store, merge: resolve.Resolver, with_values: bool) -> Stored:
    """Use the API as programs for releases without models do."""
    bucket: Bucket = store.bucket("carts", codec="json", resolver=merge)
    found: Fetched = bucket.get("ann")
    first: Sibling = found.siblings[0]
    scan: Scanned = bucket.scan(values=with_values)
    print(found.one()["items"], found.one({}).anything, first.value.anything, next(scan).anything)
    print(store.bucket("carts").get("ann").one() + 1)
    print([key.decode() for key in bucket.scan()])
    print([each.key.split("/") for each in bucket.scan(values=True)])
    print([each.key.split("/") for each in bucket.find("city", "Oslo")])
    done = bucket.update("visits", lambda count: count + 1, max)
    print(done.value + 1)
    done = bucket.put("visits", 0, context=done)
    try:
        return bucket.update("ann", append)
    except ConditionFailed as error:
        print(error.found.one()["items"])
        return bucket.put("ann", [], context=error.found)


async def asynchronous(store: aio.Store, bare: dynamo_py.Bucket, anything: object) -> None:
    users = store.bucket("users", model=User)
    assert_type(users, dynamo_py.Bucket[User])
    assert_type((await users.update("ann", birthday)).value, User)
    assert_type([each async for each in users.scan(values=True)], list[aio.Fetched[User]])
    assert_type((await bare.get("ann")).one(), Any)
    await bare.update("visits", lambda count: count + 1)
    if isinstance(anything, Fetched):
        print(anything.exists)


def transactions(store: Store, users: Bucket[User], plain: Bucket, ann: User) -> None:
    def change(tx: Transaction) -> int:
        assert_type(tx.read(users, "ann"), User | None)
        assert_type(tx.read(users, "ann", default=ann), User)
        assert_type(tx.read_many(users, ["ann"]), dict[str, User | None])
        assert_type(tx.read_many(users, [b"ann"], ann), dict[bytes, User])
        tx.write(users, "ann", ann, ttl=60)
        tx.write(users, "ann", ann, ttl=NEVER)
        tx.write(plain, "a", tx.read(plain, "a")["b"] + tx.read_many(plain, ["a"])["a"]["b"])
        tx.delete(users, "bob")
        return 1

    assert_type(store.transaction(change), int)


async def async_transactions(store: aio.Store, users: aio.Bucket[User], ann: User) -> None:
    async def read(tx: dynamo_py.Transaction) -> User:
        return await tx.read(users, "ann", ann)

    assert_type(await store.transaction(read), User)


def snapshots(store: Store, users: Bucket[User], plain: Bucket) -> None:
    with store.snapshot(users, plain, "notes") as snap:
        assert_type(snap.bucket(users).get("ann"), Fetched[User])
        assert_type(next(snap.bucket(users).scan(values=True)), Fetched[User])
        print(snap.bucket(plain).get("a").one()["b"], snap.bucket("notes").get("a").one()["b"])


async def async_snapshots(store: aio.Store, users: aio.Bucket[User]) -> None:
    async with store.snapshot(users) as snap:
        assert_type(snap.bucket(users), aio.SnapshotBucket[User])
