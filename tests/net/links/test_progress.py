"""A link extends timeouts while it makes progress, and checks itself after it was idle."""

from __future__ import annotations

import math

import pytest

from dynamo_py.errors import DeadlineExceeded, NodeUnavailable, Overloaded
from dynamo_py.net.links.handshake import Incoming
from dynamo_py.net.links.link import IDLE_S, LinkCore, LinkOwner
from dynamo_py.net.links.transit_delay import TransitDelay
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.client.values import Fetched, Put, Quorum
from dynamo_py.wire.codec import encode_body
from dynamo_py.wire.frames import FRAME_BYTES_MAX, FrameDecoder
from dynamo_py.wire.levels import LEVEL
from dynamo_py.wire.locks import LOCK_PREFIX
from dynamo_py.wire.messages import NUMBERS, Done, Traced

LARGE = Fetched(bytes(100_000), 0, [], False, 0)
ADD = Put(b"b\0k", b"1", b"", bytes(16), 0, Quorum(), 0, data_type="counter")


class Buffer(bytearray):
    """One direction of a proxy, which accepts any amount immediately."""

    remote = "there"

    def send_later(self, call):
        return True

    def send_now(self, data):
        self.extend(data)
        return len(data)

    def unacknowledged_bytes(self):
        return 0


class Path:
    """Both ends of a link that carries 10 kB/s."""

    def __init__(self, round_trip_s=0.0):
        self._round_trip_s = round_trip_s
        self.now, self.asked, self.replies, self.silences = 1.0, [], [], []
        self.client = self._end(probe=GetRing(), may_drain=True, on_silent=self.silences.append)
        self.node = self._end(handle=lambda link, frames: self.asked.extend(frames))

    def _end(self, **options):
        incoming = Incoming(FrameDecoder(frame_bytes_max=FRAME_BYTES_MAX), TransitDelay(), LEVEL)
        incoming = incoming._replace(round_trip_s=self._round_trip_s)
        return LinkCore(Buffer(), incoming, LinkOwner(lambda: self.now, **options))

    def ask(self, message, until_s=math.inf):
        self.client.request(message, wait_s=2, on_reply=self.replies.append, until_s=until_s)
        self.run(0.1)

    def run(self, seconds):
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            for source, sink in (self.client, self.node), (self.node, self.client):
                source._flush()
                if piece := bytes(source.connection[:1000]):
                    del source.connection[:1000]
                    sink.receive(piece)
            self.client.sweep(self.now)

    def outcomes(self):
        return list(map(type, self.replies))


@pytest.mark.parametrize(("until_s", "outcome"), [(math.inf, Fetched), (8, DeadlineExceeded)])
def test_a_reply_that_keeps_arriving_is_awaited_until_the_limit(until_s, outcome):
    path = Path()
    path.ask(GetRing(), until_s)
    path.node.reply(path.asked[0], LARGE)
    path.run(6.5)
    assert not path.replies
    path.run(4)
    assert path.outcomes() == [outcome]


def test_a_transfer_that_stops_times_out_after_the_usual_wait():
    path = Path()
    path.ask(GetRing())
    path.node.reply(path.asked[0], LARGE)
    path.run(5)
    path.node.connection.clear()
    path.run(2.1)
    assert path.outcomes() == [DeadlineExceeded]


def test_later_replies_do_not_keep_a_dropped_request_waiting():
    path = Path()
    path.ask(GetRing())
    for _ in range(4):
        path.ask(GetRing())
        path.node.reply(path.asked[-1], Fetched(bytes(9000), 0, [], False, 0))
        path.run(0.9)
    assert DeadlineExceeded in path.outcomes()


def test_an_upload_through_a_buffering_proxy_is_not_silent():
    path = Path()
    path.ask(Put(b"b\0k", bytes(100_000), b"", bytes(16), 0, Quorum(), 0))
    path.run(9)
    assert path.silences == path.replies == []


@pytest.mark.parametrize("add", [ADD, Traced("", *encode_body(ADD))])
@pytest.mark.parametrize("fate", ["alive", "reset", "late"])
def test_an_idle_link_gets_an_increment_only_after_a_probe(add, fate):
    path = Path()
    path.run(IDLE_S + 1)
    path.ask(add)
    path.ask(add)
    (probe,) = path.asked
    if fate == "reset":
        path.client.close(NodeUnavailable("reset"))
    path.run(3 if fate == "late" else 0)
    path.node.reply(probe, Done())
    path.run(0.2)
    sent = [frame for frame in path.asked if frame.number == NUMBERS[type(add)]]
    outcomes = [error.outcome for error in path.replies]
    assert (len(sent), outcomes) == ((2, []) if fate == "alive" else (0, ["not_applied"] * 2))


