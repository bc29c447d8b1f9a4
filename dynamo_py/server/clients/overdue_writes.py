"""Decides whether to reject a write whose client may have given up, or retried on another node.

Such a write would start its TTL again, revive a purged key, or undo a later change. A link rejects
late requests, but tolerates clock drift, which adds up while the link is idle. It marks a request
as *overdue* if only this tolerance has saved it, or if its sender has closed the link meanwhile.

The decision must not wait for anything, because the link's next write would overtake this one.
"""

from __future__ import annotations

from dynamo_py.net.links.trio_link import Link
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.wire.key_requests import is_repeatable
from dynamo_py.wire.messages import Message, changes_state

OVERDUE_S_MAX = 60.0
"""Maximum delay that may count as clock drift. By default, a key can be purged after this time."""


def is_abandoned(timers: Timers, link: Link, message: Message, overdue_ms: int) -> bool:
    """Return whether ``message`` is an overdue write that clock drift is unlikely to explain."""
    # A retry does not apply a change of a CRDT, so it needs this attempt.
    if not (changes_state(message) and is_repeatable(message)):
        return False
    overdue_s = overdue_ms / 1000
    # The timers notice only a part of a hang.
    has_hung = timers.longest_pause_s(within_s=overdue_s) >= overdue_s / 2
    return has_hung or link.has_ended() or overdue_s >= OVERDUE_S_MAX
