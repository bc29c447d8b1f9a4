"""Compares the replies of a key's replicas, for gets that bypass the coordinator."""

from __future__ import annotations

from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.client.values import Copy, Fetched
from dynamo_py.wire.messages import Message

COPIES_S = 0.1
"""How long a direct get waits for two matching replicas before it falls back to a coordinator. This
is longer than `blocking_sockets.RECEIVE_S`."""


class FirstTwoEqual:
    """Collects the replicas' replies to a get, and reports a result as soon as two of them match.

    A stalled replica therefore does not delay the get, and the get needs no timer.
    """

    def __init__(self, asked: int, answer: OnReply) -> None:
        """``asked`` is the number of replicas that were queried.

        ``answer`` is called with the result, or with the last reply once no two replies can match.
        """
        self._left = asked
        self._answer: OnReply | None = answer
        self._copies: list[Copy] = []
        self.is_busy = False
        """Whether a replica has reported that it is busy with other requests."""

    def __call__(self, reply: Message | DynamoError, /) -> None:
        """Handle the reply of one replica."""
        answer = self._answer
        # `_answer` is cleared once it has been called, so that later replies are ignored.
        if answer is None:
            return
        self._left -= 1
        if isinstance(reply, Copy):
            if reply.is_busy:
                self.is_busy = True
            for other in self._copies:
                if found := agreed(reply, other):
                    self._answer = None
                    answer(found)
                    return
            self._copies.append(reply)
        # A match needs a further reply, and two copies in all. `_left` counts the replies to come.
        may_still_match = self._left and self._left + len(self._copies) >= 2
        if not may_still_match:
            self._answer = None
            answer(reply)


def agreed(one: Copy, other: Copy) -> Fetched | None:
    """Return the result of a get if the replies of two replicas form a quorum, otherwise None."""
    # Both nodes must have the same view of where the key belongs, and the same record. A
    # `placement_digest` of 0 means that the node's replica cannot count towards a quorum.
    is_quorum = (
        one.node != other.node  # Two addresses may lead to one node.
        and one.placement_digest == other.placement_digest != 0
        and one.digest == other.digest
    )
    if not is_quorum:
        return None
    if one.record is None:  # This replica may have sent only the digest.
        one, other = other, one
    # The last three arguments: the nodes that replied, "not degraded", and the number of primaries.
    return Fetched(one.record, one.now_ms, [one.node, other.node], False, 2)
