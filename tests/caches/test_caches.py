"""The caches of cachelib, Django and dogpile.cache: what their own tests do not hold."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

from dynamo_py import sync
from dynamo_py.caches import cachelib, django, entries, outages, stores
from dynamo_py.caches.entries import CacheEntries
from dynamo_py.causality import decode_record
from dynamo_py.causality.hlc import milliseconds
from dynamo_py.client.routing.writes import Writes
from dynamo_py.errors import (
    ConditionFailed,
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    QuorumNotMet,
    WrongState,
)
from dynamo_py.storage.replica.expiry import with_new_expiry
from dynamo_py.wire.keys import routing_key

CLIENTS = 4
ADDITIONS = 25


@pytest.fixture
def bucket(store, request):
    """The bucket of the caches of one test, as they see it."""
    return store.bucket(request.node.name, codec="raw")


@pytest.fixture
def flask_cache(store, bucket):
    return cachelib.DynamoPyCache(store, bucket=bucket.name)


@pytest.fixture
def django_cache(store, bucket):
    return django.DynamoPyCache(store, {"OPTIONS": {"bucket": bucket.name}})


@pytest.fixture
def region(store, bucket):
    arguments = {"nodes": store, "bucket": bucket.name, "ttl": 60}
    return make_region().configure("dynamo_py", arguments=arguments)


def seconds_left(bucket, key):
    """None for a value that never expires."""
    [sibling] = bucket.get(key).siblings
    return sibling.ttl


def test_a_timeout_of_cachelib_is_the_time_to_live(flask_cache, bucket):
    flask_cache.set("usual", "value")
    flask_cache.set("short", "value", timeout=60)
    flask_cache.set("for ever", "value", timeout=0)
    flask_cache.add("added", "value", timeout=60)
    assert 60 < seconds_left(bucket, "usual") <= 300
    assert 0 < seconds_left(bucket, "short") <= 60
    assert seconds_left(bucket, "for ever") is None
    assert 0 < seconds_left(bucket, "added") <= 60


def test_a_timeout_of_django_is_the_time_to_live(django_cache, bucket):
    django_cache.set("usual", "value")
    django_cache.set("lasting", "value", timeout=None)
    django_cache.set("over", "value")
    django_cache.set("over", "value", timeout=0)
    assert 60 < seconds_left(bucket, ":1:usual") <= 300
    assert seconds_left(bucket, ":1:lasting") is None
    assert "over" not in django_cache
    assert django_cache.touch("lasting", 60)
    assert 0 < seconds_left(bucket, ":1:lasting") <= 60
    assert django_cache.get("lasting") == "value"


def test_dogpile_finds_the_backend_by_its_name(region, bucket):
    region.set("alice", {"visits": 1})
    assert region.get("alice") == {"visits": 1}
    assert 0 < seconds_left(bucket, "alice") <= 60
    assert region.get_multi(["alice", "bob"]) == [{"visits": 1}, NO_VALUE]


@pytest.mark.slow
def test_no_addition_to_a_number_that_began_with_0_is_lost(django_cache, flask_cache, bucket):
    def count(_):
        for _ in range(ADDITIONS):
            django_cache.incr("added")
            flask_cache.inc("missing")

    django_cache.add("added", 0, timeout=60)
    with ThreadPoolExecutor(CLIENTS) as threads:
        list(threads.map(count, range(CLIENTS)))
    assert django_cache.get("added") == flask_cache.get("missing") == CLIENTS * ADDITIONS
    assert 0 < seconds_left(bucket, ":1:added") <= 60
    assert 60 < seconds_left(bucket, "missing") <= 300


def test_any_other_number_can_be_changed_too_and_keeps_its_end(flask_cache, bucket):
    flask_cache.set("alice", 41, timeout=60)
    assert flask_cache.inc("alice") == flask_cache.get("alice") == 42
    assert 0 < seconds_left(bucket, "alice") <= 60
    flask_cache.set("alice", 0)
    flask_cache.set("alice", "a text")
    assert flask_cache.get("alice") == "a text"


@pytest.mark.parametrize("is_first", [False, True])
def test_who_adds_a_value_beside_another_client_is_told_that_readers_get_that(
    flask_cache, bucket, monkeypatch, is_first
):
    send = CacheEntries._send

    def send_beside_another(self, *put, **options):
        if is_first:
            bucket.put("lock", b"the other's")
        stored = send(self, *put, **options)
        bucket.put("lock", b"the other's")
        return stored

    with monkeypatch.context() as patched:
        patched.setattr(CacheEntries, "_send", send_beside_another)
        assert not flask_cache.add("lock", b"mine")
    assert not flask_cache.add("lock", b"late")
    assert flask_cache.get("lock") == b"the other's"


@pytest.mark.slow
def test_clear_empties_the_bucket_of_the_cache_alone(flask_cache, store):
    other = cachelib.DynamoPyCache(store, bucket="another cache")
    other.set("alice", 1)
    flask_cache.set_many({f"key {number}": number for number in range(5)})
    assert flask_cache.clear()
    assert flask_cache.get_many("key 0", "key 4") == [None, None]
    assert other.get("alice") == 1


@pytest.mark.slow
def test_clear_covers_an_expired_value_that_another_replica_extends(django_cache, store, bucket):
    key = routing_key(bucket.name, ":1:alice")
    store.low_level.put(key, b"value", b"", ttl_ms=1)
    found = store.low_level.get(key)
    before = decode_record(found.record)
    # `clear` treats a write in its own millisecond as concurrent.
    while before.values(found.now_ms) or found.now_ms <= milliseconds(before.timestamp()):
        found = store.low_level.get(key)
    touched = with_new_expiry(before, before.timestamp() + 1, expires_ms=0, now_ms=0)
    assert django_cache.clear()
    assert not decode_record(store.low_level.get(key).record).merge(touched).values(found.now_ms)


@pytest.mark.parametrize("number", [1.5, 7])
def test_an_increment_that_rewrites_a_value_keeps_its_exact_expiry_time(
    flask_cache, store, bucket, number, monkeypatch
):
    def expiry_ms() -> int:
        return decode_record(store.low_level.get(key).record).siblings[-1].expires_ms

    def read_slowly(self, name):
        held = read(self, name)
        while read(self, name).now_ms == held.now_ms:
            pass
        return held

    key, read = routing_key(bucket.name, "n"), CacheEntries._held
    flask_cache.set_many({"n": number}, timeout=100)
    before_ms = expiry_ms()
    monkeypatch.setattr(CacheEntries, "_held", read_slowly)
    assert flask_cache.inc("n") == number + 1
    assert expiry_ms() == before_ms


def test_clear_deletes_the_listed_keys_if_it_has_no_majority(django_cache, store, monkeypatch):
    def fail(self, prefix, until):
        raise QuorumNotMet("too few replicas", required=2)

    monkeypatch.setattr(type(store.low_level), "delete_keys", fail)
    django_cache.set("alice", "value")
    assert django_cache.clear()
    assert not django_cache.has_key("alice")


def test_clear_does_not_leave_live_values_to_a_delete_that_waits_only_for_a_majority(
    django_cache, store, monkeypatch
):
    """With r=1 and w=all, a reader could otherwise still get a value after `clear` has returned."""
    left = []

    def delete_keys(self, prefix, until):
        left.append(django_cache.get("alice"))

    monkeypatch.setattr(type(store.low_level), "delete_keys", delete_keys)
    django_cache.set("alice", "value")
    assert django_cache.clear()
    assert left == [None]


class Json:
    """As `JSONSerializer` of newer versions of cachelib."""

    loads = staticmethod(json.loads)

    def dumps(self, value):
        return json.dumps(value).encode()


def test_nothing_is_pickled_with_another_serializer(flask_cache, bucket):
    flask_cache.serializer = Json()
    flask_cache.set("alice", {"visits": 1})
    assert bucket.get("alice").one() == b'{"visits": 1}'
    assert flask_cache.get("alice") == {"visits": 1}


def test_a_strong_bucket_is_refused(store):
    with pytest.raises(InvalidRequest, match="a cache needs an ordinary bucket"):
        cachelib.DynamoPyCache(store, bucket="strong/cache").get("alice")


def test_options_of_another_backend_are_refused():
    with pytest.raises(TypeError, match="'db'"):
        cachelib.DynamoPyCache("memory:", db=1)
    with pytest.raises(InvalidRequest, match="'host': there are nodes, bucket, ttl"):
        make_region().configure("dynamo_py", arguments={"host": "127.0.0.1:7700"})
    with pytest.raises(InvalidRequest, match="'db': there are bucket, serializer"):
        django.DynamoPyCache("127.0.0.1:7700", {"OPTIONS": {"db": 1}})


def test_settings_may_say_how_to_get_into_a_secure_cluster(monkeypatch, store):
    access = {"tls": "ca.crt", "credential": "file:shop.token"}
    asked = []

    def connect(*addresses, **given):
        asked.append((*addresses, given))
        return store

    monkeypatch.setattr(stores, "connect", connect)
    monkeypatch.setattr(stores, "_stores", {})
    region = make_region()
    region.configure("dynamo_py", arguments={"nodes": "a:1", **access})
    region.get("alice")
    cachelib.DynamoPyCache("b:1", **access).get("alice")
    django.DynamoPyCache("c:1", {"OPTIONS": access}).get("alice")
    django.DynamoPyCache("c:1", {"OPTIONS": access}).get("bob")
    django.DynamoPyCache("c:1", {}).get("alice")
    assert asked == [("a:1", access), ("b:1", access), ("c:1", access), ("c:1", {})]
    with pytest.raises(InvalidRequest, match="an open store has its own"):
        cachelib.DynamoPyCache(store, credential="alice:secret").get("alice")


def test_a_cache_connects_when_it_is_first_used(monkeypatch):
    monkeypatch.setattr(outages, "STALE_S", 600)
    with socket.socket() as taken:  # It does not listen, and nobody else can.
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        cache = cachelib.DynamoPyCache(f" {address},")
        with pytest.raises(NodeUnavailable, match=address):
            cache.get("alice")
        with pytest.raises(RuntimeError, match="fails immediately"):
            cachelib.DynamoPyCache(address, check_connection=True)
        cache._entries.breaker.watch(lambda: None)  # Stops reconnecting before the port is free.
    with pytest.raises(InvalidRequest, match="address"):
        django.DynamoPyCache("", {}).get("alice")


@pytest.mark.parametrize("number", [1.5, 7])
@pytest.mark.parametrize("timeout", [1000, 0])
@pytest.mark.parametrize("increments_before", [0, 1])
def test_an_increment_keeps_the_expiry_time_of_a_concurrent_touch(
    flask_cache, bucket, monkeypatch, number, timeout, increments_before
):
    def read_and_touch(self, name):
        held = read(self, name)
        monkeypatch.undo()
        assert self.touch(name, timeout or None)
        return held

    read = CacheEntries._held
    flask_cache.set_many({"n": number}, timeout=100)
    for _ in range(increments_before):
        flask_cache.inc("n")
    monkeypatch.setattr(CacheEntries, "_held", read_and_touch)
    assert flask_cache.inc("n") == number + increments_before + 1
    assert bucket.ttl("n") == (pytest.approx(timeout, abs=100) if timeout else None)


@pytest.mark.parametrize("number", [1.5, 7])
def test_an_increment_is_not_repeated_if_it_may_have_been_applied(flask_cache, monkeypatch, number):
    async def apply_but_reject_the_retry(self, *arguments, **options):
        monkeypatch.undo()
        await self.put(*arguments, **options)
        raise ConditionFailed("the key has been written since it was read", outcome="unknown")

    flask_cache.set("n", number)
    monkeypatch.setattr(Writes, "put", apply_but_reject_the_retry)
    with pytest.raises(DynamoError) as raised:
        flask_cache.inc("n")
    assert (raised.value.outcome, flask_cache.get("n")) == ("unknown", number + 1)


def after_the_next_read(monkeypatch, change) -> None:
    def read_and_change(self, name):
        held = read(self, name)
        monkeypatch.undo()
        change()
        return held

    read = CacheEntries._held
    monkeypatch.setattr(CacheEntries, "_held", read_and_change)


@pytest.mark.parametrize("new", [100, 100.5, None])
def test_the_first_increment_of_a_plain_integer_does_not_undo_a_set_or_a_delete(
    flask_cache, monkeypatch, new
):
    def change():
        return flask_cache.set_many({"n": new}) if new else flask_cache.delete("n")

    flask_cache.set_many({"n": 5})
    after_the_next_read(monkeypatch, change)
    assert flask_cache.inc("n") == flask_cache.get("n") == (new or 0) + 1


def test_an_increment_of_a_missing_key_keeps_the_expiry_time_of_a_concurrent_set(
    flask_cache, bucket, monkeypatch
):
    after_the_next_read(monkeypatch, lambda: flask_cache.set("n", 100, timeout=0))
    assert (flask_cache.inc("n"), bucket.ttl("n")) == (101, None)


def test_an_increment_counts_if_a_touch_has_just_made_the_number_expire(monkeypatch):
    with sync.open_node(":memory:", partitions=4) as node:

        def end():
            assert cache._entries.touch("n", 10)
            node.advance_clock(20)

        cache = cachelib.DynamoPyCache(node.store)
        cache.set("n", 5, timeout=100)
        after_the_next_read(monkeypatch, end)
        assert cache.inc("n") == cache.get("n") == 1


def test_an_increment_waits_until_reads_show_the_write_that_it_conflicts_with(
    flask_cache, monkeypatch
):
    flask_cache.set_many({"n": 5})
    read, stale = CacheEntries._held, [flask_cache._entries._held("n")] * 6
    flask_cache.inc("n")
    monkeypatch.setattr(CacheEntries, "_held", lambda *args: stale.pop() if stale else read(*args))
    assert flask_cache.inc("n") == 7


def test_a_rejection_that_no_read_explains_is_raised(flask_cache, bucket, monkeypatch):
    monkeypatch.setattr(entries, "UNCHANGED_S_MAX", 0.01)
    bucket.set_of("n").add("member")
    with pytest.raises(WrongState, match="holds a set"):
        flask_cache.inc("n")


@pytest.mark.parametrize("url", ["memory:", "file:a,b;c?partitions=4"])
def test_every_cache_takes_a_url_and_defaults_to_dyn_url(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(stores, "_stores", {})
    with stores.store_at(url):
        cachelib.DynamoPyCache(url).set("flask", 1)
        assert cachelib.DynamoPyCache(url=url).get("flask") == 1
        django.DynamoPyCache([url], {}).set("django", 2)
        make_region().configure("dynamo_py", arguments={"url": url}).set("dogpile", 3)
        monkeypatch.setenv("DYN_URL", url)
        assert cachelib.DynamoPyCache().get("flask") == 1
        assert django.DynamoPyCache("", {}).get("django") == 2
        assert make_region().configure("dynamo_py").get("dogpile") == 3
    with pytest.raises(InvalidRequest, match="one URL"):
        stores.store_at([url, url])


def test_a_cache_does_not_silently_disagree_with_the_variables(monkeypatch):
    monkeypatch.setenv("DYN_NODES", "db:7700")
    with pytest.warns(UserWarning, match="ignores DYN_NODES"):
        cachelib.DynamoPyCache()
    monkeypatch.setenv("DYN_URL", '"file:cache"')
    with pytest.raises(InvalidRequest, match="DYN_URL: remove the quotation marks"):
        cachelib.DynamoPyCache()
