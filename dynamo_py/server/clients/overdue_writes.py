"""Decides whether to reject a write whose client may have given up, or retried on another node.

Such a write would start its TTL again, revive a purged key, or undo a later change. A link rejects
late requests, but tolerates clock drift, which adds up while the link is idle. It marks a request
as *overdue* if only this tolerance has saved it, or if its sender has closed the link meanwhile.

The decision must not wait for anything, because the link's next write would overtake this one.
"""

from __future__ import annotations

from dynamo_py.net.links.trio_link import Link
from dynamo_py.server.clients.jobs import ServingNode
from dynamo_py.wire.key_requests import is_repeatable
from dynamo_py.wire.messages import Message, changes_state


def is_abandoned(node: ServingNode, link: Link, message: Message, overdue_ms: int) -> bool:
    """Return whether ``message`` is an overdue write that clock drift is unlikely to explain."""
    # A retry does not apply a change of a CRDT, so it needs this attempt.
    if not (changes_state(message) and is_repeatable(message)):
        return False
    # The timers notice only a part of a hang.
    has_hung = 1000 * node.timers.longest_pause_s() >= overdue_ms / 2
    return has_hung or link.has_ended() or overdue_ms >= node.forget_after_ms()