def test_an_increment_without_time_for_a_probe_does_not_wait():
    path = Path(round_trip_s=1.2)
    path.run(IDLE_S + 1)
    path.ask(ADD, until_s=0)
    assert path.asked[-1].number == NUMBERS[Put]


def test_an_increment_fails_unsent_if_the_probe_has_left_too_little_time():
    path = Path()
    path.run(IDLE_S + 1)
    path.ask(ADD, until_s=0)
    path.run(1.2)
    path.node.reply(path.asked[0], Done())
    path.run(0.1)
    path.client.probe()  # A later, faster probe does not release it either.
    path.run(0.1)
    path.node.reply(path.asked[1], Done())
    path.run(0.6)
    assert NUMBERS[Put] not in [frame.number for frame in path.asked]
    assert [error.outcome for error in path.replies] == ["not_applied"]


def test_the_wait_for_a_probe_does_not_shorten_the_attempt():
    path = Path(round_trip_s=1.2)
    path.run(IDLE_S + 1)
    path.ask(ADD, until_s=path.now + 5)
    for index in 0, 1:
        path.run(1.2)
        path.node.reply(path.asked[index], Done())
    path.run(0.1)
    assert path.outcomes() == [Done]


@pytest.mark.parametrize("probe_s", [1.9, IDLE_S + 1])
def test_a_slow_probe_is_not_repeated_and_does_not_end_later_checks(probe_s):
    path = Path()
    path.run(IDLE_S + 1)
    path.client.request(ADD, wait_s=60, on_reply=path.replies.append)
    path.run(0.1)
    path.node.reply(path.asked[0], Done())
    path.now += probe_s
    path.run(0.3)
    assert [frame.number for frame in path.asked] == [NUMBERS[GetRing], NUMBERS[Put]]
    path.node.reply(path.asked[1], Done())
    path.run(IDLE_S + 1)
    path.ask(ADD, until_s=path.now + 5)
    path.run(0.1)
    assert [frame.number for frame in path.asked[2:]] == [NUMBERS[GetRing]]


@pytest.mark.parametrize("has_timely_reply", [False, True])
def test_a_link_with_only_late_replies_rejects_requests_until_a_probe_passes(has_timely_reply):
    path = Path()
    for wait_s in (0.1, 0.1, 0.1, 10 if has_timely_reply else 0.1, 0.1):
        path.client.request(Done(), wait_s=wait_s, on_reply=path.replies.append)
    path.run(0.2)
    for _ in range(5):
        path.node.reply(path.asked.pop(0), Done())
        path.run(0.3)
    path.replies.clear()
    path.ask(ADD, until_s=0)
    path.client.request_all([Done()], wait_s=2, on_reply=lambda _, each: path.replies.append(each))
    assert path.outcomes() == ([] if has_timely_reply else [Overloaded, Overloaded])
    path.node.reply(path.asked[0], Done())
    path.run(0.2)
    path.ask(ADD, until_s=0)
    assert [frame.number for frame in path.asked].count(NUMBERS[Put]) == 1 + has_timely_reply


def test_late_replies_without_a_backlog_do_not_drain_a_link():
    path = Path()
    for _ in range(8):
        path.client.request(Done(), wait_s=0.1, on_reply=lambda _: None)
        path.run(0.4)
        path.node.reply(path.asked.pop(), Done())
        path.run(0.1)
    path.ask(ADD, until_s=0)
    assert [frame.number for frame in path.asked] == [NUMBERS[Put]]


def test_a_draining_link_sends_the_release_of_a_lock():
    path = Path()
    for _ in range(2):
        path.client.request(Done(), wait_s=0.1, on_reply=lambda _: None)
    for _ in range(2):
        path.run(1.2)
        path.node.reply(path.asked.pop(0), Done())
    path.run(0.1)
    for claim in (b"renewed", None):
        path.ask(Put(LOCK_PREFIX + b"k", claim, b"", bytes(16), 0, Quorum(), 0), until_s=0)
    assert path.outcomes() == [Overloaded]
    assert [frame.number for frame in path.asked] == [NUMBERS[GetRing], NUMBERS[Put]]
