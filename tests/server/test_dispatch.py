"""A node starts only where each request has exactly one answer."""

from __future__ import annotations

import pytest

import dynamo_py
from dynamo_py.server.admin import administration
from dynamo_py.server.dispatch import OF_CLIENTS, OF_NODES, one_table
from dynamo_py.server.peers import peer_requests
from dynamo_py.wire.client.cluster import GetHints, GetRing, GetStatus
from dynamo_py.wire.client.values import Get, Put
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import GetTable


def test_the_parts_of_a_node_make_one_table():
    table = one_table({Get: 1}, {Put: 2, GetRing: 3}, of={Get, Put, GetRing})
    assert table == {Get: 1, Put: 2, GetRing: 3}


def test_a_request_that_two_parts_answer_is_refused():
    with pytest.raises(TypeError, match="two parts of the node answer Put"):
        one_table({Get: 1, Put: 2}, {Put: 3})


def test_a_request_that_no_part_answers_is_refused():
    with pytest.raises(TypeError, match="no part of the node answers GetRing, Put"):
        one_table({Get: 1}, of={Get, Put, GetRing})


def test_an_answer_to_what_nobody_may_ask_is_refused():
    with pytest.raises(TypeError, match="nobody may ask GetTable"):
        one_table({Get: 1, GetTable: 2}, of={Get})


def test_some_requests_come_from_clients_and_from_nodes():
    assert {GetHints, Put} <= OF_CLIENTS & OF_NODES
    assert {GetStatus, GetRing} <= OF_CLIENTS - OF_NODES


@pytest.mark.parametrize("module", [administration, peer_requests])
async def test_a_node_does_not_start_while_a_request_has_no_answer(monkeypatch, tmp_path, module):
    asked = "OF_CLIENTS" if module is administration else "OF_NODES"
    monkeypatch.setattr(module, asked, getattr(module, asked) | {Done})
    with pytest.raises(TypeError, match="no part of the node answers Done"):
        async with dynamo_py.open_node(data_dir=tmp_path / "n", partitions=1):
            pytest.fail("the node has started")
