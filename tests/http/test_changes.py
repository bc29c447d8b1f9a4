"""The change feed as server-sent events."""

from __future__ import annotations

import json
import socket
import ssl
import time
import tracemalloc
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection

import pytest

from certificates import new_authority, write_node
from dynamo_py import PermissionDenied, sync
from dynamo_py.client.changes.reader import MAY_LACK_WRITE
from dynamo_py.requests.feed import coordinator
from dynamo_py.server.http import changes
from dynamo_py.server.http.serving import event_streams, server
from dynamo_py.wire.client.changes import ChangePage

PLENTY_S = 20
OPTIONS = {"partitions": 4, "listen": "127.0.0.1:0", "http_listen": "127.0.0.1:0"}


@pytest.fixture
def node(tmp_path):
    with sync.open_node(tmp_path / "n", name="n", **OPTIONS) as node:
        yield node


@contextmanager
def get(node, path, headers=None, *, trusted=None, method="GET"):
    address = node.addresses["http"]
    if trusted is None:
        connection = HTTPConnection(address, timeout=PLENTY_S)
    else:
        context = ssl.create_default_context(cafile=trusted)
        connection = HTTPSConnection(address, timeout=PLENTY_S, context=context)
    with closing(connection):
        connection.request(method, path, headers=headers or {})
        yield connection.getresponse()


def blocks(response):
    """Yield the fields of each block of lines. A comment is the field with the empty name."""
    fields = {}
    for line in response:
        if line == b"\n":
            yield fields
            fields = {}
        else:
            name, _, value = line.decode().removesuffix("\n").partition(": ")
            fields[name] = json.loads(value) if name == "data" and value else value


def events(response):
    return (block for block in blocks(response) if "data" in block)


def wait_for_streams(node, is_expected):
    streams = node._node.node.connections.http_server.event_streams
    deadline = time.time() + PLENTY_S
    while not is_expected(streams._open):
        assert time.time() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("name", "path"), [("b", "/buckets/b"), ("strong/b", "/types/strong/buckets/b")]
)
def test_a_stream_has_existing_keys_then_writes_and_deletes(node, name, path):
    bucket = node.store.bucket(name)
    bucket.overwrite("other", b"1")
    bucket.overwrite("a1", b"\xff")
    with get(node, f"{path}/changes?prefix=a") as response:
        assert response.getheader("Content-Type").startswith("text/event-stream")
        data = (event["data"] for event in events(response))
        assert next(data) == {"key": "a1", "exists": True, "values": [{"base64": "/w=="}]}
        bucket.counter("a2").add(3)
        assert next(data) == {"key": "a2", "exists": True, "values": [3]}
        bucket.delete("a1")
        assert next(data) == {"key": "a1", "exists": False, "values": []}


def test_streams_that_share_a_sweep_keep_their_own_options_and_cursors(node):
    bucket, queries = node.store.bucket("b"), ["", "", "values=false", "prefix=a"]
    with ExitStack() as stack:
        streams = [stack.enter_context(get(node, f"/buckets/b/changes?{q}")) for q in queries]
        for key in ("a1", "a2", "a3"):
            bucket.overwrite(key, b"v")
            found = [next(events(each)) for each in streams]
            assert {each["data"]["key"] for each in found} == {key}
            assert [each["data"].get("values") for each in found] == [["v"], ["v"], None, ["v"]]
    bucket.overwrite("a4", b"v")
    for event, prefix in zip(found, ["", "", "", "a"], strict=True):
        assert [each.key for each in bucket.changes(event["id"], prefix, follow=False)] == ["a4"]


def test_line_breaks_in_keys_and_values_do_not_end_an_event(node):
    node.store.admin.set_bucket("b", codec="json")
    node.store.bucket("b", codec="raw").overwrite("a\n\nid: 1", b'{\r\n\n"a": "\\n"}')
    with get(node, "/buckets/b/changes?follow=false") as response:
        (event,) = events(response)
    assert event["data"] == {"key": "a\n\nid: 1", "exists": True, "values": [{"a": "\n"}]}


def test_last_event_id_overrides_the_cursor_and_works_in_python(node):
    bucket, path = node.store.bucket("b"), "/buckets/b/changes?cursor=now&follow=false&values=false"
    bucket.overwrite("old", b"1")
    with get(node, path) as response:
        (start,) = blocks(response)
    bucket.overwrite("new", b"1")
    with get(node, path, {"Last-Event-ID": start["id"]}) as response:
        assert [each["data"] for each in events(response)] == [{"key": "new", "exists": True}]
    assert [each.key for each in bucket.changes(start["id"], follow=False)] == ["new"]


