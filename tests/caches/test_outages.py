"""A cache fails immediately while no node answers, and only then. It reconnects by itself."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from dynamo_py import sync
from dynamo_py.caches import cachelib, outages, stores
from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, Overloaded, QuorumNotMet
from ports import address_for_restarts


@pytest.fixture
def site(monkeypatch):
    """A node and a connected cache. The clock of the cache's breaker moves only with ``now_s``."""
    monkeypatch.setattr(stores, "_stores", {})
    monkeypatch.setattr(outages, "ROUND_S", 0.02)
    for name in ("SILENCE_S_MAX", "QUICK_S"):  # A busy machine must not look like an outage.
        monkeypatch.setattr(outages, name, 60)
    with ExitStack() as stack:

        def start(address):
            return stack.enter_context(sync.open_node(None, listen=address, partitions=4))

        site = SimpleNamespace(now_s=0.0, start=start, address=address_for_restarts())
        site.node = start(site.address)
        monkeypatch.setattr(stores, "RealClock", SimpleNamespace(monotonic=lambda: site.now_s))
        site.url = f"dynamo://{site.address}?timeout=50"
        site.cache, site.breaker = cachelib.DynamoPyCache(site.url), stores.breaker_at(site.url)
        site.cache.set("a", "old")
        site.store = stack.enter_context(stores.store_at(site.url))
        site.now_s += 100
        yield site
        site.breaker.watch(lambda: None)  # Ends any check.
        stores.store_at(site.url).close()


def fail(site, error):
    def call():
        raise error

    with pytest.raises(type(error)):
        site.breaker.watch(call)


def start_outage(site):
    site.node.close()
    fail(site, NodeUnavailable("no connection"))
    with pytest.raises(NodeUnavailable, match="fails immediately"):
        site.cache.get("a")


@pytest.mark.parametrize("is_forked", [False, True])
def test_a_cache_fails_without_waiting_until_a_new_cluster_answers(site, monkeypatch, is_forked):
    start_outage(site)
    if is_forked:
        monkeypatch.setattr(outages, "process_id", lambda: -1)
    assert site.cache.get_many() == site.cache.set_many({"a": 1}) == []
    with pytest.raises(NodeUnavailable, match="fails immediately") as raised:
        cachelib.DynamoPyCache(site.url).inc("n")
    assert raised.value.outcome == "not_applied"

    answered, on_answer = threading.Event(), site.breaker._on_answer
    monkeypatch.setattr(site.breaker, "_on_answer", lambda: (on_answer(), answered.set()))
    site.start(site.address)
    assert answered.wait(60)
    assert site.cache.add("a", "new")
    assert stores.store_at(site.url).low_level.requests.default_timeout.call_s == 50


def test_a_slow_call_is_no_outage_and_opens_no_store(site):
    fail(site, DeadlineExceeded("no answer"))
    assert site.cache.get("a") == "old"
    assert stores.store_at(site.url) is site.store


def test_slow_nodes_are_no_outage_if_only_the_given_address_is_down(site, monkeypatch):
    def refuse(timeout_s, is_wanted):
        attempts.release()
        raise NodeUnavailable("connection refused")

    attempts = threading.Semaphore(0)
    monkeypatch.setattr(site.breaker, "_ping", lambda *_: None)  # Its answer is on the way.
    monkeypatch.setattr(site.breaker.source, "reopen", refuse)
    fail(site, DeadlineExceeded("no answer"))
    # At most two attempts run concurrently, so one has ended before the third.
    assert all(attempts.acquire(timeout=60) for _ in range(3))
    assert not site.breaker._check.decided.is_set()


def test_rejections_and_timeouts_among_successes_start_no_check(site):
    site.node.close()  # A check would find an outage.
    fail(site, Overloaded("busy"))
    fail(site, QuorumNotMet("too few", required=2))
    site.breaker.admit()
    site.breaker.watch(lambda: None)
    fail(site, DeadlineExceeded("no answer"))
    site.breaker.admit()


def test_an_outage_is_forgotten_once_it_is_no_longer_checked(site):
    start_outage(site)
    site.now_s += outages.UNUSED_S_MAX + 1
    site.breaker.admit()


@pytest.mark.slow
def test_a_cluster_that_was_recreated_between_two_calls_costs_no_timeout(site):
    site.store.low_level.requests.default_timeout.set(float("inf"))
    site.cache.get("a")  # A recent success must not delay the check.
    site.node.close()
    site.start(site.address)
    with pytest.raises(NodeUnavailable, match="another cluster"):
        site.cache.get("a")
    assert site.cache.add("a", "new")
