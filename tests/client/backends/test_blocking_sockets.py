"""A pooled link tells a late reply from a connection that a NAT has dropped."""

from __future__ import annotations

import socket

import pytest

from dynamo_py.client.backends.blocking_sockets import BlockingLink, Socket
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.link import LinkOwner
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, REPLY, FrameDecoder, encode_frame
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.messages import Done


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_link_is_kept_after_a_timeout_only_if_its_late_reply_arrives(is_answered):
    near, far = socket.socketpair()
    incoming = Incoming(FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL)
    with near, far:
        now = 1.0
        link = BlockingLink(Socket(near, "there", None), incoming, LinkOwner(lambda: now))
        now = 60.0
        link.request(GetRing(), wait_s=0.1, on_reply=ignore)
        link.flush()
        link.unused_since_s = now = 60.2
        link.sweep(now)
        assert link.catch_up()
        if is_answered:
            far.sendall(encode_frame(*encode_body(Done()), flags=REPLY, request_id=1))
        now = 62.0
        assert link.catch_up() == is_answered
