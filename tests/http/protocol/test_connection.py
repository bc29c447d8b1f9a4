"""One connection: answers keep the order of the requests, and slow clients are not waited for."""

from __future__ import annotations

import math

import pytest
import trio
import trio.testing

from dynamo_py.errors import NodeUnavailable
from dynamo_py.runtime.loop.timers import Timers
from dynamo_py.server.clients.upload_quota import UploadQuota
from dynamo_py.server.http.protocol.connection import (
    HEAD_S,
    IDLE_S,
    LINGER_S,
    PIPELINED_MAX,
    SLOW_S,
    TRICKLE_BYTES,
    TRICKLE_S,
    UNAUTHENTICATED_S,
    WRITE_S,
    HttpConnection,
    Paused,
)
from dynamo_py.server.http.protocol.exchange import HttpResponse

GET = b"GET /%d HTTP/1.1\r\nHost: h\r\n\r\n"


class Client:
    """The other side of a connection, which reads ``room`` bytes at most."""

    remote = "client"
    handshake_began_s = -math.inf

    def __init__(self) -> None:
        self.read = b""
        self.room = 1 << 30
        self.more_room = trio.Event()
        self.is_told_the_end = False

    def send_later(self, call) -> bool:
        call()
        return True

    def send_now(self, data) -> int:
        taken = bytes(data[: self.room])
        self.read += taken
        self.room -= len(taken)
        return len(taken)

    def end_sending(self) -> None:
        self.is_told_the_end = True

    async def send_all(self, data) -> None:
        while data := data[self.send_now(data) :]:
            await self.more_room.wait()


class Clock:
    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return 1_000_000_000_000


@pytest.fixture
def client():
    return Client()


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def asked():
    """The paths of the requests that were begun."""
    return []


@pytest.fixture
def transfers():
    """The bytes and the seconds of each upload and download that has waited for the client."""
    return []


@pytest.fixture
async def http(client, clock, asked, transfers, nursery):
    return HttpConnection(
        client,
        serve=lambda http, request: asked.append(request.segments[0]),
        clock=clock,
        start=nursery.start_soon,
        on_close=lambda: None,
        upload_quota=lambda: None,
        on_transfer=lambda request, *figures: transfers.append(figures),
    )


async def test_an_answer_has_its_length_and_date(http, client):
    http.receive(GET % 1)
    http.respond(HttpResponse(200, b"hello", {"X-Name": "a\r\nSet-Cookie: b"}))
    assert client.read == (
        b"HTTP/1.1 200 OK\r\nX-Name: a Set-Cookie: b\r\nCache-Control: no-cache\r\n"
        b"Content-Length: 5\r\n"
        b"Date: Sun, 09 Sep 2001 01:46:40 GMT\r\n\r\nhello"
    )


async def test_requests_that_came_together_are_answered_one_after_the_other(http, client, asked):
    http.receive(GET % 1 + GET % 2)
    assert asked == ["1"]
    http.respond(HttpResponse(200, b"first"))
    assert asked == ["1", "2"]
    http.respond(HttpResponse(200, b"second"))
    assert client.read.index(b"first") < client.read.index(b"second")


async def test_a_client_that_sends_on_without_an_answer_is_not_read(http):
    with pytest.raises(Paused):
        http.receive(b"".join(GET % i for i in range(PIPELINED_MAX + 2)))
    while not http.is_idle:
        http.respond(HttpResponse())
    assert http.resumed.is_set


async def test_the_next_request_waits_until_the_client_has_read_the_last_answer(
    http, client, asked
):
    client.room = 10
    http.receive(GET % 1 + GET % 2)
    http.respond(HttpResponse(200, bytes(100_000)))
    await trio.testing.wait_all_tasks_blocked()
    assert asked == ["1"]
    client.room = 1 << 30
    client.more_room.set()
    await trio.testing.wait_all_tasks_blocked()
    assert asked == ["1", "2"]
    assert http.held_bytes == 0


async def test_a_slow_answer_is_logged_but_not_the_wait_for_the_request(
    http, client, clock, caplog
):
    clock.now_s = 60
    http.receive((GET % 1)[:20])
    clock.now_s += 2 * SLOW_S
    http.receive((GET % 1)[20:])
    http.respond(HttpResponse())
    assert not caplog.records
    http.receive(GET % 2)
    clock.now_s += 2 * SLOW_S
    http.respond(HttpResponse())
    assert f"slow request request='' method=GET path=/2 seconds={2 * SLOW_S}" in caplog.text


