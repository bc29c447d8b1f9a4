"""The order and the concurrency of the pages of scans."""

from __future__ import annotations

import math

import pytest
import trio
import trio.testing

from dynamo_py.errors import Overloaded
from dynamo_py.server.clients.page_turns import STALL_S, TURNS_MAX, TURNS_MIN, PageTurns

PAGE_S = 0.002
ANN = ("ann", "web1", 0)


class Pages:
    def __init__(self, nursery) -> None:
        self.nursery = nursery
        self.has_gets, self.requests_max = False, 4096
        self.probes, self.lag_s = False, 0.0
        self.started, self.rejected, self.reading = [], [], 0
        self.turns = PageTurns(
            trio.current_time,
            lag_s=lambda: self.lag_s,
            answered=lambda: len(self.started) * self.has_gets,
            requests_max=lambda: self.requests_max,
            start_task=lambda work: self.probes and nursery.start_soon(work),
        )

    async def add(self, clients, read_s=PAGE_S, timeout_s=5.0):
        for client in clients:
            self.nursery.start_soon(self.read, client, read_s, timeout_s)
        await trio.testing.wait_all_tasks_blocked()

    async def read(self, client, read_s=PAGE_S, timeout_s=5.0):
        try:
            turn = await self.turns.take(*client, trio.current_time() + timeout_s)
        except Overloaded:
            self.rejected.append(client)
            return
        self.started.append(client)
        self.reading += 1
        await trio.sleep(read_s)
        self.reading -= 1
        self.turns.record_read(read_s)
        self.turns.end(turn)
        self.turns._check()


@pytest.fixture
async def pages(nursery):
    return Pages(nursery)


async def test_a_lone_scan_never_waits_even_beside_gets(pages, autojump_clock):
    pages.has_gets = True
    await pages.add([ANN] * TURNS_MAX)
    assert pages.reading == TURNS_MAX


@pytest.mark.parametrize(
    ("noisy", "quiet"),
    [
        ([("ann", f"web{n}", n) for n in range(100)], ("bob", "web1", 0)),
        ([("ann", "web1", n) for n in range(100)], ("ann", "web2", 0)),
        ([ANN] * 100, ("ann", "web1", 1)),
    ],
)
async def test_a_quiet_user_host_or_connection_overtakes_a_noisy_one(
    pages, autojump_clock, noisy, quiet
):
    await pages.add(noisy)
    with trio.fail_after(2.5 * PAGE_S):
        await pages.read(quiet)


@pytest.mark.parametrize(
    ("has_gets", "read_s", "reading"),
    [(False, PAGE_S, TURNS_MAX), (True, PAGE_S, TURNS_MIN), (True, 0.02, TURNS_MIN + 6)],
)
async def test_many_pages_yield_to_gets_unless_they_wait_for_the_network(
    pages, autojump_clock, has_gets, read_s, reading
):
    pages.has_gets = has_gets
    await pages.add([ANN] * 100, read_s)
    await trio.sleep(3.5 * read_s)
    assert pages.reading == reading


async def test_yielding_does_not_make_pages_time_out(pages, autojump_clock):
    pages.has_gets = True
    await pages.add([ANN] * 100, timeout_s=20 * PAGE_S)
    await trio.sleep(20 * PAGE_S)
    assert len(pages.started) == 100


async def test_stuck_pages_do_not_block_other_pages(pages, autojump_clock, monkeypatch):
    monkeypatch.setattr("dynamo_py.server.clients.page_turns.EXTRA_TURNS_MAX", 0)
    pages.probes = True
    await pages.add([ANN] * 100, math.inf)
    with trio.fail_after(2 * STALL_S):
        await pages.read(("bob", "web1", 0))


async def test_pages_that_are_slow_because_of_lag_keep_their_turns(pages, autojump_clock):
    pages.probes, pages.lag_s = True, 0.1
    for _ in range(3):
        await pages.add([ANN] * TURNS_MAX, math.inf)
        await trio.sleep(10 * STALL_S)
    assert pages.reading == TURNS_MAX


async def test_a_full_queue_rejects_only_the_clients_that_fill_it(pages, autojump_clock):
    pages.requests_max = 20
    await pages.add([ANN] * (TURNS_MAX + 11))
    await pages.read(("bob", "web1", 0))
    assert pages.rejected == [ANN]


async def test_a_late_or_cancelled_page_leaves_the_queue(pages, autojump_clock):
    await pages.add([ANN] * TURNS_MAX, math.inf)
    await pages.read(ANN, timeout_s=PAGE_S)
    with trio.move_on_after(PAGE_S):
        await pages.read(ANN)
    assert (pages.rejected, pages.turns.waiting, pages.turns.urgent) == ([ANN], 0, 0)
    pages.turns._check()


@pytest.mark.parametrize(("step_s", "started"), [(0.001, 40), (0.005, TURNS_MAX)])
async def test_only_a_loop_without_lag_gives_extra_turns(pages, mock_clock, step_s, started):
    pages.probes = True
    await pages.add([ANN] * 40, math.inf)
    for _ in range(round(0.9 * STALL_S / step_s)):
        mock_clock.jump(step_s * 1.001)
        await trio.testing.wait_all_tasks_blocked()
    assert len(pages.started) == started
