"""Proposals and change logs stay on a node while other nodes or readers may need them."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from builders import build_context
from dynamo_py.background.copying import proposal_handover
from dynamo_py.background.copying.departing_logs import DepartingLogs
from dynamo_py.background.copying.former_logs import FormerLogs
from dynamo_py.background.copying.log_handover import LogHandover
from dynamo_py.background.copying.proposal_handover import ProposalHandover
from dynamo_py.errors import NodeUnavailable
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.storage.replica.change_log.rows import Coverage
from dynamo_py.wire.peer.change_log import LogsTaken
from home_node import make_home, node  # noqa: F401
from planted_bugs import with_planted_bugs

P = 0
"""A partition of nodes 1 and 2. The node under test is node 0."""


@pytest.fixture
def home(make_home, autojump_clock):  # noqa: F811
    return make_home([1, 2, 1, 2])


@pytest.fixture
def log(home):
    """A change log that is complete after time 15, with stored entries at the times 10 and 20."""
    log = ChangeLog(home.committer, hybrid_now=lambda: 100, wall_ms=int)
    home.committer.number_batches(log.entries.rows_for_batch)
    log.entries.pack(P, [(10, b"early")])
    log.entries.pack(P, [(20, b"late")])
    log.cover(P, Coverage(15))
    return log


def keys_in(log):
    return [key for _, key in log.entries.read(P, 0, 100, 10).entries]


async def is_dropped(home, monkeypatch, is_in_sync) -> bool:
    """Try to drop this node's proposals. ``is_in_sync`` returns the reply of a primary."""

    async def ask(peers, view, primary, request):
        return SimpleNamespace(complete=is_in_sync(primary))

    monkeypatch.setattr(proposal_handover, "ask", ask)
    proposals = Mock()
    handover = ProposalHandover(proposals, None, lambda: home.view)
    with suppress(NodeUnavailable):
        await handover.drop(P, is_needed=lambda: False)
    return proposals.drop.called


@with_planted_bugs
async def test_proposals_stay_until_every_primary_is_in_sync(home, monkeypatch):
    assert not await is_dropped(home, monkeypatch, lambda primary: primary != node(2))
    assert await is_dropped(home, monkeypatch, lambda primary: True)


@with_planted_bugs
async def test_proposals_stay_if_their_node_becomes_a_primary_meanwhile(home, monkeypatch):
    def regain(primary):
        home.give([0, 1, 2, 1], version=2)
        return True

    assert not await is_dropped(home, monkeypatch, regain)


@with_planted_bugs
async def test_a_former_log_runs_until_every_primary_has_taken_it(home, log):
    takers = {node(1)}

    def ask(view, primary, offer, *, wait_s, on_reply):
        on_reply(LogsTaken([P] if primary in takers else []))

    peers = SimpleNamespace(ask=ask)
    context = build_context(replica=home.replica, peers=peers, view=lambda: home.view)
    former = FormerLogs(context, log, None, is_receiving=lambda partition: False)
    with trio.move_on_after(1):
        await former.offer()
    assert P in log.coverage
    takers.add(node(2))
    with trio.move_on_after(1):
        await former.offer()
    assert P not in log.coverage


@with_planted_bugs
async def test_extending_a_log_deletes_only_the_entries_before_its_start(home, log):
    await log.wait_flushed()
    departing = DepartingLogs(build_context(view=lambda: home.view), None, log)
    await departing._clear_before_start(P, log.coverage[P])
    assert keys_in(log) == [b"late"]


@with_planted_bugs
async def test_a_transfer_deletes_no_entry_of_a_running_log(home, log):
    await log.wait_flushed()
    handover = LogHandover(log, None, lambda: home.view, trio.lowlevel.checkpoint, None)
    assert not await handover._clear(P, trio.lowlevel.checkpoint)
    assert keys_in(log) == [b"early", b"late"]