@pytest.mark.parametrize("is_finished", [True, False])
async def test_an_upload_is_timed_without_the_idle_time_and_the_handler(
    http, clock, transfers, is_finished
):
    http.receive(GET % 1)
    clock.now_s += 30
    http.respond(HttpResponse())
    clock.now_s += 60
    http.receive(b"PUT /1 HTTP/1.1\r\nHost: h\r\nContent-Length: 900\r\n\r\n" + bytes(400))
    clock.now_s += 3
    if is_finished:
        http.receive(bytes(500))
        clock.now_s += 30
        http.respond(HttpResponse())
        clock.now_s += 60
    http.close()
    assert transfers == [(900 if is_finished else 400, 3)]


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_download_is_timed_unless_it_is_a_stream(
    http, client, clock, transfers, nursery, is_stream
):
    async def stream():
        yield bytes(100_000)

    http.receive(GET % 1)
    http.respond(HttpResponse(200, bytes(100_000)))  # The client reads this one immediately.
    client.room = 1000
    http.receive(GET % 2)
    if is_stream:
        nursery.start_soon(http.respond_in_chunks, HttpResponse(200, stream()))
    else:
        http.respond(HttpResponse(200, bytes(100_000)))
    await trio.testing.wait_all_tasks_blocked()
    clock.now_s += 3
    client.room = 1 << 30
    client.more_room.set()
    await trio.testing.wait_all_tasks_blocked()
    assert http.is_idle
    assert [took_s for _, took_s in transfers] == ([] if is_stream else [3])


async def test_continue_is_sent_once_earlier_requests_are_answered(http, client, asked):
    head = b"PUT /2 HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n"
    http.receive(GET % 1 + head)
    assert b"100 Continue" not in client.read
    http.respond(HttpResponse())
    assert client.read.endswith(b"HTTP/1.1 100 Continue\r\n\r\n")
    http.receive(b"a")
    assert asked == ["1", "2"]


async def test_head_gets_the_length_without_the_body(http, client):
    http.receive(b"HEAD /1 HTTP/1.1\r\nHost: h\r\n\r\n")
    http.respond(HttpResponse(200, b"hello"))
    assert b"Content-Length: 5\r\n" in client.read
    assert client.read.endswith(b"\r\n\r\n")


async def pieces():
    for piece in (b"ab", b"", b"c"):
        yield piece


@pytest.mark.parametrize(
    ("version", "end"),
    [(b"1.1", b"\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"), (b"1.0", b"\n\r\nabc")],
)
async def test_a_body_in_pieces_comes_in_chunks_or_ends_the_connection(http, client, version, end):
    http.receive(b"GET /1 HTTP/%b\r\nHost: h\r\n\r\n" % version)
    await http.respond_in_chunks(HttpResponse(200, pieces()))
    assert client.read.endswith(end)
    await trio.testing.wait_all_tasks_blocked()
    assert http.is_closed == (version == b"1.0")


async def test_a_request_that_cannot_be_read_is_answered_before_the_end(http, client, clock):
    http.receive(GET % 1 + b"nonsense\r\n\r\n" + GET % 2)
    http.respond(HttpResponse(200, b"first"))
    assert client.read.count(b"HTTP/1.1 ") == 2
    assert b"Connection: close" in client.read
    assert client.is_told_the_end, "it need not wait until the connection is closed"
    http.sweep(clock.now_s)
    assert not http.is_closed
    http.sweep(clock.now_s + LINGER_S)
    assert http.is_closed


async def test_who_shows_no_login_has_less_time_for_the_next_request(http, client, clock):
    for status, idle_s in ((401, UNAUTHENTICATED_S), (200, IDLE_S)):
        http.receive(GET % 1)
        http.respond(HttpResponse(status))
        http.sweep(clock.now_s + idle_s)
        assert not http.is_closed
    http.receive(GET % 1)
    http.respond(HttpResponse(401))
    http.sweep(clock.now_s + UNAUTHENTICATED_S + 1)
    assert http.is_closed


async def test_the_time_for_the_first_request_starts_when_the_handshake_gets_its_turn(http, client):
    for began_s, now_s in ((math.inf, 40), (50, 50 + UNAUTHENTICATED_S)):
        client.handshake_began_s = began_s
        http.sweep(now_s)
        assert not http.is_closed
    http.sweep(51 + UNAUTHENTICATED_S)
    assert http.is_closed


async def test_a_connection_ends_on_which_nothing_is_answered_without_encryption(http, client):
    http.receive(GET % 1)
    http.respond(HttpResponse(426))
    assert b"Connection: close" in client.read
    await trio.testing.wait_all_tasks_blocked()
    assert http.is_closed


async def test_a_slow_head_is_refused_and_a_silent_client_left_after_a_while(http, client, clock):
    http.receive(GET % 1)
    clock.now_s = 1000
    http.sweep(clock.now_s)  # The node's own time is not the client's.
    http.respond(HttpResponse())
    http.sweep(clock.now_s + IDLE_S)
    assert not http.is_closed
    http.receive(b"GET / HT")
    http.sweep(clock.now_s + HEAD_S + 1)
    assert b"408 Request Timeout" in client.read


@pytest.mark.parametrize("idle_s", [0, 10, 29, 200])
async def test_a_slow_head_is_refused_on_time_whenever_it_has_begun(http, client, clock, idle_s):
    def wait(seconds: float) -> None:
        for _ in range(int(seconds)):
            clock.now_s += 1
            if clock.now_s >= http.sweep_at_s:
                http.sweep(clock.now_s)

    http.receive(GET % 1)
    http.respond(HttpResponse())
    client.read = b""
    wait(idle_s)
    http.receive(b"GET / HT")
    wait(HEAD_S)
    assert not client.read
    wait(1)
    assert b"408 Request Timeout" in client.read
    wait(LINGER_S)
    assert http.is_closed


