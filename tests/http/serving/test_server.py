"""The server's bounds, and what it does with the answers of handlers."""

from __future__ import annotations

import gzip
import math
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trio.testing

from dynamo_py.errors import Overloaded
from dynamo_py.net.tcp.real_environment import TcpTransport, in_thread
from dynamo_py.runtime.loop.event_loop import current_phases
from dynamo_py.runtime.loop.real_clock import RealClock
from dynamo_py.server.http.protocol.exchange import (
    HttpError,
    HttpRequest,
    HttpResponse,
    text_response,
)
from dynamo_py.server.http.protocol.responses import is_compressible
from dynamo_py.server.http.serving.failures import problem_of, slow_transfer_of
from dynamo_py.server.http.serving.routes import Routes
from dynamo_py.server.http.serving.server import SWEEP_BATCH_SIZE, SWEEP_S, HttpServer

REQUEST = b"GET /%b HTTP/1.1\r\nHost: localhost\r\n%b\r\n"
LARGE = b"a" * 100_000


async def handle(request):
    match request.segments:
        case ["error"]:
            raise HttpError(418, "no coffee")
        case ["busy"]:
            raise Overloaded("too much", retry_after=2.5)
        case ["broken"]:
            raise ValueError("oops")
        case ["large"]:
            return HttpResponse(200, LARGE, {"ETag": '"a"'})
        case ["endless"]:
            return HttpResponse(200, bytes(32 * 1024 * 1024))
    return text_response("hello")


@asynccontextmanager
async def serving(**options):
    """A server, and a function that connects to it."""
    routes = Routes()
    routes.add("GET", "/{page}", handle)
    routes.add("GET", "/", lambda request, respond: respond(text_response("plain")))
    stand_ins = {
        "check": lambda request, connection: None,
        "logins": None,
        "upload_quota": lambda: None,
    }
    server = HttpServer(
        routes, clock=RealClock(), phases=current_phases, offload=in_thread, **stand_ins | options
    )
    listening = await TcpTransport().listen("127.0.0.1:0")
    host, port = listening.address.split(":")
    async with AsyncExitStack() as clients, trio.open_nursery() as nursery:

        async def connect() -> trio.SocketStream:
            return await clients.enter_async_context(await trio.open_tcp_stream(host, int(port)))

        nursery.start_soon(server.run, listening)
        yield server, connect
        nursery.cancel_scope.cancel()
    await listening.aclose()


async def answer_to(client: trio.SocketStream, page: bytes, headers: bytes = b"") -> bytes:
    await client.send_all(REQUEST % (page, headers))
    head = b""
    while b"\r\n\r\n" not in head:
        head += await client.receive_some()
    length = int(head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0])
    while len(head.partition(b"\r\n\r\n")[2]) < length:
        head += await client.receive_some()
    return head


async def test_each_answer_of_a_handler_becomes_a_response(caplog):
    async with serving() as (_, connect):
        client = await connect()
        assert (await answer_to(client, b"any")).endswith(b"hello\n")
        assert (await answer_to(client, b"")).endswith(b"plain\n")
        assert (await answer_to(client, b"error")).startswith(b"HTTP/1.1 418 ")
        busy = await answer_to(client, b"busy")
        assert busy.startswith(b"HTTP/1.1 503 ")
        assert b"Retry-After: 3\r\n" in busy
        broken = await answer_to(client, b"broken")
        assert broken.startswith(b"HTTP/1.1 500 ")
        assert b"oops" not in broken
        assert "ValueError: oops" in caplog.text
        assert (await answer_to(client, b"no/page")).startswith(b"HTTP/1.1 404 ")


async def test_a_response_and_the_log_have_the_id_of_the_request(caplog):
    async with serving() as (_, connect):
        client = await connect()
        busy = await answer_to(client, b"busy", b"X-Request-Id: mine-1\r\n")
        assert b"\r\nX-Request-Id: mine-1\r\n" in busy
        assert "request=mine-1 method=GET path=/busy status=503" in caplog.text
        ids = [
            (await answer_to(client, b"any", header)).partition(b"X-Request-Id: ")[2].split()[0]
            for header in (b"", b"", b"X-Request-Id: %b\r\n" % (b"a" * 129))
        ]
        assert len(set(ids)) == 3
        assert all(len(each) < 30 for each in ids)


async def test_a_large_body_is_compressed_for_clients_that_ask_for_it():
    async with serving() as (_, connect):
        client = await connect()
        packed = await answer_to(client, b"large", b"Accept-Encoding: br, gzip;q=0.5\r\n")
        head, _, body = packed.partition(b"\r\n\r\n")
        assert b'ETag: "a-gzip"' in head
        assert gzip.decompress(body) == LARGE
        for refused in (b"", b"Accept-Encoding: gzip;q=0\r\n", b"Accept-Encoding: br\r\n"):
            plain = await answer_to(client, b"large", refused)
            assert plain.endswith(LARGE)
            assert b"Vary: Accept-Encoding" in plain


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("Content-Type: text/html", True),
        ("Content-Type: image/svg+xml", True),
        ("Content-Type: application/octet-stream", True),
        ("content-type: image/png", False),
        ("Content-Type: application/zip", False),
        ("Content-Encoding: br", False),
    ],
)
def test_compressed_content_is_not_compressed_again(header, expected):
    name, _, value = header.partition(": ")
    assert is_compressible(HttpResponse(200, b"", {name: value})) is expected


