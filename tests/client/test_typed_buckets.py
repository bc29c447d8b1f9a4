"""Buckets with a model or a custom codec, and the value that an update returns."""

from __future__ import annotations

import pickle
import zlib
from dataclasses import dataclass, field

import msgspec
import pytest
import trio

import dynamo_py
from dynamo_py import (
    DELETE,
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    SiblingsFound,
    SomeFailed,
    Store,
    Stored,
    UnreadableValue,
    aio,
    sync,
)
from dynamo_py.wire.client.buckets import BucketProperties, GetBuckets


@dataclass
class User:
    name: str
    age: int = 0


def birthday(user: User | None) -> User:
    return User("new") if user is None else User(user.name, user.age + 1)


@pytest.fixture
def store(memory) -> Store:
    return Store(memory)


@pytest.fixture
def users(store):
    return store.bucket("users", model=User)


@pytest.fixture
def documents(store):
    return store.bucket("users", codec="json")


def test_every_call_of_every_client_accepts_and_returns_instances(run, address, name):
    async def main(store) -> None:
        await store.admin.set_bucket(name, codec="json", index="age")
        users = store.bucket(name, model=User)
        await users.put("ann", User("Ann", 30))
        await users.overwrite_many({"bo": User("Bo", 5), "cy": User("Cy", 6)})
        assert (await users.update("ann", birthday)).value == User("Ann", 31)
        assert (await store.bucket(name).get("ann")).one() == {"name": "Ann", "age": 31}
        assert (await users.get_many(["bo"]))["bo"].one() == User("Bo", 5)
        assert [each.one() async for each in users.find("age", 31)] == [User("Ann", 31)]
        assert [each.one() async for each in users.scan("c", values=True)] == [User("Cy", 6)]

    run(main, address)


def test_a_scan_or_find_continues_after_a_value_that_does_not_fit(address):
    with sync.connect(address) as store:
        store.admin.set_bucket("mixed", codec="json", index="age")
        users = store.bucket("mixed", model=User)
        users.overwrite_many({f"good{age}": User("a", age) for age in (1, 3, 5)})
        store.bucket("mixed").overwrite_many({f"bad{age}": {"age": age} for age in (2, 6)})
        for results in (users.scan(values=True), users.find("age")):
            good, bad = set(), set()
            for _ in range(3):
                try:
                    for found in results:
                        good.add(found.key)
                except UnreadableValue as error:
                    bad.add(error.key)
            assert (good, bad) == ({"good1", "good3", "good5"}, {"bad2", "bad6"})
        with pytest.raises(UnreadableValue):
            list(results := users.find("age"))
        assert next(users.find("age", cursor=results.cursor)).key == "good3"


@pytest.mark.parametrize("bucket", ["users", "strong/users"])
async def test_a_value_that_does_not_fit_names_key_and_field_and_can_be_replaced(store, bucket):
    users = store.bucket(bucket, model=User)
    await store.bucket(bucket, codec="json").overwrite_many({"ann": {"name": 5}, "bo": []})
    for call in (lambda: users.get("ann"), lambda: users.update("ann", birthday)):
        with pytest.raises(
            UnreadableValue, match="'ann' does not fit User: field 'name'"
        ) as caught:
            await call()
        copied = pickle.loads(pickle.dumps(caught.value))
        assert (copied.key, copied.field) == ("ann", "name")
    found = await users.get_many(["ann", "cy"])
    assert (found["ann"].field, found["cy"].exists) == ("name", False)
    await users.overwrite("ann", User("Ann"))
    await users.delete("bo")
    assert [each.one() async for each in users.scan(values=True)] == [User("Ann")]


async def test_a_rejected_value_fails_only_its_own_key(users):
    with pytest.raises(SomeFailed, match="cannot store this dict") as caught:
        await users.overwrite_many({"ann": User("Ann"), "bo": {"name": "Bo"}})
    assert list(caught.value.errors) == ["bo"]
    with pytest.raises(InvalidRequest, match="field 'age'"):
        await users.update("ann", lambda user: User("Ann", "old"))
    assert [each.one() async for each in users.scan(values=True)] == [User("Ann")]


