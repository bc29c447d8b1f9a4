"""Rejects records that were sent before this node entered a partition, or their sender left one.

No barrier waits for such records, so they may be older than a purged tombstone. A sender that still
wants them stored echoes the challenge, and sends them again
(N5 of docs/design/neighbourhoods.md).

The *challenge* is a number that this node changes at each such event. A sender's *echo* is the
latest challenge that it has repeated on its link.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.storage.replica.roster.gate import PartitionGate
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.roster import LinkChallenge

_Handler = Callable[[Any, OnReply], None]


def if_fresh(handler: _Handler, gate: PartitionGate, links: IncomingLinks, link: Link) -> _Handler:
    """Wrap ``handler``, so that it runs only if the echo on ``link`` is current.

    Otherwise the reply is the challenge. Call this as soon as the records arrive. They may then
    have to wait for the disk, and an echo that arrives meanwhile must not count for them.
    """
    sender = links.node_of(link)
    echo = links.echo_of(link)

    def handle(asked: Message, reply: OnReply) -> None:
        if sender is not None and gate.is_fresh(sender, echo):
            handler(asked, reply)
        else:
            reply(LinkChallenge(gate.challenge))

    return handle
