"""When a node or a cluster counts as ready."""

from __future__ import annotations

from typing import Any

import pytest

from dyn_cli.dev.readiness import (
    NO_ANSWER,
    why_not_answering,
    why_not_joined,
    why_not_ready,
    why_not_serving,
)
from dynamo_py.wire.client.cluster import NodeStatus, Status

IDS = {"n1": "01", "n2": "02"}


def node(number: int, **changed) -> NodeStatus:
    facts: dict[str, Any] = {
        "membership": "member",
        "state": "up",
        "tokens": 32,
        "weight": 1,
        "incomplete": 0,
    }
    facts |= changed
    return NodeStatus(
        name=f"n{number}",
        id=f"0{number}",
        address="h:1",
        zone="z",
        bytes=0,
        keys=0,
        hints=0,
        **facts,
    )


def status(*nodes: NodeStatus, converged: bool = True) -> Status:
    return Status("dev", 1, "ab", converged, list(nodes), [], 64, 3)


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (status(node(1), node(2)), None),
        (status(node(1), node(2, tokens=0, weight=0)), None),
        (status(node(1), node(2, membership="joining", tokens=0, incomplete=3)), None),
        (status(node(1), node(2, membership="leaving", tokens=0, incomplete=3)), None),
        (None, NO_ANSWER),
        (status(node(1)), "it does not know n2 yet"),
        (status(node(1), node(2, state="suspect")), "n2 is member and suspect"),
        (status(node(1), node(2, membership="joining", state="down")), "n2 is joining and down"),
        (status(node(1), node(2, tokens=0)), "n2 owns no token yet"),
        (status(node(1), node(2, incomplete=3)), "n2 is still copying partitions"),
        (status(node(1), node(2), converged=False), "the nodes do not agree yet"),
    ],
)
def test_a_cluster_is_ready_or_says_why_not(found, reason):
    assert why_not_ready(found, IDS) == reason


def test_nodes_of_another_cluster_with_the_same_names_do_not_count():
    both = status(node(1), node(2))
    assert why_not_ready(both, {"n1": "0a", "n2": "02"}) == "it does not know n1 yet"
    assert why_not_ready(both, {"n1": None, "n2": "02"}) == "it does not know n1 yet"


def test_a_node_answers_if_its_id_is_known_at_its_address():
    assert why_not_answering(None, "01") == NO_ANSWER
    assert why_not_answering(status(node(1)), "01") is None
    for other in ("0a", None):
        assert "another cluster" in str(why_not_answering(status(node(1)), other))


def test_an_added_node_is_let_in_when_it_is_a_member_or_if_staged_when_it_waits():
    waiting = status(node(1), node(2, membership="joining"))
    assert why_not_joined(waiting, "02", is_staged=True) is None
    assert why_not_joined(waiting, "02", is_staged=False) == "it is joining and up"
    assert why_not_joined(status(node(2, tokens=0)), "02", is_staged=False) is None
    assert why_not_joined(None, "02", is_staged=False) == NO_ANSWER


def test_a_node_serves_once_it_has_heard_from_a_majority():
    starting = status(node(1, starting=True), node(2))
    assert why_not_serving(starting, "01") == "it has to hear from a majority of the nodes first"
    assert why_not_serving(starting, "02") is None
    assert why_not_serving(status(node(1, incomplete=3)), "01") is None
    assert why_not_serving(None, "01") == NO_ANSWER
