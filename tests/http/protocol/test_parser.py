"""Requests out of bytes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.server.http.protocol.parser import HEADER_BYTES_MAX, TARGET_BYTES_MAX, RequestParser

HOST = b"Host: h\r\n"
STREAMS = (
    b"GET /buckets/a%2Fb/keys/c+d?r=2&x=%20 HTTP/1.1\r\nHost: h\r\nLink: a\r\nLink: b\r\n\r\n"
    b"PUT /k HTTP/1.1\r\nhost: h\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\nhello",
    b"POST /k HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n3;x\r\nabc\r\n"
    b"2\r\nde\r\n0\r\n"
    b"Trailer: t\r\n\r\n\r\nGET / HTTP/1.0\r\n\r\nGET /ignored HTTP/1.1\r\n\r\n",
    b"POST /k HTTP/1.1\r\nHost: h\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
    b"HTTP2-Settings: x\r\nContent-Length: 2\r\n\r\nhi"
    b"GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n"
    b"POST /k HTTP/1.1\r\nHost: h\r\nConnection: Upgrade, close\r\nUpgrade: h2c\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\nmore",
    b"GET / HTTP/1.1\r\nHost: h\r\n\r\nPOST / HTTP/1.1\r\nHost: h\r\nContent-Length: 99\r\n\r\n",
)


def found(*pieces: bytes, body_bytes_max: int = 50) -> list[object]:
    """What a parser finds in these pieces, in a form that can be compared."""
    parser = RequestParser("r", body_bytes_max=body_bytes_max)
    return [
        (each.status, each.text)
        if isinstance(each, HttpError)
        else (
            each.request.method,
            each.request.segments,
            each.request.query,
            each.request.headers,
            each.request.body,
            each.is_last,
            each.takes_chunks,
        )
        for piece in pieces
        for each in parser.feed(piece)
    ]


def test_a_request_has_its_path_split_before_it_is_decoded():
    first, second = found(STREAMS[0])
    headers = {"host": "h", "link": "a, b"}
    query = {"r": "2", "x": " "}
    assert first == ("GET", ("buckets", "a/b", "keys", "c d"), query, headers, b"", False, True)
    assert second[4] == b"hello"


def test_an_upgrade_is_ignored_and_the_body_after_it_is_not():
    assert [each[4:] for each in found(STREAMS[2])] == [
        (b"hi", False, True),
        (b"", False, True),
        (b"hi", True, True),
    ]


def test_the_host_in_a_target_holds_instead_of_the_header():
    (request,) = found(b"GET http://a:1/k?r=2 HTTP/1.1\r\nHost: b\r\n\r\n")
    assert request[1:4] == (("k",), {"r": "2"}, {"host": "a:1"})


@given(st.data(), st.sampled_from(STREAMS))
def test_any_cut_of_the_bytes_gives_the_same_requests(data, stream):
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=8)))
    pieces = [stream[i:j] for i, j in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    whole = found(stream)
    assert len(whole) >= 2
    assert found(*pieces) == whole
    assert found(*(bytes([byte]) for byte in stream)) == whole


@pytest.mark.parametrize(
    ("status", "stream"),
    [
        (400, b"GET / HTTP/1.1\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost : a\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost:\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost: a, b\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost: user@a\r\n\r\n"),
        (400, b"GET / HTTP/1.1\r\nHost: a/path\r\n\r\n"),
        (400, b"GET /a#b HTTP/1.1\r\nHost: a\r\n\r\n"),
        (400, b"GET * HTTP/1.1\r\nHost: a\r\n\r\n"),
        (400, b"GET / HTTP/1.1\nHost: a\n\n"),
        (400, b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n"),
        (400, b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\n"),
        (400, b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: +3\r\n\r\nabc"),
        (400, b"POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"),
        (400, b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n"),
        (413, b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 51\r\n\r\n"),
        (
            413,
            b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n33\r\n" + b"a" * 51,
        ),
        (414, b"GET /" + b"a" * TARGET_BYTES_MAX + b" HTTP/1.1\r\nHost: h\r\n\r\n"),
        (417, b"POST / HTTP/1.1\r\nHost: h\r\nExpect: more\r\nContent-Length: 3\r\n\r\n"),
        (431, b"GET / HTTP/1.1\r\nHost: h\r\nX: " + b"a" * HEADER_BYTES_MAX + b"\r\n\r\n"),
        (431, b"GET / HTTP/1.1\r\nX: " + b"a" * (TARGET_BYTES_MAX + HEADER_BYTES_MAX)),
        (501, b"NONE / HTTP/1.1\r\nHost: h\r\n\r\n"),
        (501, b"CONNECT h:1 HTTP/1.1\r\nHost: h\r\n\r\n"),
        (501, b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: gzip, chunked\r\n\r\n"),
        (505, b"GET / HTTP/2.0\r\nHost: h\r\n\r\n"),
        (505, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
    ],
)
def test_what_cannot_be_served_is_refused_and_ends_the_connection(status, stream):
    after = b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"
    refusals = found(stream, after)
    assert [refusal[0] for refusal in refusals] == [status]
