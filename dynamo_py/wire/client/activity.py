"""Activity: request latencies, errors and the busiest keys."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from dynamo_py.wire.messages import Counter, Message, Request, message, part, request
from dynamo_py.wire.rights import ANY_USER, EVERYTHING, Rights

PAST_STEP_S = 5
PAST_STEPS_MAX = 120
"""Maximum number of intervals in `NodeActivity.past`. Together they cover ten minutes."""


class KeyFigure(NamedTuple):
    """A key together with a count or a size. The field that lists it says what the number means."""

    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    figure: Counter
    """The count, or the size in bytes."""


class ErrorCount(NamedTuple):
    """Stats for one kind of error that client requests have failed with since the node started."""

    kind: str
    """The name of the error, as in `Failure.kind`."""
    errors: Counter
    """The number of errors of this kind."""
    last: str
    """The message of the most recent error. Empty unless the user may read all keys."""
    age_ms: Counter
    """The time since the most recent error."""


class SlowRequest(NamedTuple):
    """A get or put that took more than 50 ms."""

    what: str
    """The operation: ``get`` or ``put``."""
    key: bytes
    """The routing key: the bucket name, a NUL byte and the key."""
    age_ms: Counter
    """The time since the request finished."""
    stages: list[tuple[str, Counter]]
    """The steps of the request. Each has a description and the microseconds since the previous
    step."""


@part(fields_before=(10, 10))
class NodeActivity(NamedTuple):
    """Stats about the client requests that one node coordinates."""

    node: str
    """The name of the node."""
    window_ms: Counter
    """The length of the period over which ``gets``, ``puts`` and ``hot`` were measured."""
    gets: list[tuple[Counter, Counter]]
    """A histogram of get latencies, as pairs of a latency in microseconds and the number of gets
    that took about that long. The latencies are rounded to steps that are about 20% apart."""
    puts: list[tuple[Counter, Counter]]
    """A histogram of put latencies, in the same format as ``gets``."""
    in_flight: Counter
    """The number of client requests that the node is currently processing."""
    errors: list[ErrorCount]
    """The errors since the node started, with one entry per kind."""
    hot: list[KeyFigure]
    """The keys with the most gets and puts, each with its number of requests."""
    large: list[KeyFigure]
    """The keys with the largest values that have passed through this node, each with the size of
    the value in bytes."""
    siblings: list[KeyFigure]
    """Keys for which this node stores several conflicting values (siblings), each with the number
    of values."""
    slow: list[SlowRequest]
    """The most recent slow requests, newest first."""
    past: list[tuple[Counter, Counter]] = []
    """The number of gets and the number of puts that completed in each 5-second interval of the
    last ten minutes, oldest first. The node counts these even when no client is watching."""
    hot_groups: list[KeyFigure] = []
    """The groups in sorted buckets with the most gets and puts. Each ``key`` consists of the bucket
    name, a NUL byte and the group name."""
    large_groups: list[KeyFigure] = []
    """The largest groups of sorted buckets on this node, each with its approximate number of
    keys."""


@message(103, since=1)
class Activity(Message, frozen=True):
    """The reply to `GetActivity`."""

    nodes: list[NodeActivity]
    """The stats of each node that replied."""
    silent: list[str]
    """The names of the members that did not reply."""


def _visible_activity(user: str, rights: Rights, asked: Message, answer: Activity) -> Activity:
    if EVERYTHING in rights.read:
        return answer
    return replace(answer, nodes=[_with_readable_keys(node, rights) for node in answer.nodes])


def _with_readable_keys(node: NodeActivity, rights: Rights) -> NodeActivity:
    """Return ``node`` without the keys that the user may not read.

    Error messages are removed too, because they can mention any key.
    """

    def readable(keys: list[KeyFigure]) -> list[KeyFigure]:
        return [each for each in keys if each.key.startswith(rights.read)]

    return node._replace(
        errors=[each._replace(last="") for each in node.errors],
        hot=readable(node.hot),
        large=readable(node.large),
        siblings=readable(node.siblings),
        hot_groups=readable(node.hot_groups),
        large_groups=readable(node.large_groups),
        slow=[each for each in node.slow if each.key.startswith(rights.read)],
    )


@request(102, changes_state=False, needs=ANY_USER, shows=_visible_activity, nodes_ask=True, since=1)
class GetActivity(Request[Activity], frozen=True):
    """Request the latencies, errors and busiest keys of client requests on all nodes.

    A node measures latencies and counts keys for 30 seconds after each such request, so the first
    reply has no such data. Send the request repeatedly to keep the measurement running. If the
    sender is another node, the reply covers only the receiving node.
    """