async def test_a_resolver_gets_instances(store, users):
    await users.put("ann", User("Ann", 40))
    await users.put("ann", User("Ann", 30))
    oldest = store.bucket("users", model=User, resolver=lambda all: max(all, key=lambda u: u.age))
    assert (await oldest.get("ann")).one() == User("Ann", 40)
    with pytest.raises(InvalidRequest, match="union merges lists, sets or dicts, not User"):
        await users.update("ann", birthday, "union")
    assert (await users.update("ann", birthday, "last_write_wins")).value == User("Ann", 31)


async def test_an_unreadable_sibling_does_not_matter_if_a_later_write_wins(store, users, documents):
    newest = store.bucket("users", model=User, resolver="last_write_wins")
    await documents.put("ann", {"old": "form"})
    await users.put("ann", User("Ann"))
    assert (await newest.get("ann")).one() == User("Ann")
    with pytest.raises(UnreadableValue):
        await users.get("ann")
    await documents.put("ann", {"newer": "form"})
    with pytest.raises(UnreadableValue):
        await newest.get("ann")


@dataclass
class Account:
    id: int
    email: str = field(compare=False)


async def test_siblings_are_the_same_value_only_if_all_of_their_fields_are_equal(store):
    raw, accounts = store.bucket("accounts"), store.bucket("accounts", model=Account)
    await raw.put("ann", b'{"id":1,"email":"old"}')
    await raw.put("ann", b'{"email":"old","id":1}')
    assert (await accounts.get("ann")).one().email == "old"
    await accounts.put("ann", Account(1, "new"))
    for bucket in (accounts, store.bucket("accounts", codec=AccountCodec())):
        with pytest.raises(SiblingsFound):
            await bucket.update("ann", lambda same: same)


class AccountCodec:
    encode = staticmethod(msgspec.json.encode)
    decode = msgspec.json.Decoder(Account).decode


async def test_a_failed_condition_has_the_current_instance(store):
    users = store.bucket("strong/users", model=User)
    await users.put("ann", User("Ann"))
    with pytest.raises(ConditionFailed[User]) as caught:
        await users.put("ann", User("Other"))
    assert caught.value.found.one() == User("Ann")


async def test_updates_by_old_and_new_code_share_a_write_and_lose_no_field(users, documents):
    await users.put("ann", User("Ann"))
    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(users.update, "ann", birthday)
            nursery.start_soon(documents.update, "ann", lambda old, n=number: old | {f"f{n}": n})
    added = {f"f{number}": number for number in range(5)}
    assert (await documents.get("ann")).one() == {"name": "Ann", "age": 5} | added
    await users.overwrite("ann", User("Ann"))
    assert (await documents.get("ann")).one() == {"name": "Ann", "age": 0}


async def test_a_model_is_never_stored_in_another_codec(memory):
    store = Store(memory, codec="cbor")
    users = store.bucket("users", model=User)
    await users.put("ann", User("Ann"))
    assert (await store.bucket("users", codec="raw").get("ann")).one() == b'{"name":"Ann","age":0}'
    memory.properties["users"] = BucketProperties(codec="cbor")
    with pytest.raises(InvalidRequest, match='has the property codec="cbor"'):
        await users.get("ann")
    assert (await store.bucket("users", model=User, codec="json").get("ann")).one() == User("Ann")
    for codec in ("cbor", "raw", msgspec.json):
        with pytest.raises(InvalidRequest, match="either model= or codec="):
            store.bucket("users", model=User, codec=codec)


def test_a_crdt_in_a_typed_bucket_is_read_through_its_handle(address):
    with sync.connect(address) as store:
        users = store.bucket("with-counter", model=User)
        users.counter("visits").add(2)
        assert users.counter("visits").value() == 2
        with pytest.raises(UnreadableValue, match=r"is a counter: read it with bucket\.counter"):
            users.get("visits")
        users.delete("visits")
        assert not users.get("visits")


# --- custom codecs -----------------------------------------------------------------------------


class Compressed:
    def encode(self, text):
        return zlib.compress(text.encode())

    def decode(self, data):
        return zlib.decompress(data).decode()


