"""Typical type mistakes. A type checker must report exactly the lines that end with `# mistake`.

test_type_checkers.py checks this file, but never runs it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dynamo_py import NEVER, aio
from dynamo_py.sync import DELETE, Bucket, ConditionFailed, Deletion, DynamoError, Store


@dataclass
class User:
    name: str
    age: int


@dataclass
class Order:
    total: int


def birthday(user: User) -> User:
    return User(user.name, user.age + 1)


def to_order(user: User | None) -> Order:
    return Order(0 if user is None else user.age)


def forget(user: User | None) -> User | Deletion:
    return DELETE if user is None else user


def largest(orders: Sequence[Order]) -> Order:
    return max(orders, key=lambda order: order.total)


def count(orders: Bucket[Order]) -> int:
    return len(list(orders.scan()))


def values(store: Store, ann: User) -> None:
    users = store.bucket("users", model=User)
    users.put("ann", {"name": "Ann", "age": 30})  # mistake
    users.overwrite("ann", Order(3))  # mistake
    users.overwrite_many({"ann": Order(3)})  # mistake
    print(users.get("ann").one().name)  # mistake
    print(users.get("ann").one(ann).nmae)  # mistake
    print(users.get("ann").one(ann)["name"])  # mistake
    print(users.get("ann").values[0].age + "1")  # mistake
    print(users.get("ann").siblings[0].value.total)  # mistake
    print(users.get("ann").name)  # mistake
    count(users)  # mistake
    for found in users.get_many(["ann"]).values():
        if not isinstance(found, DynamoError):
            print(found.one(ann).total)  # mistake


def updates(store: Store) -> None:
    users = store.bucket("users", model=User)
    users.update("ann", birthday)  # mistake
    users.update("ann", to_order)  # mistake
    users.update("ann", lambda user: None)  # mistake
    users.update("ann", forget, largest)  # mistake
    print(users.update("ann", forget).value.name)  # mistake
    print(users.overwrite("ann", User("Ann", 1)).value)  # mistake
    print(users.update("ann", lambda user: User("Ann", 1)).value.total)  # mistake
    store.bucket("users", model=User, resolver=largest)  # mistake


def scans(store: Store, ann: User) -> None:
    users = store.bucket("users", model=User)
    for key in users.scan():
        print(key.one())  # mistake
    for found in users.scan(values=True):
        print(found.one(ann).total)  # mistake
    for match in users.find("age", 30):
        print(match.name)  # mistake
        print(match.one(ann).total)  # mistake


def conditions(store: Store, ann: User) -> None:
    try:
        store.bucket("strong/users", model=User).put("ann", ann)
    except ConditionFailed[User] as error:
        print(error.found.one(ann).total)  # mistake
    try:
        store.bucket("strong/users", model=User).put("ann", ann)
    except ConditionFailed as error:
        print(error.found.value)  # mistake


class Text:
    def encode(self, value: str) -> bytes:
        return value.encode()

    def decode(self, data: bytes) -> str:
        return data.decode()


def arguments(store: Store, ann: User) -> None:
    store.bucket("notes", codec=Text()).put("first", 1)  # mistake
    store.bucket("users", model=ann)  # mistake
    store.bucket("users", codec=User)  # mistake
    store.bucket("users", model=User).get(17)  # mistake
    store.bucket("users", model=User).put("ann", ann, ttl="1h")  # mistake
    store.lock("nightly", ttl=NEVER)  # mistake


async def asynchronous(store: aio.Store, ann: User) -> None:
    users = store.bucket("users", model=User)
    await users.put("ann", Order(3))  # mistake
    print(users.get("ann").one())  # mistake
    print((await users.get("ann")).one(ann).total)  # mistake
    async for found in users.find("age", 30):
        print(found.one(ann).total)  # mistake


async def transactions(store: aio.Store, tx: aio.Transaction, users: aio.Bucket[User]) -> None:
    tx.write(users, "ann", Order(3))  # mistake
    tx.delete("users", "ann")  # mistake
    print((await tx.read(users, "ann")).age)  # mistake
    await store.transaction(lambda tx: 1)  # mistake


async def snapshots(snap: aio.Snapshot, users: aio.Bucket[User], ann: User) -> None:
    await snap.bucket(users).put("ann", ann)  # mistake
    print((await snap.bucket(users).get("ann")).one(ann).total)  # mistake
