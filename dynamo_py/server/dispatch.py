"""The dispatch tables that map each request type to its handler.

Each component of a node provides a table from message classes to handlers. When the node starts,
`one_table` merges these tables and checks that every request has exactly one handler.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from msgspec.structs import replace

from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.wire.codec import decode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import DECLARED, NUMBERS, Message, Traced
from dynamo_py.wire.topics import TABLE

TRACED = NUMBERS[Traced]
OF_CLIENTS = frozenset(kind for kind in TABLE.values() if DECLARED[kind].needs is not None)
OF_NODES = frozenset(kind for kind in TABLE.values() if DECLARED[kind].nodes_ask)

ClientHandlers = dict[type[Message], Callable[..., Awaitable[Message]]]
"""Handlers for client requests, by message class. Each returns the reply or raises an error."""
NodeHandler = Callable[[Any, OnReply], None]
"""A handler for a request from another node. It receives the message and a callback, which it must
call exactly once, immediately or later, with the reply or an error."""
NodeHandlers = dict[type[Message], NodeHandler]
FrameHandlers = dict[type[Message], Callable[[Link, Frame, Any], None]]
"""Handlers that need the link of another node. Each receives the link, the frame and the decoded
message, and sends any reply itself."""
Report = Callable[[Any], Message]
"""Answers a request immediately, with a report about this node."""


def one_table[H](
    *offers: Mapping[type[Message], H], of: Collection[type[Message]] | None = None
) -> dict[type[Message], H]:
    """Merge the handler tables in ``offers`` into one table.

    Raises `TypeError` if two tables handle the same message class. If ``of`` is given, it also
    raises `TypeError` unless the merged table handles exactly those classes.
    """
    table: dict[type[Message], H] = {}
    for offer in offers:
        if duplicates := _names(table.keys() & offer.keys()):
            raise TypeError(f"two parts of the node answer {duplicates}")
        table |= offer
    if of is not None and (missing := _names(of - table.keys())):
        raise TypeError(f"no part of the node answers {missing}")
    if of is not None and (unexpected := _names(table.keys() - of)):
        raise TypeError(f"nobody may ask {unexpected}, which a part of the node answers")
    return table


def _names(kinds: Collection[type[Message]]) -> str:
    return ", ".join(sorted(kind.__name__ for kind in kinds))


def without_trace(frame: Frame) -> Frame:
    """Unwrap the request in a `Traced` frame, for nodes that do not record traces.

    Raises `ProtocolError` if the frame is malformed.
    """
    traced = decode_body(frame.number, frame.body)
    assert isinstance(traced, Traced)
    return replace(frame, number=traced.number, body=traced.body)
