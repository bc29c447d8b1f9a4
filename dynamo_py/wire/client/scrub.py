"""Scrubs, which verify the data on the nodes' disks."""

from __future__ import annotations

from typing import NamedTuple

from dynamo_py.wire.messages import Counter, Message, Request, message, request
from dynamo_py.wire.rights import READ_ALL


class NodeScrub(NamedTuple):
    """The progress and the findings of one node's scrub."""

    node: str
    """The name of the node."""
    run: Counter
    """The id of the scrub. It changes if the node has restarted, and has begun a new scrub."""
    is_finished: bool
    """Whether the node has verified all its data since this scrub was requested."""
    rows: Counter
    """The number of rows that the scrub has verified so far."""
    rows_total: Counter
    """The approximate number of rows to verify, or 0 while the node finishes an earlier scrub."""
    damage: list[str]
    """Descriptions of the damage that the node has. A long list is shortened."""
    repaired: list[str]
    """Descriptions of the damage that the node has begun to repair since the previous scrub."""
    advice: str
    """The operator's next step, or empty if ``damage`` is empty."""


@message(211, since=4)
class ScrubReport(Message, frozen=True):
    """The reply to `Scrub`."""

    nodes: list[NodeScrub]
    """One entry for each node that replied."""
    older: list[str]
    """The names of the nodes whose release cannot scrub."""
    silent: list[str]
    """The names of the other nodes that did not reply."""


@request(210, changes_state=False, needs=READ_ALL, nodes_ask=True, since=4)
class Scrub(Request[ScrubReport], frozen=True):
    """Make nodes verify all their stored data, or ask for their progress. The reply is immediate.

    If the sender is another node, the request concerns only the receiving node.
    """

    prefix: bytes
    """Empty, because a scrub covers all data. A client of level 4 that sends a prefix without the
    right to scrub gets an empty report instead of an error."""
    nodes: list[str]
    """The names of the nodes, or an empty list for all members."""
    runs: list[tuple[str, Counter]]
    """Empty to begin new scrubs. To ask for their progress, send the ``node`` and ``run`` of each
    entry in the previous reply. A node that is not listed begins a scrub."""
