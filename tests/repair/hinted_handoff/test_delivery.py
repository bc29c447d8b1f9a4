"""Hinted handoff: hints go to the current primaries, paced, and stay until these have confirmed."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from builders import build_context
from dynamo_py.background.repair.hinted_handoff.delivery import PAUSE_MAX_S, SENT_ROWS, HintDelivery
from dynamo_py.background.supervise import Supervisor
from dynamo_py.background.throttle import Throttle
from dynamo_py.causality import decode_record
from dynamo_py.errors import InvalidRequest, NodeUnavailable, StorageError
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.replicas import HandOff, OtherPlacement
from planted_bugs import with_planted_bugs
from single_steps import merge_one

GONE = NodeUnavailable("no connection", outcome="not_applied")
WAIT_S = 60
OWNERS = [1, 2, 3, 0]
"""With N = 2 the primaries of partition 0 are nodes 1 and 2, of 1: 2 and 3, of 2: 3 and 0, …"""


class ScriptedTargets:
    """Targets that confirm after ``delay_s``, once the answers listed for them are used up."""

    def __init__(self, nursery) -> None:
        self._nursery = nursery
        self.delay_s = 0.01
        self.answers: dict[bytes, list[Any]] = {}
        self.took: dict[bytes, dict[bytes, bytes]] = {}
        self.asked: list[tuple[bytes, HandOff]] = []
        self.in_flight = 0
        self.in_flight_max = 0
        self.on_asked = lambda node, message: None

    def ask(self, view, node, message, *, wait_s, on_reply) -> None:
        self.asked.append((node, message))
        self.on_asked(node, message)
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        answers = self.answers.get(node, [])
        answer = answers.pop(0) if answers else Done()
        if answer is GONE:
            self._answer(node, message, answer, on_reply)
        else:
            self._nursery.start_soon(self._later, node, message, answer, on_reply)

    async def _later(self, node, message, answer, on_reply) -> None:
        await trio.sleep(self.delay_s)
        self._answer(node, message, answer, on_reply)

    def _answer(self, node, message, answer, on_reply) -> None:
        self.in_flight -= 1
        if isinstance(answer, Done):
            self.took.setdefault(node, {})[message.key] = message.record
        on_reply(answer)


@pytest.fixture
def start(make_home, nursery, autojump_clock):
    """Makes the delivery of node 0, which `run` starts."""

    def begin(owners=OWNERS) -> Any:
        home = make_home(owners)
        targets = ScriptedTargets(nursery)
        throttle = Throttle()
        published: list[tuple[bytes, ...]] = []
        context = build_context(
            replica=home.replica, peers=targets, throttle=throttle, view=lambda: home.view
        )
        delivery = HintDelivery(context, publish_targets=published.append)
        found = SimpleNamespace(
            home=home,
            targets=targets,
            throttle=throttle,
            published=published,
            delivery=delivery,
            hints=home.replica.hints,
        )

        def run() -> None:
            supervisor = Supervisor(random.Random(1))
            nursery.start_soon(supervisor.supervise, "hints", delivery.run)

        def keep(target, number=0, *, key=b"k", partition=0) -> bytes:
            record = home.record(number)
            merge_one(home.replica, partition, key, record, hinted_for=target)
            return record

        async def wait_empty() -> None:
            with trio.fail_after(WAIT_S):
                while True:
                    hints = home.replica.hints
                    if hints.is_counted and not hints.targets() and not targets.in_flight:
                        return
                    await trio.sleep(0.01)

        found.run, found.keep, found.wait_empty = run, keep, wait_empty
        return found

    return begin


async def test_hints_are_sent_in_key_order_and_deleted_once_confirmed(
    start, node_id, autojump_clock
):
    found = start()
    records = {
        (p, key): found.keep(node_id(2), n, key=key, partition=p)
        for n, (p, key) in enumerate([(1, b"b"), (0, b"c"), (0, b"a")])
    }
    found.run()
    await found.wait_empty()
    asked = [(m.partition, m.key, m.record) for _, m in found.targets.asked]
    assert asked == [(*place, records[place]) for place in [(0, b"a"), (0, b"c"), (1, b"b")]]
    assert {m.placement_digest for _, m in found.targets.asked if not m.partition} == {
        found.home.view.placement.digest(0)
    }
    assert found.delivery.metrics()["hints_delivered_total"] == 3
    await found.home.committer.drain()
    assert found.home.committer.stats().hints == 0


async def test_delivery_continues_after_a_bug_in_handling_a_reply(
    start, node_id, autojump_clock, monkeypatch
):
    found = start()
    found.keep(node_id(2))
    answer = found.targets._answer

    def answer_with_a_bug(*arguments):
        monkeypatch.setattr(found.hints, "replace_targets", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):  # A node logs the error and keeps running.
            answer(*arguments)
        monkeypatch.undo()

    monkeypatch.setattr(found.targets, "_answer", answer_with_a_bug)
    found.run()
    await found.wait_empty()
    assert len(found.targets.asked) == 2


async def test_a_hint_stays_for_the_targets_that_have_not_confirmed(start, node_id, autojump_clock):
    found = start()
    found.home.see(1)
    found.keep(node_id(1))
    found.keep(node_id(2))
    found.run()
    await trio.sleep(5)
    assert found.hints.get(0, b"k").targets == (node_id(1),)
    assert {node for node, _ in found.targets.asked} == {node_id(2)}
    found.home.see()
    found.delivery.notify()
    await found.wait_empty()
    assert found.hints.get(0, b"k") is None


async def test_a_hint_that_changes_while_in_flight_is_sent_again(start, node_id, autojump_clock):
    found = start()
    found.keep(node_id(1), 0)

    def change(node, message):
        found.targets.on_asked = lambda node, message: None
        found.keep(node_id(1), 1)

    found.targets.on_asked = change
    found.run()
    await found.wait_empty()
    assert len(found.targets.asked) == 2
    (record,) = found.targets.took[node_id(1)].values()
    assert len(decode_record(record).siblings) == 2


@pytest.mark.parametrize(
    "answer", [GONE, StorageError("its disk is gone"), InvalidRequest("what?"), OtherPlacement([])]
)
async def test_a_hint_that_is_not_confirmed_is_sent_again(start, node_id, answer, autojump_clock):
    found = start()
    found.targets.answers[node_id(1)] = [answer] * 5
    record = found.keep(node_id(1))
    seen = []
    found.targets.on_asked = lambda node, message: seen.append(found.hints.get(0, b"k").record)
    found.run()
    await found.wait_empty()
    assert seen == [record] * 6


async def test_a_target_that_keeps_failing_is_asked_less_and_less_often(
    start, node_id, autojump_clock
):
    found = start()
    found.targets.answers[node_id(1)] = [GONE] * 1000
    for number in range(50):
        found.keep(node_id(1), key=b"%d" % number)
    found.run()
    await trio.sleep(60)
    assert len(found.targets.asked) < 60 / PAUSE_MAX_S * 3 + 30


async def test_a_refused_record_does_not_hold_up_the_others(start, node_id, autojump_clock):
    found = start()
    keys = [b"%d" % number for number in range(10)]
    for key in keys:
        found.keep(node_id(1), key=key)
    found.targets.answers[node_id(1)] = [InvalidRequest("what?")] * 5
    found.run()
    await found.wait_empty()
    assert sorted(found.targets.took[node_id(1)]) == keys


async def test_a_target_that_goes_down_is_not_asked_until_it_is_up(start, node_id, autojump_clock):
    found = start()
    found.targets.delay_s = 0.5
    for number in range(100):
        found.keep(node_id(1), key=b"%03d" % number)
    found.run()
    await trio.sleep(1)
    found.home.see(1)
    found.delivery.notify()
    await trio.sleep(10)
    asked = len(found.targets.asked)
    assert 0 < asked < 100
    await trio.sleep(60)
    assert len(found.targets.asked) == asked
    found.home.see()
    found.delivery.notify()
    await found.wait_empty()
    assert len(found.targets.took[node_id(1)]) == 100


async def test_a_hint_kept_while_its_target_is_up_is_delivered(start, node_id, autojump_clock):
    found = start()
    found.run()
    await trio.sleep(1)
    found.keep(node_id(1))
    await found.wait_empty()
    assert found.targets.took == {node_id(1): {b"k": found.home.record(0)}}


async def test_hints_in_flight_are_bounded_and_the_throttle_is_asked(
    start, node_id, autojump_clock
):
    found = start()
    for number in range(300):
        found.keep(node_id(1), key=b"%03d" % number)
    found.run()
    await found.wait_empty()
    assert 4 < found.targets.in_flight_max < 64
    assert found.throttle.permits >= 300 / SENT_ROWS
    found.delivery._check()


# --- restarts and damage ------------------------------------------------------------------------


async def test_hints_of_an_earlier_run_are_counted_published_and_delivered(
    start, node_id, autojump_clock
):
    found = start()
    for number in range(20):
        found.keep(node_id(1), key=b"%d" % number)
    found.hints.recount()  # As after a restart.
    assert found.hints.targets() == ()
    found.run()
    await found.wait_empty()
    assert len(found.targets.took[node_id(1)]) == 20
    await trio.sleep(1)
    assert found.published == [(node_id(1),), ()]


async def test_a_holder_that_was_restarted_sends_only_the_hints_that_are_left(
    start, node_id, autojump_clock
):
    found = start()
    found.targets.delay_s = 0.5
    keys = [b"%03d" % number for number in range(100)]
    for key in keys:
        found.keep(node_id(1), key=key)
    with trio.move_on_after(5):
        await found.delivery.run()
    found.delivery._check()
    await trio.sleep(10)
    took = len(found.targets.took[node_id(1)])
    assert 0 < took < 100
    found.hints.recount()  # As after a restart.
    found.targets.asked.clear()
    found.run()
    await found.wait_empty()
    assert sorted(found.targets.took[node_id(1)]) == keys
    assert len(found.targets.asked) == 100 - took


async def test_a_node_without_hints_publishes_an_empty_set_once(start, autojump_clock):
    found = start()
    found.run()
    await trio.sleep(10)
    found.delivery.notify()
    await trio.sleep(10)
    assert found.published == [()]
    assert found.throttle.permits == 0


async def test_a_damaged_hint_is_dropped_and_does_not_keep_the_loop_busy(
    start, node_id, autojump_clock
):
    found = start()
    found.keep(node_id(1), key=b"good")
    damage = RowChange(Space.HINTS, 0, b"bad", b"\x07what")
    found.home.committer.submit([damage], lambda error: None)
    found.hints.recount()
    found.run()
    await found.wait_empty()
    await trio.sleep(10)
    permits = found.throttle.permits
    await trio.sleep(100)
    assert found.throttle.permits == permits
    assert found.hints.lost == 1
    assert found.hints.get(0, b"bad") is None
    assert [m.key for _, m in found.targets.asked] == [b"good"]


# --- targets that are no primaries any more -----------------------------------------------------


async def test_a_target_that_is_no_primary_any_more_is_replaced_by_the_current_primaries(
    start, node_id, autojump_clock
):
    found = start()
    found.home.see(1)
    found.keep(node_id(1))
    found.run()
    await trio.sleep(1)
    found.home.give([3, 2, 3, 0], version=2)
    found.home.see(1)
    found.delivery.on_placement()
    await found.wait_empty()
    assert {node for node, _ in found.targets.asked} == {node_id(2), node_id(3)}
    assert {node: set(took) for node, took in found.targets.took.items()} == {
        node_id(2): {b"k"},
        node_id(3): {b"k"},
    }


@pytest.mark.parametrize("has_tokens", [False, True])
async def test_a_hint_that_is_kept_after_its_targets_removal_goes_to_the_current_primaries(
    start, node_id, has_tokens, autojump_clock
):
    found = start(OWNERS if has_tokens else [3, 2, 3, 0])
    found.home.see(removed=1)
    found.run()
    await trio.sleep(1)
    found.keep(node_id(1))
    if has_tokens:
        await trio.sleep(1)
        found.home.give([3, 2, 3, 0], version=2)
        found.home.see(removed=1)
        found.delivery.on_placement()
    await found.wait_empty()
    assert {node for node, _ in found.targets.asked} == {node_id(2), node_id(3)}


async def test_refused_new_targets_do_not_end_the_deliveries(
    start, node_id, monkeypatch, autojump_clock
):
    found = start()
    found.keep(node_id(1))
    found.home.give([3, 2, 3, 0], version=2)
    replace, refusals = found.hints.replace_targets, [StorageError("full")] * 2

    def refuse(*args, added=(), **others):
        if added and refusals:
            raise refusals.pop()
        return replace(*args, added=added, **others)

    monkeypatch.setattr(found.hints, "replace_targets", refuse)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(found.delivery.run)  # Without a supervisor: an error fails the test.
        await found.wait_empty()
        nursery.cancel_scope.cancel()


async def test_a_hint_that_cannot_be_rewritten_is_sent_again_less_and_less_often(
    start, node_id, monkeypatch, autojump_clock
):
    found = start()
    found.home.see(2)
    found.keep(node_id(1))
    found.keep(node_id(2))

    def refuse(*args, **others):
        raise StorageError("full")

    monkeypatch.setattr(found.hints, "replace_targets", refuse)
    found.run()
    await trio.sleep(60)
    assert 5 < len(found.targets.asked) < 30


async def test_each_current_primary_must_confirm(start, node_id, autojump_clock):
    found = start()
    found.keep(node_id(1))
    found.home.give([3, 2, 3, 0], version=2)
    found.home.see(3)
    found.run()
    await trio.sleep(10)
    assert found.hints.get(0, b"k").targets == (node_id(3),)


async def test_a_holder_that_became_a_primary_merges_the_hint_into_its_own_copy(
    start, node_id, autojump_clock
):
    found = start()
    record = found.keep(node_id(1))
    found.home.give([0, 2, 3, 1], version=2)
    found.home.see(2)
    found.run()
    await trio.sleep(5)
    assert found.home.replica.get(0, b"k") == record
    assert found.hints.get(0, b"k").targets == (node_id(2),)
    found.home.see()
    found.delivery.notify()
    await found.wait_empty()
    assert node_id(1) not in found.targets.took


async def test_a_former_primary_that_is_down_is_replaced_although_that_was_refused_at_first(
    start, node_id, monkeypatch, autojump_clock
):
    found = start()
    found.keep(node_id(1))
    found.home.give([0, 2, 3, 1], version=2)  # This node is a primary: it merges the hint first.
    found.home.see(1, 2)
    replace, refused_at = found.hints.replace_targets, []

    def refuse(*args, **others):
        if len(refused_at) < 2:
            refused_at.append(trio.current_time())
            raise StorageError("full")
        return replace(*args, **others)

    monkeypatch.setattr(found.hints, "replace_targets", refuse)
    found.run()
    await trio.sleep(3 * PAUSE_MAX_S)
    assert refused_at[1] - refused_at[0] >= PAUSE_MAX_S
    assert found.hints.get(0, b"k").targets == (node_id(2),)


async def test_progress_has_backlog_rate_and_remaining_time(start, node_id, autojump_clock):
    found = start()
    found.home.see(2)
    found.keep(node_id(2), key=b"other")
    found.targets.delay_s = 1.0
    for number in range(400):
        found.keep(node_id(1), key=b"%03d" % number)
    found.run()
    await trio.sleep(30)
    one, other = found.delivery.report().kept
    assert (one.target, other.target) == ("n1", "n2")
    assert 0 < one.hints < 400
    assert one.per_minute == pytest.approx(4 * 60, rel=0.1)  # A window of 4, a second each.
    assert one.eta_s == pytest.approx(60 * one.hints / one.per_minute, abs=1)
    assert (other.hints, other.per_minute, other.eta_s) == (1, 0, -1)


# --- the assertions before a target is removed --------------------------------------------------


async def deliver_briefly(found) -> None:
    """Run the delivery in this task, so that its errors reach the test."""
    with trio.move_on_after(1):
        await found.delivery.run()


@with_planted_bugs
async def test_a_hint_stays_if_its_target_knows_another_placement(start, node_id):
    found = start()
    found.keep(node_id(1))
    found.targets.ask = lambda *asked, wait_s, on_reply: on_reply(OtherPlacement([]))
    await deliver_briefly(found)
    assert found.hints.get(0, b"k").targets == (node_id(1),)


@with_planted_bugs
async def test_a_hint_for_a_former_primary_is_stored_for_this_node_and_the_others(start, node_id):
    found = start()
    record = found.keep(node_id(1))
    found.home.give([0, 2, 3, 1], version=2)
    found.home.see(1, 2)
    await deliver_briefly(found)
    assert found.home.replica.get(0, b"k") == record
    assert found.hints.get(0, b"k").targets == (node_id(2),)