async def test_a_custom_codec_converts_values_and_its_errors_name_the_key(store, memory):
    notes, raw = store.bucket("notes", codec=Compressed()), store.bucket("notes")
    assert (await notes.update("a", lambda _: "text")).value == "text"
    assert (await raw.get("a")).one() == zlib.compress(b"text")
    assert (await Store(memory, codec=Compressed()).bucket("notes").get("a")).one() == "text"
    await raw.put("b", b"junk")
    with pytest.raises(UnreadableValue, match="'b' cannot be decoded") as caught:
        await notes.get("b")
    assert isinstance(caught.value.__cause__, zlib.error)
    with pytest.raises(InvalidRequest, match="cannot encode"):
        await notes.put("c", 5)


async def test_a_rejected_iterator_is_not_stored_empty_by_a_second_attempt(store):
    numbers = Compressed()
    numbers.encode = bytes
    bucket = store.bucket("numbers", codec=numbers)
    for write in (bucket.put, bucket.overwrite):
        with pytest.raises(InvalidRequest, match="cannot encode"):
            await write("a", iter([1, 256]))


async def test_a_wrong_custom_codec_is_explained(store):
    with pytest.raises(InvalidRequest, match="pass model=User"):
        store.bucket("users", codec=User)
    with pytest.raises(InvalidRequest, match=r"pass an instance, as in codec=Compressed\(\)"):
        store.bucket("users", codec=Compressed)
    text = Compressed()
    text.encode = str
    with pytest.raises(InvalidRequest, match="returned str, not bytes"):
        await store.bucket("users", codec=text).put("a", 5)


# --- the result of an update -------------------------------------------------------------------


async def test_an_update_returns_the_value_as_a_read_would(documents):
    assert (await documents.update("ann", lambda _: {1: (2,)})).value == {"1": [2]}
    assert (await documents.update("ann", lambda _: DELETE)).value is None
    assert (await documents.update("missing", lambda _: DELETE)).value is None


async def test_concurrent_updates_each_return_their_own_value(documents, memory):
    values, rival = [], iter([b"100"])

    def write_once_in_between(message) -> None:
        if hasattr(message, "if_unchanged") and (data := next(rival, None)):
            memory.put(message.key, data)

    async def increment() -> None:
        values.append((await documents.update("n", lambda n: (n or 0) + 1)).value)

    memory.before = write_once_in_between
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(increment)
    assert sorted(values) == list(range(101, 121))


async def test_the_result_of_an_update_still_behaves_as_a_stored(documents):
    done = await documents.update("ann", lambda _: {"unhashable": []})
    plain = Stored(*msgspec.structs.astuple(done)[:6])
    assert (done == plain, plain == done, done != plain) == (True, True, False)
    assert hash(done) == hash(plain)
    assert pickle.loads(pickle.dumps(done)).value == done.value
    assert (await documents.put("ann", 1, context=done)).siblings_count == 1


@pytest.mark.parametrize("module", [sync, aio])
def test_errors_and_results_can_be_imported_from_every_client(module):
    own = {"Bucket", "EmbeddedNode", "NodeConfig", "Store", "carts", "connect", "open_node"}
    own |= {"Snapshot", "SnapshotBucket"}
    for name in set(dynamo_py.__all__) - own - {"Transaction", "open_store", "resolve"}:
        assert name in module.__all__
        assert getattr(module, name) is getattr(dynamo_py, name)


# --- a bucket that gets a codec ----------------------------------------------------------------


def test_a_client_that_only_writes_learns_of_a_new_codec(run, address, name):
    async def main(store) -> None:
        writes = {
            "put": lambda bucket: bucket.put("a", [1]),
            "overwrite": lambda bucket: bucket.overwrite("a", [1]),
            "update": lambda bucket: bucket.update("a", lambda _: [1]),
            "many": lambda bucket: bucket.overwrite_many({"a": [1], "b": [2]}),
        }
        with sync.connect(address) as other:
            for call, write in writes.items():
                other.admin.set_bucket(name + call, codec="json")
                await write(store.bucket(name + call))
                assert other.bucket(name + call).get("a").one() == [1]

    run(main, address)


async def test_the_check_for_a_new_codec_is_one_request_and_hides_no_error(store, memory):
    def fail(message) -> DynamoError:
        raise NodeUnavailable("no node")

    memory.before = fail
    with pytest.raises(SomeFailed, match="a value is bytes"):
        await store.bucket("events").overwrite_many({str(number): [] for number in range(10)})
    with pytest.raises(InvalidRequest, match="a value is bytes"):
        await store.bucket("events", codec="raw").put("a", [])
    assert memory.asked == [GetBuckets()]