def test_a_quiet_stream_sends_comments_and_newer_ids(node, monkeypatch):
    monkeypatch.setattr(changes, "COMMENT_S", 0.1)
    with get(node, "/buckets/b/changes") as response:
        first, second = next(blocks(response)), next(blocks(response))
    assert first.keys() == second.keys() == {"", "id"}
    assert first["id"] != second["id"]


@pytest.mark.parametrize("path", ["/buckets/b/changes?", "/console/data/changes?bucket=b&"])
def test_an_event_source_gets_every_id_in_an_event_that_has_data(node, monkeypatch, path):
    monkeypatch.setattr(changes, "COMMENT_S", 0.1)
    path, browser = f"{path}cursor=now&values=false", {"Accept": "text/event-stream"}
    with get(node, path, browser) as response:
        first, second = next(blocks(response)), next(blocks(response))
    assert [(each["event"], each["data"]) for each in (first, second)] == [("cursor", "")] * 2
    assert first["id"] != second["id"]
    node.store.bucket("b").overwrite("missed", b"1")
    with get(node, path, browser | {"Last-Event-ID": first["id"]}) as response:
        message = next(each for each in events(response) if "event" not in each)
    assert message["data"] == {"key": "missed", "exists": True}


@pytest.mark.parametrize("is_browser", [False, True])
def test_a_stream_warns_once_if_the_feed_may_lack_a_write(node, monkeypatch, is_browser):
    monkeypatch.setattr(
        coordinator, "ChangePage", lambda *args, **more: ChangePage(*args, degraded=True)
    )
    monkeypatch.setattr(changes, "LIMITS", changes.LIMITS._replace(page_keys=1))
    node.store.bucket("b").overwrite_many({"a": b"1", "b": b"2", "c": b"3"})
    headers = {"Accept": "text/event-stream"} if is_browser else {}
    with get(node, "/buckets/b/changes?follow=false", headers) as response:
        text = response.read().decode()
    start = 'event: warning\ndata: {"message":"' if is_browser else ": warning: "
    assert text.count(MAY_LACK_WRITE) == text.count(start + MAY_LACK_WRITE) == 1
    assert text.count('data: {"key"') == 3


def test_wrong_requests_get_a_status_instead_of_a_stream(node, dynamo_store):
    foreign = dynamo_store.bucket("b").changes().cursor
    for path, status, text in [
        ("/buckets/b/changes?cursor=soon", 400, b"'soon' is not a cursor"),
        ("/buckets/b/changes?follow=1", 400, b"true or false"),
        (f"/buckets/b/changes?cursor={foreign}", 410, b"another cluster"),
        ("/types/t/buckets/b/changes", 404, b"no bucket type"),
    ]:
        with get(node, path) as response:
            assert (response.status, text in response.read()) == (status, True)


def test_streams_are_limited_and_a_disconnect_frees_its_slot(node, monkeypatch):
    monkeypatch.setattr(event_streams, "STREAMS_MAX", 1)
    path = "/buckets/b/changes"
    with get(node, path, method="HEAD") as head, get(node, path) as one, get(node, path) as two:
        assert (head.status, one.status, two.status) == (200, 200, 503)
    wait_for_streams(node, lambda streams: not streams)


def test_a_drain_ends_a_stream_with_a_retryable_error(node):
    with get(node, "/buckets/b/changes") as response:
        node.store.admin.drain("n", force=True)
        (event,) = events(response)
    assert (event["event"], event["data"]["retryable"]) == ("error", True)
    with get(node, "/buckets/b/changes") as response:
        assert response.status == 503


def test_a_node_stops_while_a_stream_is_open(node):
    with get(node, "/buckets/b/changes") as response:
        node.close()
        assert b"keep-alive" in response.fp.read()


