"""What the frameworks promise of one key, held by eight threads that use it at the same time."""

from __future__ import annotations

import threading
from collections import Counter

import pytest
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

from dynamo_py.caches import cachelib, django

THREADS = 8
EACH = 12


@pytest.fixture
def django_cache(store, request):
    return django.DynamoPyCache(store, {"OPTIONS": {"bucket": request.node.name}})


@pytest.fixture
def flask_cache(store, request):
    return cachelib.DynamoPyCache(store, bucket=request.node.name)


def together(*calls) -> Counter:
    """Have each of eight threads make one of the calls, in turns; counts the results."""
    results: list[tuple[str, object]] = []
    errors: list[Exception] = []
    begin = threading.Barrier(THREADS)

    def work(number: int) -> None:
        call = calls[number % len(calls)]
        try:
            begin.wait()
            for _ in range(EACH):
                results.append((call.__name__, call()))
        except Exception as error:
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not errors
    return Counter(results)


@pytest.mark.parametrize("first", [0, 1, -7])
def test_each_addition_counts_while_others_touch_the_number(django_cache, first):
    def incr():
        django_cache.incr("visits")

    def touch():
        return django_cache.touch("visits", 60)

    def is_there():
        return "visits" in django_cache

    django_cache.set("visits", first)
    done = together(incr, touch, incr, is_there)
    assert django_cache.get("visits") == first + done["incr", None]
    assert done["touch", True] == done["is_there", True] == 2 * EACH


def test_each_attempt_counts_from_the_first_that_adds_the_number(django_cache):
    def attempt():
        return django_cache.add("login", 1) or bool(django_cache.incr("login"))

    assert together(attempt) == {("attempt", True): THREADS * EACH}
    assert django_cache.get("login") == THREADS * EACH


@pytest.mark.parametrize("value", [1, "text"])
def test_one_of_all_that_add_a_key_is_told_so(django_cache, flask_cache, value):
    for cache in (django_cache, flask_cache):
        cache.delete("lock")

        def add(cache=cache):
            return cache.add("lock", value)

        assert together(add)["add", True] == 1


def test_a_number_that_is_replaced_is_never_missing(flask_cache):
    def replace():
        return flask_cache.set("stock", 0) and flask_cache.set("stock", 5)

    def replace_many():
        return flask_cache.set_many({"stock": 5, "other": 1})

    def is_there():
        return flask_cache.get("stock") is not None

    flask_cache.set("stock", 5)
    done = together(replace, is_there, lambda: bool(flask_cache.inc("stock")), is_there)
    assert done["is_there", True] == THREADS * EACH // 2


@pytest.mark.slow
def test_a_number_that_was_set_counts_on_from_there(flask_cache):
    def inc():
        return flask_cache.inc("visits") > 0

    def reset():
        return flask_cache.set("visits", 1_000_000)

    together(inc, reset, inc, inc)
    assert flask_cache.get("visits") >= 1_000_000
    flask_cache.set("visits", 0)
    together(inc)
    assert flask_cache.get("visits") == THREADS * EACH


@pytest.mark.parametrize("earlier", [b"41", b"!\x80\x04K).", None])
def test_numbers_of_earlier_releases_count_too(flask_cache, store, earlier):
    bucket = store.bucket(flask_cache._entries._name, codec="raw")

    def inc():
        return flask_cache.inc("visits") > 0

    def inc_by_an_earlier_release():
        return bucket.counter("visits").add(1) > 0

    if earlier is None:
        bucket.counter("visits").add(41)
    else:
        bucket.overwrite("visits", earlier)
        flask_cache.inc("visits", 0)
    together(inc, inc_by_an_earlier_release)
    assert bucket.get("visits").one() == 41 + THREADS * EACH


def test_a_touch_brings_no_older_value_back(django_cache):
    def replace():
        for version in range(5 * EACH):
            django_cache.set("page", version * [0])

    django_cache.set("page", [])
    writer = threading.Thread(target=replace)
    writer.start()
    versions = []
    while writer.is_alive():
        assert django_cache.touch("page", 60)
        versions.append(len(django_cache.get("page")))
    assert versions == sorted(versions)
    assert len(django_cache.get("page")) == 5 * EACH - 1


def test_a_touch_never_undoes_a_delete(django_cache):
    for key in map(str, range(EACH)):
        django_cache.set(key, "session", 60)
        toucher = threading.Thread(target=django_cache.touch, args=(key, 600))
        toucher.start()
        django_cache.delete(key)
        toucher.join()
        assert key not in django_cache


def test_what_is_deleted_is_gone_while_others_add_to_it(flask_cache):
    def inc():
        flask_cache.inc("visits")

    def delete():
        flask_cache.delete("visits")

    flask_cache.set("visits", 1_000_000)
    together(inc, inc, inc, delete)
    assert (flask_cache.get("visits") or 0) <= THREADS * EACH


def test_dogpile_finds_a_value_while_it_is_replaced(store, request):
    arguments = {"nodes": store, "bucket": request.node.name, "ttl": 60}
    region = make_region().configure("dynamo_py", arguments=arguments)

    def replace():
        region.set("report", {"year": 2026})

    def is_there():
        return region.get("report") is not NO_VALUE

    replace()
    assert together(replace, is_there)["is_there", True] == THREADS * EACH // 2
