"""A client reports its own problems promptly and cheaply, and blames no node for its own pauses."""

from __future__ import annotations

import math
from collections import Counter
from itertools import cycle, islice

import pytest
import trio

from clients import CLIENTS
from dynamo_py.client.problems.delays import TICK_S, WATCH_S, Delays
from dynamo_py.client.problems.reports import UNSENT_S_MAX, ProblemReports
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    InvalidRequest,
    Locked,
    QuorumNotMet,
    SomeFailed,
    WrongState,
)
from dynamo_py.wire.client.buckets import Buckets
from dynamo_py.wire.client.vitals import DELAYED_S, REPORTED_PROBLEMS_MAX

KEY = b"carts\0secret"


class Client:
    """The two counters, with a clock, a link and an event loop that the test controls."""

    def __init__(self):
        self.now_s, self.is_connected, self.sent, self.tick = 0.0, True, [], None
        self.reports = ProblemReports(lambda: self.now_s, self.offer)
        self.delays = Delays(lambda: self.now_s, self.reports, self.repeat)

    def offer(self, report):
        if self.is_connected:
            self.sent.append(report.problems)
        return self.is_connected

    def repeat(self, tick, delay_s):
        assert self.tick is None
        self.tick = tick

    async def wait(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.now_s += TICK_S
            if self.tick and await self.tick() is None:
                self.tick = None

    async def request(self, took_s, operation="get", *, is_blocked=False):
        began_s = self.now_s
        if is_blocked:
            self.now_s += took_s
        else:
            await self.wait(took_s)
        if took_s >= self.delays.noted_from_s:
            self.delays.note(b"n2", operation, KEY, began_s, took_s)

    @property
    def totals(self):
        totals = Counter()
        for each in (each for report in self.sent for each in report):
            totals[each.kind, each.scope, each.node] += each.times
        return totals


def test_a_burst_takes_few_reports_and_at_most_a_third_of_it_waits():
    client = Client()
    for count in range(1, 10_001):
        client.reports.count("slow", "get", KEY)
        assert client.totals.total() >= (count if count <= 3 else count * 2 / 3)
    assert len(client.sent) == 22
    client.reports.send()
    assert client.totals == {("slow", b"carts\0", b""): 10_000}
    assert client.reports.due_s == math.inf


def test_only_errors_that_a_node_may_have_missed_count_and_each_counts_once():
    client, timeout = Client(), DeadlineExceeded("")
    normal = ConditionFailed(""), WrongState(""), QuorumNotMet("", required=2), Locked("")
    for error in (*normal, timeout, timeout, SomeFailed({"k": InvalidRequest("")})):
        client.reports.failed("put", KEY, error)
    assert client.totals == {
        ("DeadlineExceeded", b"carts\0", b""): 1,
        ("InvalidRequest", b"carts\0", b""): 1,
    }


@pytest.mark.parametrize(("later_s", "kept"), [(10, REPORTED_PROBLEMS_MAX), (UNSENT_S_MAX + 1, 0)])
def test_a_client_without_a_link_keeps_a_bounded_table_for_a_while(later_s, kept):
    client = Client()
    client.is_connected = False
    for number in range(100):
        client.reports.count("NodeUnavailable", "get", b"b%d\0" % number)
    client.now_s, client.is_connected = later_s, True
    assert client.reports.due_s <= later_s
    client.reports.send()
    assert client.totals.total() == kept


@pytest.mark.parametrize("took_s", [0.3, 1.2])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_a_node_is_slow_only_if_the_own_event_loop_was_running(took_s, is_blocked):
    async def main():
        for _ in range(15):
            await client.request(took_s, is_blocked=is_blocked)
            await client.wait(TICK_S)

    client = Client()
    trio.run(main)
    expected = ("slow", b"carts\0", b"n2") if took_s > 1 else ("delayed", b"", b"n2")
    assert list(client.totals) == ([] if is_blocked else [expected])


@pytest.mark.parametrize(("puts", "reported"), [(0, {"get"}), (9, {"request"})])
def test_delayed_gets_are_reported_as_gets_only_if_they_are_frequent_themselves(puts, reported):
    async def main():
        for _ in range(30):
            for operation in ["get", *["put"] * puts]:
                await client.request(0.3, operation)

    client = Client()
    trio.run(main)
    assert {each.operation for report in client.sent for each in report} == reported


def test_the_delayed_gets_of_a_client_with_few_requests_are_reported_as_gets():
    async def main():
        for operation in ["get", "put"] * 20:
            await client.request(0.9, operation)

    client = Client()
    trio.run(main)
    assert {each.operation for report in client.sent for each in report} == {"get", "request"}


def test_one_delayed_get_does_not_dilute_the_delays_of_another_node():
    async def main():
        await client.request(0.3)
        await client.request(0.3)
        for took_s in [0.3] * 12 + [0.01] * 1000:
            began_s = client.now_s
            await client.wait(took_s)
            client.delays.note(b"n3", "put", KEY, began_s, took_s)

    client = Client()
    trio.run(main)
    assert [each.operation for report in client.sent for each in report] == ["request"]


@pytest.mark.parametrize("operation", ["get", "put"])
@pytest.mark.parametrize(
    ("pattern", "pause_s", "is_reported"),
    [
        ([0.8], 1, True),
        ([0.3], 60, True),
        ([0.3, 0, 0, 0], 0, True),
        ([0.3] * 3 + [0] * 27, 0.25, False),
    ],
    ids=["few requests", "one a minute", "exactly a quarter", "a tenth"],
)
def test_the_share_of_delays_decides_at_any_rate(operation, pattern, pause_s, is_reported):
    async def main():
        await client.request(0.3, operation)
        for _ in range(3):  # The first delay has only started the watch.
            await client.request(0, operation)
        for took_s in islice(cycle(pattern), 8 if pause_s == 60 else 150):
            await client.wait(pause_s)
            await client.request(took_s, operation)

    client = Client()
    trio.run(main)
    assert bool(client.sent) is is_reported


@pytest.mark.parametrize(("idle_s", "reported"), [(0, 5), (10, 0)])
def test_a_client_that_closes_reports_only_its_current_delays(idle_s, reported):
    async def main():
        for _ in range(6):
            await client.request(0.4)
        await client.wait(idle_s)
        await client.request(0)
        assert client.sent == []

    client = Client()
    trio.run(main)
    client.delays.finish()
    assert client.totals.total() == reported


def test_delayed_gets_do_not_hold_back_the_report_of_delayed_puts():
    async def main():
        for operation in ["get", "put", "put", "put"] * 3:
            await client.request(0.45, operation)

    client = Client()
    trio.run(main)
    assert [each.operation for report in client.sent for each in report] == ["request"]


def test_the_windows_of_departed_nodes_are_forgotten():
    async def main():
        for number in range(50):
            await client.wait(WATCH_S / 2)
            client.delays.note(b"%d" % number, "put", KEY, client.now_s - 0.3, 0.3)

    client = Client()
    trio.run(main)
    assert len(client.delays._windows) <= 3


def test_rare_delays_are_not_reported_and_their_watch_ends():
    async def main():
        await client.request(0.1)
        assert client.tick is None
        for number in range(100):
            await client.request(0 if number % 5 else 0.3)
        assert client.tick is not None
        await client.wait(WATCH_S + 1)
        await client.request(0)

    client = Client()
    trio.run(main)
    assert (client.sent, client.tick, client.delays.noted_from_s) == ([], None, DELAYED_S)


@pytest.mark.parametrize("run", CLIENTS.values(), ids=CLIENTS)
@pytest.mark.parametrize("cluster_elsewhere", [1], indirect=True)
def test_every_client_reports_without_a_reply_and_sends_the_rest_on_close(run, cluster_elsewhere):
    async def main(store):
        for _ in range(4):
            with pytest.raises(InvalidRequest):
                await store.bucket("carts").put("secret", "not bytes")

    (node,) = cluster_elsewhere.nodes
    node.script = lambda message: Buckets([])
    run(main, node.address)
    reports = [node.reports.get(timeout=30) for _ in range(4)]
    assert reports == [(0, [("InvalidRequest", "put", b"carts\0", b"", 1, 0)])] * 4