async def test_a_head_that_comes_byte_by_byte_is_read_once_a_line_may_end(
    http, client, clock, asked
):
    gathered, unread = [], b""
    client.gather = gathered.append
    client.may_contain = lambda text: text in unread
    request = GET % 1
    http.receive(request[:1])
    http.receive(request[1:2])
    assert gathered == []
    clock.now_s += TRICKLE_S + 0.1
    http.receive(request[2:3])
    http.sweep(clock.now_s)
    assert gathered == [TRICKLE_BYTES]
    unread = request[3:]
    http.sweep(clock.now_s)
    assert gathered == [TRICKLE_BYTES, 1]
    http.receive(request[3:])
    assert asked == ["1"]


async def test_a_body_that_comes_byte_by_byte_is_read_once_all_of_it_is_there(
    http, client, clock, asked
):
    gathered = []
    client.gather = gathered.append
    http.receive(b"PUT /1 HTTP/1.1\r\nHost: h\r\nContent-Length: 100\r\n\r\n")
    clock.now_s += TRICKLE_S + 0.1
    http.receive(b"a")
    http.receive(bytes(TRICKLE_BYTES - 1))
    assert gathered == [TRICKLE_BYTES, 100 - TRICKLE_BYTES]
    http.receive(bytes(100 - TRICKLE_BYTES))
    assert asked == ["1"]
    assert gathered[2:] == [1]  # The next request may be shorter.


async def test_a_body_may_take_longer_the_larger_it_is(http, client, clock):
    http.receive(
        b"PUT /1 HTTP/1.1\r\nHost: h\r\nContent-Length: 9000000\r\n\r\n" + bytes(8_000_000)
    )
    http.sweep(clock.now_s + 400)
    assert not client.read
    http.sweep(clock.now_s + 600)
    assert b"408" in client.read


async def test_a_large_body_is_read_once_there_is_room_for_it(client, clock, asked, nursery):
    room = UploadQuota(clock.monotonic, Timers(clock.monotonic), quota_bytes=1_000_000)
    first, second = (
        HttpConnection(
            client,
            serve=lambda http, request: asked.append(request.segments[0]),
            clock=clock,
            start=nursery.start_soon,
            on_close=lambda: None,
            upload_quota=lambda: room,
            on_transfer=lambda request, size_bytes, took_s: None,
        )
        for _ in range(2)
    )
    head = b"PUT /%d HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 900000\r\n\r\n"
    first.receive(head % 1)
    assert client.read.count(b"100 Continue") == 1
    with pytest.raises(Paused):
        second.receive(head % 2)
    assert not second.resumed.is_set
    first.receive(bytes(900_000))
    assert asked == ["1"]
    first.respond(HttpResponse())
    assert second.resumed.is_set
    assert client.read.count(b"100 Continue") == 2
    second.receive(bytes(900_000))
    second.respond(HttpResponse())
    room._check()


async def test_a_connection_whose_client_does_not_read_is_closed(http, client, autojump_clock):
    client.room = 0
    http.receive(GET % 1)
    http.respond(HttpResponse(200, b"hello"))
    await trio.sleep(WRITE_S + 1)
    assert http.is_closed


async def test_a_client_that_has_sent_all_still_gets_its_answer(http, client):
    http.receive(GET % 1)
    http.client_ended()
    assert not http.is_closed
    http.respond(HttpResponse(200, b"hello"))
    assert client.is_told_the_end  # At once, though trio may have its turn later.
    await trio.testing.wait_all_tasks_blocked()
    assert client.read.endswith(b"hello")
    assert http.is_closed


@pytest.mark.parametrize("request_", [GET % 1, b"nonsense\r\n\r\n"])
async def test_a_connection_ends_with_its_last_answer_once_the_client_sends_no_more(
    http, client, request_
):
    flushes = []
    client.send_later = lambda call: flushes.append(call) or True
    http.receive(request_)
    if http._current is not None:
        http.respond(HttpResponse(200, b"hello"))
    http.client_ended()  # Before the answer was sent.
    flushes[0]()
    await trio.testing.wait_all_tasks_blocked()
    assert client.read.startswith(b"HTTP/1.1 ")
    assert http.is_closed


async def test_a_lost_connection_ends_a_body_that_goes_on(http, nursery):
    async def endless():
        await trio.sleep_forever()
        yield b""

    http.receive(GET % 1)
    nursery.start_soon(http.respond_in_chunks, HttpResponse(200, endless()))
    await trio.testing.wait_all_tasks_blocked()
    http.client_ended()
    assert http.is_closed


async def test_a_lost_connection_is_closed_while_the_rest_is_sent(http, client):
    async def fail(data):
        raise NodeUnavailable("lost")

    client.room, client.send_all = 0, fail
    http.receive(GET % 1)
    http.respond(HttpResponse(200, b"hello"))
    await trio.testing.wait_all_tasks_blocked()
    assert http.is_closed