async def test_silent_connections_do_not_keep_a_probe_waiting():
    async with serving(connections_max=3) as (server, connect):
        busy = await connect()
        await answer_to(busy, b"any")
        silent = [await connect() for _ in range(2)]
        while server.metrics()["http_connections"] < 3:  # noqa: ASYNC110  It has no event.
            await trio.sleep(0.001)
        assert b"200" in await answer_to(await connect(), b"any")
        assert await silent[0].receive_some() == b""
        assert b"200" in await answer_to(busy, b"any")
        assert server.metrics()["http_connections_closed_total"] == 1


async def test_many_connections_are_looked_at_one_after_the_other_within_a_second(autojump_clock):
    looked_at = []

    class Idle:
        sweep_at_s = 0.0

        def sweep(self, now_s):
            looked_at.append(trio.current_time())

    server = HttpServer(
        Routes(),
        clock=RealClock(),
        phases=current_phases,
        offload=in_thread,
        check=lambda request, connection: None,
        logins=None,
        upload_quota=lambda: None,
    )
    server._open = {Idle(): 0 for _ in range(4 * SWEEP_BATCH_SIZE)}
    async with trio.open_nursery() as nursery:
        began_s = trio.current_time()
        nursery.start_soon(server._sweep)
        await trio.sleep(SWEEP_S + 0.01)
        nursery.cancel_scope.cancel()
    assert len(looked_at) == 4 * SWEEP_BATCH_SIZE
    assert len(set(looked_at)) == 4
    assert looked_at[-1] == pytest.approx(began_s + SWEEP_S)


async def test_the_connection_that_holds_most_is_closed_where_all_hold_too_much():
    async with serving() as (server, connect):
        reader, stuck = await connect(), await connect()
        await stuck.send_all(REQUEST % (b"endless", b""))
        while server.metrics()["http_connection_bytes"] < 1 << 20:  # noqa: ASYNC110  No event.
            await trio.sleep(0.001)
        server.limit_buffered_bytes(1 << 20)
        assert server.metrics()["http_connection_bytes"] == 0
        assert b"200" in await answer_to(reader, b"any")


async def test_a_client_that_reads_no_answer_does_not_hold_up_the_stop():
    async with serving() as (server, connect):
        await (await connect()).send_all(REQUEST % (b"endless", b""))
        while not server.metrics()["http_connection_bytes"]:  # noqa: ASYNC110  It has no event.
            await trio.sleep(0.001)


async def test_failures_that_no_other_part_sees_are_passed_on_for_the_diagnosis():
    async with serving() as (server, connect):
        failures, client = [], await connect()
        server.on_failure.subscribe(lambda source, message: failures.append(source))
        for page in (b"any", b"no/page", b"busy", b"error", b"broken"):
            await answer_to(client, page)
        await answer_to(client, b"any", b"Content-Length: 99999999999\r\n")
    assert [each.kind for each in failures] == ["HTTP 418", "HTTP 500", "HTTP 413"]
    assert {each.host for each in failures} == {"127.0.0.1"}


@pytest.mark.parametrize(
    ("route", "size_bytes", "took_s", "is_slow"),
    [
        ("buckets", 200_000, 1.1, False),
        ("buckets", 200_000, 1.3, True),
        ("buckets", 16_000_000, 10, False),
        ("console", 200_000, 10, False),
    ],
)
def test_a_transfer_is_slow_only_for_its_size(route, size_bytes, took_s, is_slow):
    request = HttpRequest("PUT", (route,), user="bob", remote="h:1", parameters={"bucket": "b"})
    expected = ("slow", "HTTP transfer", "bob", "h", "b", False, "") if is_slow else None
    assert slow_transfer_of(request, size_bytes, took_s) == expected


async def test_only_an_application_counts_as_using_a_bucket():
    async with serving() as (server, connect):
        for route in ("console", "buckets"):
            server.routes.add("GET", f"/{route}/{{bucket}}", handle)
        client = await connect()
        for page, is_use in ((b"metrics", False), (b"console/b", False), (b"buckets/b", True)):
            await answer_to(client, page)
            assert math.isfinite(server.bucket_used_s) == is_use


async def test_a_failed_or_throttled_login_is_a_problem_but_a_challenge_is_not():
    class Logins:
        def find(self, http, request):
            if "authorization" not in request.headers:
                raise HttpError(401, "log in")
            return False

        async def log_in(self, http, request):
            is_wrong = request.headers["authorization"] == "wrong"
            raise HttpError(401, "refused") if is_wrong else Overloaded("throttled")

    async with serving(logins=Logins()) as (server, connect):
        failures, client = [], await connect()
        server.on_failure.subscribe(lambda source, text: failures.append((*source[:2], text)))
        for header in (b"", b"Authorization: wrong\r\n", b"Authorization: again\r\n"):
            await answer_to(client, b"any", header)
    assert failures == [("HTTP 401", "login", "refused"), ("Overloaded", "login", "throttled")]


@pytest.mark.parametrize(
    ("error", "is_quoted"),
    [
        (HttpError(403, "http.read_only is true"), True),
        (HttpError(503, "this node already sends 500 event streams"), True),
        (HttpError(403, "a page of https://site/?token=secret may not write here"), False),
        (HttpError(400, "secret is no operation on a set"), False),
    ],
)
def test_a_problem_keeps_only_a_message_that_quotes_no_value(error, is_quoted):
    _, message = problem_of(HttpRequest("PUT", ("buckets",)), error, is_login=False)
    assert message == error.text * is_quoted
