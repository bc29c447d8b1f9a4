"""Links from other nodes: a newer one replaces older ones, whose requests are not handled."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest
import trio
import trio.testing

from builders import build_links, build_listener
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.incoming_links import IncomingLinks
from dynamo_py.net.links.link import LinkOwner, NoTimestamps
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.net.links.trio_link import Link
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from dynamo_py.wire.handshake import PEER, Identity, hello_from_peer
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Done
from dynamo_py.wire.peer.membership import GetTable

A, B = b"a" * 16, b"b" * 16


def test_older_links_of_the_same_node_are_closed_and_no_other_links(new_pair):
    incoming_links = IncomingLinks()
    links = [_idle_link(new_pair()[0]) for _ in range(5)]
    for link, node in zip(links, (A, B, A, A, A), strict=True):
        incoming_links.add(link, node)
    incoming_links.remove(links[2])
    incoming_links.close_older(links[3])
    assert [link.lost is not None for link in links] == [True, False, False, False, False]


def test_an_unknown_link_closes_no_other(new_pair):
    incoming_links = IncomingLinks()
    link, other = (_idle_link(new_pair()[0]) for _ in range(2))
    incoming_links.add(link, A)
    incoming_links.close_older(other)
    assert link.lost is None


def test_links_of_chosen_nodes_are_closed(new_pair):
    incoming_links = IncomingLinks()
    links = [_idle_link(new_pair()[0]) for _ in range(3)]
    for link, node in zip(links, (A, B, A), strict=True):
        incoming_links.add(link, node)
    assert incoming_links.close_if(lambda node: node == A, NodeUnavailable("gone")) == [A]
    assert [link.lost is not None for link in links] == [True, False, True]


def _idle_link(connection) -> Link:
    return Link(
        connection,
        Incoming(FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL),
        LinkOwner(lambda: 0.0, handle=lambda link, frames: None),
    )


class LateConnection:
    """A connection whose link is closed just as a request arrives."""

    remote = "late:1"
    is_encrypted = False
    certificate = None

    def __init__(self) -> None:
        self.link: Link

    def send_now(self, data: bytes | memoryview) -> int:
        """Send nothing: all data goes through `send_all`."""
        return 0

    def send_later(self, call: Callable[[], None]) -> bool:
        """Make no call: the link wakes a task to send."""
        return False

    async def receive_some(self, max_bytes: int) -> bytes:
        await trio.lowlevel.cancel_shielded_checkpoint()
        self.link.close(NodeUnavailable("closed"))
        number, body = encode_body(GetTable())
        return encode_frame(number, body, request_id=1)

    async def receive_each(self, take: Callable[[bytes], None], max_bytes: int) -> None:
        take(await self.receive_some(max_bytes))

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


async def test_a_request_that_arrives_on_a_closed_link_is_not_handled():
    connection, handled = LateConnection(), []
    connection.link = Link(
        connection,
        Incoming(FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL),
        LinkOwner(trio.current_time, handle=lambda link, frames: handled.extend(frames)),
    )
    await connection.link.run()
    assert handled == []


async def test_a_node_that_is_removed_during_its_handshake_is_refused(
    network, environment, autojump_clock, caplog
):
    incoming_links, removed = IncomingLinks(), set[bytes]()

    def is_removed(node: bytes) -> bool:
        found = node in removed
        removed.add(node)  # False before the handshake is answered, True afterwards.
        return found

    listener = build_listener(
        await network.listen("n1:1"),
        role=PEER,
        identity=lambda: Identity(B, "n1", "dynamo", None),
        monotonic=trio.current_time,
        timestamps=NoTimestamps(),
        handle=lambda link, frames: pytest.fail("a request of a removed node was handled"),
        incoming_links=incoming_links,
        is_removed=is_removed,
    )
    hello = hello_from_peer(Identity(A, "n2", "dynamo", None))
    refused: list[str] = []
    links = build_links(
        environment,
        hello=lambda address: hello,
        timestamps=NoTimestamps(),
        handle=lambda link, frames: None,
        on_refused=lambda address, error: refused.append(f"{address} {type(error).__name__}"),
    )
    with caplog.at_level(logging.INFO):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.run)
            nursery.start_soon(links.run)
            links.keep(["n1:1"])
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
    assert refused
    assert set(refused) == {"n1:1 NodeRemoved"}
    assert "node n2 is removed from cluster 'dynamo'" in caplog.text


async def test_a_listener_adds_links_in_the_order_of_their_handshakes(
    network, environment, autojump_clock
):
    incoming_links, handled = IncomingLinks(), []

    def handle(link, frames):
        handled.append(link)
        incoming_links.close_older(link)
        link.reply(frames[0], Done())

    listener = build_listener(
        await network.listen("n1:1"),
        role=PEER,
        identity=lambda: Identity(B, "n1", "dynamo", None),
        monotonic=trio.current_time,
        timestamps=NoTimestamps(),
        handle=handle,
        incoming_links=incoming_links,
    )
    hello = hello_from_peer(Identity(A, "n2", "dynamo", None))

    def links() -> Links:
        return build_links(
            environment,
            hello=lambda address: hello,
            timestamps=NoTimestamps(),
            handle=lambda link, frames: None,
        )

    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        older, newer = links(), links()
        for each in (older, newer):
            nursery.start_soon(each.run)
            await each.wait_connected("n1:1")
        assert await older.ask("n1:1", GetTable(), wait_s=5) == Done()
        assert newer.is_connected("n1:1"), "an older link does not close a newer one"
        assert await newer.ask("n1:1", GetTable(), wait_s=5) == Done()
        await trio.testing.wait_all_tasks_blocked()
        first = handled[0]
        assert first.lost is not None
        nursery.cancel_scope.cancel()
    assert not incoming_links._nodes
