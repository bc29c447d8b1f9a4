"""A cache timeout of `NEVER` overrides the TTL of the cache's bucket."""

from __future__ import annotations

import pytest
from dogpile.cache import make_region

from dynamo_py import NEVER
from dynamo_py.caches import cachelib, django


@pytest.fixture
def bucket(dynamo_store):
    dynamo_store.admin.set_bucket("cache", ttl=600)
    return dynamo_store.bucket("cache")


def ttls(bucket) -> list[float | None]:
    return [bucket.ttl(key) for key in bucket.scan()]


def write_in_each_way(cache, **timeout) -> None:
    cache.set("text", "old", timeout=60)
    cache.set("number", 1, timeout=60)
    cache.set("text", "new", **timeout)
    cache.set("number", 2, **timeout)
    cache.add("added", "new", **timeout)
    cache.set_many({"first": 1, "second": "new"}, **timeout)


@pytest.mark.parametrize("is_default", [True, False])
def test_cachelib(dynamo_store, bucket, is_default):
    cache = cachelib.DynamoPyCache(dynamo_store, default_timeout=NEVER if is_default else 60)
    write_in_each_way(cache, timeout=None if is_default else NEVER)
    assert ttls(bucket) == [None] * 5
    cache.inc("new number")
    assert (bucket.ttl("new number") is None) == is_default


@pytest.mark.parametrize("is_default", [True, False])
def test_django(dynamo_store, bucket, is_default):
    cache = django.DynamoPyCache(dynamo_store, {"TIMEOUT": NEVER if is_default else 60})
    timeout = {} if is_default else {"timeout": NEVER}
    write_in_each_way(cache, **timeout)
    cache.set("touched", "old", timeout=60)
    assert cache.touch("touched", **timeout)
    assert ttls(bucket) == [None] * 6


def test_dogpile(dynamo_store, bucket):
    region = make_region().configure("dynamo_py", arguments={"nodes": dynamo_store, "ttl": NEVER})
    region.set("one", 1)
    region.set_multi({"two": 2, "three": 3})
    assert ttls(bucket) == [None] * 3


def test_an_increment_keeps_a_value_permanent(dynamo_store, bucket):
    cache = cachelib.DynamoPyCache(dynamo_store)
    cache.set("counter", 1, NEVER)
    cache.set("huge", 2**70, NEVER)
    cache.set_many({"plain": 1}, NEVER)
    assert [cache.inc(key) for key in ("counter", "huge", "plain")] == [2, 2**70 + 1, 2]
    other = django.DynamoPyCache(dynamo_store, {})
    other.set("touched", 1, 50)
    other.touch("touched", NEVER)
    assert other.incr("touched") == 2
    assert ttls(bucket) == [None] * 4


def test_a_repr_names_the_bucket_without_connecting_or_showing_secrets():
    url, options = "dynamo://127.0.0.1:1", {"bucket": "pages", "credential": "token:secret"}
    assert repr(cachelib.DynamoPyCache(url, **options)) == "<DynamoPyCache bucket='pages'>"
    assert repr(django.DynamoPyCache(url, {"OPTIONS": options})) == "<DynamoPyCache bucket='pages'>"
    region = make_region().configure("dynamo_py", arguments={"url": url, **options})
    assert repr(region.backend) == "<DynamoPyBackend bucket='pages'>"
