"""Finds the keys, buckets, nodes and clients in which a symptom's problems concentrate.

The busiest client has the most problems of a fault that affects all clients. So a name *stands out*
only if it has most of the problems, and far more of them than its share of the traffic explains.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.symptoms import NodeProblem, Symptom
from dynamo_py.diagnosis.words import client, nodes_named
from dynamo_py.replica.conflicts import shown_key
from dynamo_py.wire.client.activity import ClientLoad
from dynamo_py.wire.locks import LOCK_PREFIX

STANDS_OUT_FACTOR = 4
"""A name stands out if its figure is this many times the figure of the others."""
EXPECTED_MIN = 2
"""The others must have so much traffic that an even spread would give them this many problems."""

Dimension = Callable[[NodeProblem], str]
"""Names the key, bucket, node or client of a problem. The name is empty if it is unknown."""


def key_of(seen: NodeProblem) -> str:
    """Name the problem's key or lock."""
    key = seen.problem.key
    if key.startswith(LOCK_PREFIX):
        return f"lock {shown_key(key.removeprefix(LOCK_PREFIX))}"
    return f"key {shown_key(key)}" if key else ""


def bucket_of(seen: NodeProblem) -> str:
    """Name the problem's bucket."""
    return f"bucket {seen.problem.bucket}" if seen.problem.bucket else ""


def node_of(seen: NodeProblem) -> str:
    """Name the node that has counted the problem, or that its client has named."""
    return nodes_named([seen.node]) if seen.node else ""


def client_of(seen: NodeProblem) -> str:
    """Name the problem's client."""
    return client(seen.problem.user, seen.problem.host) if seen.problem.host else ""


def outliers(symptom: Symptom, found: Situation, *dimensions: Dimension) -> Iterator[str]:
    """Yield the name that stands out in each dimension that has one. Pass `key_of` first."""
    has_key = False
    for dimension in dimensions:
        name = symptom.main(dimension)
        if name is None or (has_key and dimension in (bucket_of, node_of)):
            continue  # A key determines its bucket and its nodes.
        its_seen = [each for each in symptom.seen if dimension(each) == name]
        its_problems = sum(each.total for each in its_seen)
        its_requests, other_requests = _traffic(dimension, its_seen[0], found)
        if (
            other_requests
            and symptom.total * other_requests >= EXPECTED_MIN * (its_requests + other_requests)
            and its_problems * other_requests
            >= STANDS_OUT_FACTOR * (symptom.total - its_problems) * its_requests
        ):
            has_key |= dimension is key_of
            yield name


def _traffic(dimension: Dimension, seen: NodeProblem, found: Situation) -> tuple[int, int]:
    """Return the current requests that share this dimension's name with ``seen``, and the rest."""
    problem = seen.problem

    def is_its(node: str, load: ClientLoad) -> bool:
        if dimension is client_of:  # A request that is rejected before its login has no user.
            return load.host == problem.host and problem.user in ("", load.user)
        return node == seen.node if dimension is node_of else load.bucket == problem.bucket

    loads = [(node.node, load) for node in found.activity for load in node.clients]
    total = sum(_requests(load) for _, load in loads)
    if dimension is key_of:
        its = sum(dict(node.hot).get(problem.key, 0) for node in found.activity)
        return its, max(1, total - its)  # Other keys exist even if the cluster is idle now.
    its = sum(_requests(load) for node, load in loads if is_its(node, load))
    if dimension is node_of:  # If the cluster is idle now, assume an even spread.
        return its + 1, total - its + len(found.nodes) - 1
    return its, total - its


def _requests(load: ClientLoad) -> int:
    return load.gets + load.puts + load.scans + load.commits
