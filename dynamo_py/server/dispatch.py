"""Which part of a node answers which request.

Each part offers a table from the class of a message to the method that answers it. When the node
starts, `one_table` makes one of them all, in which every request has exactly one answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, TypeVar

from msgspec.structs import replace

from dynamo_py.net.links.link import OnReply
from dynamo_py.wire.codec import NUMBERS, decode_body
from dynamo_py.wire.frames import Frame
from dynamo_py.wire.messages import DECLARED, Message, Traced

TRACED = NUMBERS[Traced]
OF_CLIENTS = frozenset(kind for kind in NUMBERS if DECLARED[kind].needs is not None)
OF_NODES = frozenset(kind for kind in NUMBERS if DECLARED[kind].nodes_ask)

ClientHandlers = dict[type[Message], Callable[..., Awaitable[Message]]]
"""Methods that get a client's message, and return the answer or raise an error."""
NodeHandler = Callable[[Any, OnReply], None]
"""Gets a node's message, and calls what it gets with it once: now or later, with the answer or an
error."""
NodeHandlers = dict[type[Message], NodeHandler]
H = TypeVar("H")


def one_table(
    *offers: Mapping[type[Message], H], of: Collection[type[Message]] | None = None
) -> dict[type[Message], H]:
    """All ``offers`` as one table.

    Raises `TypeError` if two of them answer the same message or, where there is an ``of``, unless
    they answer exactly those.
    """
    table: dict[type[Message], H] = {}
    for offer in offers:
        if twice := _names(table.keys() & offer.keys()):
            raise TypeError(f"two parts of the node answer {twice}")
        table |= offer
    if of is not None and (missing := _names(of - table.keys())):
        raise TypeError(f"no part of the node answers {missing}")
    if of is not None and (unasked := _names(table.keys() - of)):
        raise TypeError(f"nobody may ask {unasked}, which a part of the node answers")
    return table


def _names(kinds: Collection[type[Message]]) -> str:
    return ", ".join(sorted(kind.__name__ for kind in kinds))


def without_trace(frame: Frame) -> Frame:
    """The request in a `Traced`, for nodes that record no traces; raises `ProtocolError`."""
    traced = decode_body(frame.number, frame.body)
    assert isinstance(traced, Traced)
    return replace(frame, number=traced.number, body=traced.body)
