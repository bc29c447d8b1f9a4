"""Messages that can be decoded, and whose values nobody sends: a node answers or refuses them.

`ODD_MESSAGES=100000` tries so many, of other seeds each time.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

import dynamo_py
from dynamo_py.errors import DynamoError, InvalidRequest
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.link import LinkOwner, one_by_one
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.net.links.trio_link import Link
from dynamo_py.wire.client.values import Quorum
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, Frame, FrameDecoder
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.peer.membership import Gossip

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "wire.json").read_text())
THAT_END_IT = ("ChangeMachine", "ChangeMember", "CommitChanges", "DrainNode", "Table")
"""Right messages with these names remove the node, or have it refuse clients."""
THIS_NODES = {"partition": 0, "placement_digest": 0, "data_type": "", "quorum": Quorum()}
"""Fields by which else most messages would be refused at once."""

COUNT = int(os.environ.get("ODD_MESSAGES", "3000"))
SEED = random.randrange(2**32) if "ODD_MESSAGES" in os.environ else 1

ODD: dict[type, list[Any]] = {
    int: [
        0,
        1,
        -1,
        3,
        4,
        255,
        2**16,
        2**31,
        2**32 - 1,
        2**32,
        2**63 - 1,
        2**63,
        2**64 - 1,
        -(2**63),
    ],
    str: ["", "a", "\0", "b\0k", "é" * 100, "x" * 5000, "map", "counter", "default"],
    bytes: [
        b"",
        b"\0",
        b"b\0k",
        b"b\0",
        b"\0k",
        b"\xff" * 16,
        b"2" * 16,
        b"\x01\x92",
        b"x" * 70_000,
    ],
    bool: [True, False],
    float: [0.0, -1.0, float("nan"), float("inf"), 1e300],
}


class Sink:
    """A connection whose other side reads everything."""

    remote = "127.0.0.1:1"

    def send_later(self, call: Any) -> bool:
        call()
        return True

    def send_now(self, data: bytes) -> int:
        return len(data)

    def tolerate_stalls(self):
        self.tolerates_stalls = True

    def has_ended(self) -> bool:
        return False

    def unacknowledged_bytes(self) -> int:
        return 0


def for_this_node(value: Any) -> Any:
    """``value`` with fields that a node with few partitions takes."""
    if isinstance(value, list):
        return [for_this_node(each) for each in value]
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {name: for_this_node(getattr(value, name)) for name in value.__struct_fields__}
    return type(value)(**fields | {name: THIS_NODES[name] for name in fields if name in THIS_NODES})


SAMPLES = {
    name: encode_body(for_this_node(decode_body(each["number"], bytes.fromhex(each["bytes"]))))
    for name, each in VECTORS["messages"].items()
    if name not in THAT_END_IT
}
"""The number and the body of each message."""


def odd(value: Any, draw: random.Random) -> Any:
    """``value`` with about one odd part."""
    if isinstance(value, list) and value and draw.random() < 0.9:
        at = draw.randrange(len(value))
        return [*value[:at], odd(value[at], draw), *value[at + 1 :]]
    if isinstance(value, list):
        return draw.choice([[], value * 2, value * 40])
    if isinstance(value, dict) and value and draw.random() < 0.9:
        name = draw.choice(list(value))
        return {**value, name: odd(value[name], draw)}
    if value is None or draw.random() < 0.05:
        return draw.choice(ODD[draw.choice(list(ODD))])
    return draw.choice(ODD.get(type(value), [None]))


def odd_frames(draw: random.Random) -> Iterator[Frame]:
    for number, sample in SAMPLES.values():
        value = msgspec.msgpack.decode(sample)
        for _ in range(draw.randint(0, 3)):
            value = odd(value, draw)
        body = msgspec.msgpack.encode(value)
        yield Frame(number, 0, 1, draw.choice([1, 20, 2**32 - 1]), 0, body)


async def test_a_message_that_clients_do_not_send_is_refused(tmp_path):
    async with dynamo_py.open_node(data_dir=tmp_path, partitions=4) as embedded:
        with pytest.raises(InvalidRequest, match="Gossip is no request of clients"):
            await embedded.node.requests.ask(Gossip(b"rumour"), timeout_s=5)


@pytest.mark.slow
async def test_no_message_meets_an_unexpected_error(tmp_path, caplog):
    draw = random.Random(SEED)
    async with dynamo_py.open_node(data_dir=tmp_path, name="n1", partitions=4) as embedded:
        node = embedded.node
        node.unexpected_errors.are_fatal = True
        for _ in range(COUNT // (2 * len(SAMPLES)) + 1):
            for handle in (node.requests.handle, one_by_one(node.peer_service.requests.handle)):
                for frame in odd_frames(draw):
                    link = Link(
                        Sink(),
                        Incoming(
                            FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL
                        ),
                        LinkOwner(trio.current_time, handle=handle),
                    )
                    with suppress(DynamoError):
                        link._receive_frames([frame])
                await trio.lowlevel.checkpoint()
        await embedded.store.bucket("b").put("k", b"v")
        node._check()
