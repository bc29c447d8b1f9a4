"""The complete table of messages.

The codec can decode a message once its module has been imported. It imports the messages of clients
itself. This module adds the messages between nodes, without which a client starts faster.
"""

from __future__ import annotations

from dynamo_py.wire.codec import CLIENT_TOPICS
from dynamo_py.wire.messages import KINDS
from dynamo_py.wire.peer import (
    anti_entropy,
    ballots,
    change_log,
    home,
    index,
    membership,
    regions,
    replicas,
    roster,
    snapshots,
    tombstones,
    transfers,
)
from dynamo_py.wire.peer import transactions as commit_steps

TOPICS = (
    *CLIENT_TOPICS,
    *(replicas, index, change_log, snapshots, ballots, commit_steps),
    *(membership, anti_entropy, tombstones, roster, transfers, regions, home),
)
"""The modules that declare messages, in the order in which the manual lists them."""

TABLE = dict(sorted(KINDS.items()))
"""All message classes, in the order of their numbers."""