def stall(node, stack, count):
    """Open streams whose clients read nothing, and wait until the node cannot send more."""
    host, _, port = node.addresses["http"].rpartition(":")
    for _ in range(count):
        client = stack.enter_context(socket.socket())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1024)  # Keeps buffers small.
        client.connect((host, int(port)))
        client.sendall(b"GET /buckets/b/changes HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.1 200"
    wait_for_streams(node, lambda streams: all(each.blocked_s > 0.1 for each in streams))


@pytest.mark.slow
def test_a_stalled_stream_holds_less_than_half_a_megabyte(node):
    node.store.bucket("b").overwrite_many({str(n): b"v" * 8000 for n in range(1000)})
    with ExitStack() as stack:
        stall(node, stack, 1)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        stall(node, stack, 10)
        assert tracemalloc.get_traced_memory()[0] < 10 * 500_000


@pytest.mark.slow
def test_stalled_streams_with_large_values_are_closed_beyond_the_limit(node, monkeypatch):
    monkeypatch.setattr(event_streams, "STALLED_S", 0.1)
    monkeypatch.setattr(server, "SWEEP_S", 0.05)
    node.store.bucket("b").overwrite("k", b"v" * 7_000_000)
    with ExitStack() as stack:
        stall(node, stack, 4)
        wait_for_streams(node, lambda streams: len(streams) == 2)


@pytest.mark.parametrize("revoked", ["right", "token", "user"])
def test_streams_and_native_feeds_need_read_on_the_prefix_until_they_end(tmp_path, revoked):
    files = write_node(tmp_path / "files", new_authority())
    (files / "first-admin").write_text("root\n")
    trusted = str(files / "ca.crt")
    with sync.open_node(tmp_path / "n", security={"directory": str(files)}, **OPTIONS) as node:
        admin, bucket = node.store.admin, node.store.bucket("b")
        admin.add_user("ann")
        admin.grant("ann", "read", bucket="b", prefix="ann/")
        token = admin.add_token("ann")
        login = {"Authorization": f"Bearer {token}"}
        with (
            sync.connect(node.addresses["client"], tls=trusted, credential=f"token:{token}") as own,
            get(node, "/buckets/b/changes?prefix=an", login, trusted=trusted) as too_wide,
            get(node, "/buckets/b/changes?prefix=ann/", login, trusted=trusted) as response,
        ):
            assert too_wide.status == 403
            with pytest.raises(PermissionDenied):
                own.bucket("b").changes(prefix="an")
            feed = own.bucket("b").changes(prefix="ann/")
            bucket.overwrite("ann/1", b"1")
            assert next(events(response))["data"]["key"] == next(feed).key == "ann/1"
            if revoked == "right":
                admin.revoke("ann", "read", bucket="b", prefix="ann/")
            elif revoked == "token":
                (token_id,) = admin.users()["ann"].tokens
                admin.remove_token("ann", token_id)
            else:
                admin.remove_user("ann")
            bucket.overwrite("ann/2", b"2")
            (event,) = events(response)
            assert (event["event"], event["data"]["type"]) == ("error", "PermissionDenied")
            with pytest.raises(PermissionDenied):
                list(feed)


@pytest.mark.parametrize("cause", ["drained", "too many streams"])
def test_an_event_source_gets_an_error_status_only_if_it_should_give_up(node, monkeypatch, cause):
    browser = {"Accept": "text/event-stream"}
    with get(node, "/buckets/b/changes?cursor=soon", browser) as response:
        assert response.status == 400
    if cause == "drained":
        node.store.admin.drain("n", force=True)
    else:
        monkeypatch.setattr(event_streams, "STREAMS_MAX", 0)
    with get(node, "/buckets/b/changes", browser) as response:
        (event,) = events(response)
    assert response.getheader("Content-Type").startswith("text/event-stream")
    assert (response.status, event["event"], event["data"]["retryable"]) == (200, "error", True)


def test_an_event_source_that_has_to_reconnect_is_told_its_last_id_again(node, monkeypatch):
    cursor = node.store.bucket("b").changes("now").cursor
    monkeypatch.setattr(event_streams, "STREAMS_MAX", 0)
    browser = {"Accept": "text/event-stream", "Last-Event-ID": cursor}
    with get(node, "/buckets/b/changes?cursor=now", browser) as response:
        (event,) = events(response)
    assert (event["event"], event["id"]) == ("error", cursor)


def test_a_binary_key_can_be_told_from_the_text_of_its_escapes(node):
    node.store.bucket("b").overwrite_many({b"\xff": b"binary", rb"\xff": b"text"})
    with get(node, "/buckets/b/changes?follow=false") as response:
        data = [event["data"] for event in events(response)]
    found = {each["values"][0]: each.get("key_base64") for each in data}
    assert found == {"binary": "/w==", "text": None}


def test_event_data_is_one_line_for_clients_that_split_at_unicode_line_breaks():
    document = {"key": "".join(map(chr, range(0x3000)))}
    line, _ = event_streams.event_data(document).decode().splitlines()
    assert json.loads(line.removeprefix("data: ")) == document
