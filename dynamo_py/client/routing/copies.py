"""Compares the copies of a key that replicas hold, for a get without a coordinator."""

from __future__ import annotations

from dynamo_py.errors import DynamoError
from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.client.values import Copy, Fetched
from dynamo_py.wire.messages import Message


class FirstTwoEqual:
    """Takes the replies of several replicas, and passes on what the first two equal copies give.

    So a replica that pauses holds up no get, and no get needs a timer.
    """

    def __init__(self, asked: int, answer: OnReply) -> None:
        """``answer`` gets the result or, once no two of the ``asked`` can agree, the last reply."""
        self._left = asked
        self._answer: OnReply | None = answer
        self._copies: list[Copy] = []
        self.is_busy = False
        """Whether one of the replicas has other requests to answer."""

    def __call__(self, reply: Message | DynamoError, /) -> None:
        """Take one reply."""
        answer = self._answer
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
        if not self._left or self._left + len(self._copies) < 2:
            self._answer = None
            answer(reply)


def agreed(one: Copy, other: Copy) -> Fetched | None:
    """The result of a get that has compared two copies; None if they do not make a quorum."""
    is_quorum = (
        one.node != other.node  # Two addresses may lead to one node.
        and one.placement_digest == other.placement_digest != 0
        and one.digest == other.digest
    )
    if not is_quorum:
        return None
    if one.record is None:  # It may have sent the digest only.
        one, other = other, one
    return Fetched(one.record, one.now_ms, [one.node, other.node], False, 2)
