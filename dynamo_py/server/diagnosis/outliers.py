"""Finds the keys, buckets, nodes and clients in which a symptom's problems concentrate.

The busiest client has the most problems of a fault that affects all clients. So a name *stands out*
only if it has most of the problems, and far more of them than its share of the traffic explains.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.symptoms import OF_NODES, NodeProblem, Symptom
from dynamo_py.server.diagnosis.words import client, nodes_named
from dynamo_py.storage.replica.conflicts import shown_key
from dynamo_py.wire.client.activity import ClientLoad, NodeActivity
from dynamo_py.wire.locks import LOCK_PREFIX

STANDS_OUT_FACTOR = 4
"""A name stands out if its figure is this many times the figure of the others."""
EXPECTED_MIN = 2
"""The others must have so much traffic that an even spread would give them this many problems."""
_OWN_ERRORS = OF_NODES | {"HTTP 403"}
"""The errors that a node's state or settings cause, even if only one client meets them."""

Dimension = Callable[[NodeProblem], str]
"""Names the key, bucket, node or client of a problem. The name is empty if it is unknown."""


def kind_of(seen: NodeProblem) -> str:
    """Name the problem's error."""
    return seen.problem.kind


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
        if has_key and dimension in (bucket_of, node_of):
            continue  # A key determines its bucket and its nodes.
        if dimension is node_of and _is_bystander(symptom, found):
            continue
        if name := _outlier(symptom, dimension, found.activity, len(found.nodes)):
            has_key |= dimension is key_of
            yield name


def _is_bystander(symptom: Symptom, found: Situation) -> bool:
    """Return whether the main node has merely received the requests of one client or bucket.

    That is the case if it serves the other clients or buckets well, unless the errors are its own,
    or the client has found it slower than other nodes.
    """
    own = found.activity_of.get(symptom.main(lambda each: each.node) or "")
    if not own or symptom.is_reported or symptom.main(kind_of) in _OWN_ERRORS:
        return False
    return any(_outlier(symptom, dimension, [own], 1) for dimension in (bucket_of, client_of))


def _outlier(
    symptom: Symptom, dimension: Dimension, activity: Sequence[NodeActivity], nodes: int
) -> str:
    """Return the name that stands out from the traffic in ``activity``, or an empty string."""
    if (name := symptom.main(dimension)) is None:
        return ""
    its_seen = [each for each in symptom.seen if dimension(each) == name]
    its_problems = sum(each.total for each in its_seen)
    its_requests, other_requests = _traffic(dimension, its_seen[0], activity, nodes)
    stands_out = (
        other_requests
        and symptom.total * other_requests >= EXPECTED_MIN * (its_requests + other_requests)
        and its_problems * other_requests
        >= STANDS_OUT_FACTOR * (symptom.total - its_problems) * its_requests
    )
    return name if stands_out else ""


def _traffic(
    dimension: Dimension, seen: NodeProblem, activity: Sequence[NodeActivity], nodes: int
) -> tuple[int, int]:
    """Return the current requests that share this dimension's name with ``seen``, and the rest."""
    problem = seen.problem

    def is_its(node: str, load: ClientLoad) -> bool:
        if dimension is client_of:  # A request that is rejected before its login has no user.
            return load.host == problem.host and problem.user in ("", load.user)
        return node == seen.node if dimension is node_of else load.bucket == problem.bucket

    loads = [(node.node, load) for node in activity for load in node.clients]
    total = sum(_requests(load) for _, load in loads)
    if dimension is key_of:
        its = sum(dict(node.hot).get(problem.key, 0) for node in activity)
        return its, max(1, total - its)  # Other keys exist even if the cluster is idle now.
    its = sum(_requests(load) for node, load in loads if is_its(node, load))
    if dimension is node_of:  # If the cluster is idle now, assume an even spread.
        return its + 1, total - its + nodes - 1
    return its, total - its


def _requests(load: ClientLoad) -> int:
    return load.gets + load.puts + load.scans + load.commits
