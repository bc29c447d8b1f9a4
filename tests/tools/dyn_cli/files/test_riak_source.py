"""The Riak reader, against a server that answers as riak_kv's source code does."""

from __future__ import annotations

import gzip
import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from dyn_cli.files.riak import listings as riak_listings
from dyn_cli.files.riak import server as riak_server
from dyn_cli.files.riak.answers import BadResponse, Head, listed_keys, siblings_in
from dyn_cli.files.riak.server import RiakServer
from dyn_cli.framework.failures import Refused
from fuzzers.riak_answers import BOUNDARY, SentValue, check, header_lines, multipart

PLAIN = [(b"Content-Type", b"text/plain")]
DEGRADED = [(b"X-Dynamo-Degraded", b"true")]


def response(status, body=b"", headers=()):
    head = b"HTTP/1.1 %d Status\r\n%s" % (status, header_lines(headers))
    return b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body)


def siblings(*pairs):
    kind = [(b"Content-Type", b"multipart/mixed; boundary=" + BOUNDARY)]
    return response(300, multipart([SentValue(headers, body, {}) for headers, body in pairs]), kind)


def chunked(body):
    return b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n" % (len(body), body)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        url, riak = urlsplit(self.path), self.server
        self.query = dict(parse_qsl(url.query))
        resource, _, key = url.path.partition("/buckets/b/")[2].partition("/")
        if resource == "index":
            answer = riak.index(self.query.get("continuation", ""))
        elif key:
            answer = riak.objects[unquote(key)]
            answer = answer(self) if callable(answer) else answer
        else:
            assert int(self.query["timeout"]) > 8 * 60_000
            keys = json.dumps({"keys": list(riak.objects)}).encode()
            answer = chunked(keys + riak.listing_end) + riak.last_chunk
            self.close_connection = True
        self.close_connection |= answer.endswith(b"cut")
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


class Riak(ThreadingHTTPServer):
    """Serves the bucket ``b`` on Bitcask. An object is a response, or a function of the request."""

    listing_end = b'{"keys":[]}'
    last_chunk = b"0\r\n\r\n"

    def index(self, continuation):
        return response(500, b"{error,{indexes_not_supported,riak_kv_bitcask_backend}}")

    def handle_error(self, *_):
        """The reader closes the connection if an object is too large."""

    def url(self, path="b"):
        return f"riak://127.0.0.1:{self.server_port}/{path}"

    def rows(self, end=0, path="b"):
        with closing(RiakServer(self.url(path), None)) as source:
            return list(source.rows(end, 1))


@pytest.fixture
def riak():
    with Riak(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.slow
def test_random_responses_are_read_exactly_and_damaged_ones_are_refused():
    for seed in range(200):
        check(seed)


def test_bytes_before_the_first_boundary_are_not_skipped():
    head = Head(300, "", [("content-type", "multipart/mixed; boundary=b")])
    body = b"--b\r\n\r\none\r\n--b--\r\n"
    assert [each.body for each in siblings_in(head, body)] == [b"one"]
    with pytest.raises(BadResponse, match="do not start"):
        siblings_in(head, b"xy" + body)


def test_a_long_key_that_arrives_byte_by_byte_is_read_in_linear_time():
    body = json.dumps({"keys": ["\0" * 60_000]}).encode()
    pieces = (body[at : at + 1] for at in range(len(body)))
    assert list(listed_keys(pieces, is_framed=True)) == ["\0" * 60_000]


@pytest.mark.parametrize("body", [b'{"keys":[\v]}', b'{"keys"\f:[]}', b'{"keys":[]}\v'])
def test_a_listing_with_a_control_character_between_its_tokens_is_refused(body):
    with pytest.raises(BadResponse, match="not a list of keys"):
        list(listed_keys([body], is_framed=True))
    assert not list(
        listed_keys([body.translate(bytes.maketrans(b"\v\f", b"\t\n"))], is_framed=True)
    )


def test_a_listing_without_framing_must_end_with_an_empty_object():
    assert list(listed_keys([b'{"keys":["a"]}{"keys":[]}'], is_framed=False)) == ["a"]
    with pytest.raises(BadResponse, match="cut off"):
        list(listed_keys([b'{"keys":[]}{"keys":["a"]}'], is_framed=False))


def test_siblings_keep_their_bytes_and_all_index_terms_but_tombstones_are_dropped(riak):
    tags = [(b"x-riak-index-tags_bin", term) for term in (b"red", b"green")]
    mail = [(b"Content-Type", b"message/rfc822"), (b"X-Riak-Meta-City", "Köln".encode())]
    deleted = [*PLAIN, (b"X-Riak-Deleted", b"true")]
    riak.objects = {"k": siblings((PLAIN + tags, b"\r\n"), (mail, b"A: b\r\n\r\n"), (deleted, b""))}
    (row,) = riak.rows()
    assert [(each.value, each.fields) for each in row.content.values] == [
        (b"\r\n", {"ct": b"text/plain", "i:tags_bin": b"red, green"}),
        (b"A: b\r\n\r\n", {"ct": b"message/rfc822", "m:city": "Köln".encode()}),
    ]
    assert not row.loss


@pytest.mark.parametrize(
    "header",
    [
        (b"x-riak-index-name_bin", b"Smith, John"),
        (b"x-riak-index-age_int", b"old"),
        (b"two words", b"x"),
        (b"X-Riak-Meta-a", b"two\r\nlines"),
    ],
)
def test_metadata_that_cannot_be_kept_is_a_loss(riak, header):
    riak.objects = {"k": siblings(([*PLAIN, header], b"one"), (PLAIN, b"two"))}
    (row,) = riak.rows()
    assert [each.value for each in row.content.values] == [b"one", b"two"]
    assert row.loss


def test_a_compressed_object_is_stored_as_it_is_and_no_other_is_compressed(riak):
    packed = gzip.compress(b"text")
    compressed = response(200, packed, [*PLAIN, (b"Content-Encoding", b"gzip")])

    def offering(otherwise):
        return lambda asked: compressed if "*" in asked.headers["Accept-Encoding"] else otherwise

    riak.objects = {"a": offering(response(406)), "b": offering(response(200, b"text", PLAIN))}
    first, second = (row.content.values[0] for row in riak.rows())
    assert (first.value, first.fields["ce"]) == (packed, b"gzip")
    assert (second.value, second.fields) == (b"text", {"ct": b"text/plain"})


@pytest.mark.parametrize(
    ("end", "last_chunk", "reason"),
    [
        (b'{"error":"timeout"}', b"0\r\n\r\n", "timeout"),
        (b'{"keys":[],"degraded":true}', b"0\r\n\r\n", "degraded, and may lack keys"),
        (b"", b"", "cut off"),
    ],
)
def test_an_incomplete_listing_is_reported_before_its_keys(riak, end, last_chunk, reason):
    riak.objects = {"k": response(200, b"x", PLAIN)}
    riak.listing_end, riak.last_chunk = end, last_chunk
    report, row = riak.rows()
    assert reason in report.content
    assert row.content.key == b"k"


def test_a_listing_is_resumed_after_the_last_key_even_if_its_order_changes(riak, monkeypatch):
    monkeypatch.setattr(riak_listings, "PAGE_KEYS", 2)
    keys = ["..", "a b+c", "a/%2F", "z?#", "ä", "😀"]
    riak.objects = dict.fromkeys(keys, response(200, b"x", PLAIN))
    rows = riak.rows()
    assert [row.text.decode() for row in rows] == keys
    riak.objects = dict(reversed(riak.objects.items()))
    assert [row.text.decode() for row in riak.rows(rows[1].end)] == keys[2:]


def test_an_index_is_resumed_at_its_continuation_and_an_outage_is_not_its_end(riak):
    riak.objects = dict.fromkeys("ab", response(200, b"x", PLAIN))
    pages = {"": response(200, b'{"keys":["a"],"continuation":"c"}'), "c": response(503)}
    riak.index = pages.get
    with pytest.raises(Refused, match="503"):
        riak.rows()
    pages["c"] = response(200, b'{"keys":["b"]}')
    first, last = riak.rows()
    assert [row.text for row in riak.rows(first.end)] == [b"b"]
    assert riak.rows(last.end) == []


def test_an_index_that_fails_halfway_is_replaced_by_a_listing(riak):
    riak.objects = dict.fromkeys("ab", response(200, b"x", PLAIN))
    riak.index = {"": response(200, b'{"keys":["a"],"continuation":"c"}'), "c": response(500)}.get
    assert [row.text for row in riak.rows()] == [b"a", b"a", b"b"]


@pytest.mark.parametrize("first", [DEGRADED, []])
def test_a_degraded_index_is_replaced_by_a_listing(riak, first):
    riak.objects = dict.fromkeys("ab", response(200, b"x", PLAIN))
    riak.index = {
        "": response(200, b'{"keys":[],"continuation":"c"}', first),
        "c": response(200, b'{"keys":["a"]}', DEGRADED),
    }.get
    assert [row.text for row in riak.rows()] == [b"a", b"b"]


@pytest.mark.parametrize("headers", [DEGRADED, []])
def test_a_degraded_list_of_buckets_is_used_with_a_warning(riak, monkeypatch, capsys, headers):
    head = Head(200, "OK", [(name.decode().lower(), text.decode()) for name, text in headers])
    monkeypatch.setattr(riak_server.RiakLink, "get", lambda *_: (head, b'{"buckets":["b"]}'))
    with closing(RiakServer(riak.url(""), "b")) as source:
        assert source.buckets() == {"b"}
    assert capsys.readouterr().err.count("may lack buckets") == len(headers)


def test_another_bucket_is_not_read_in_place_of_one_that_a_degraded_list_lacks(riak, monkeypatch):
    head = Head(200, "OK", [("x-dynamo-degraded", "true")])
    monkeypatch.setattr(riak_server.RiakLink, "get", lambda *_: (head, b'{"buckets":[]}'))
    with closing(RiakServer(riak.url(""), "b")) as source, pytest.raises(Refused, match="degraded"):
        source.buckets()


def test_an_escaped_key_is_read_from_a_degraded_source(riak):
    riak.index = lambda _: response(200, rb'{"keys":["\\xff"]}')
    missing, found = response(404, b"", DEGRADED), response(200, b"x", PLAIN + DEGRADED)
    riak.objects = {r"\xff": missing, "\N{REPLACEMENT CHARACTER}": found}
    assert [row.text for row in riak.rows()] == [b"\xff"]


def test_degraded_reads_are_reported(riak, capsys):
    riak.objects = {"a": response(200, b"x", PLAIN + DEGRADED), "b": response(404, b"", DEGRADED)}
    found, missing = riak.rows()
    assert found.text == b"a"
    assert "cannot find this listed key" in str(missing)
    assert "stale values" in capsys.readouterr().err


def test_each_listed_key_is_read_rejected_or_really_gone(riak, monkeypatch):
    monkeypatch.setattr(riak_server, "CONCURRENT_BYTES_MAX", 10_000)
    monkeypatch.setattr(riak_server, "ANSWER_BYTES_MAX", 100_000)
    riak.objects = {
        "": b"",
        "broken": response(500, b"error"),
        "cut": response(200, b"cut off", PLAIN)[:-4],
        "gone": response(404),
        "huge": response(200, bytes(100_001), PLAIN),
        "large": response(200, bytes(100_000), PLAIN),
        "many": siblings(*[(PLAIN, b"x")] * 101),
        "on one replica": lambda asked: response(200 if "r" in asked.query else 404, b"", PLAIN),
    }
    are_rejected = {row.text.decode(): isinstance(row.content, str) for row in riak.rows()}
    assert are_rejected == {
        **dict.fromkeys(("", "broken", "cut", "huge", "many"), True),
        **dict.fromkeys(("large", "on one replica"), False),
    }


def test_a_map_that_loses_fields_or_is_malformed_is_reported(riak):
    values = {
        "fine": {"a_flag": False, "b_counter": 0, "c_map": {"d_register": "", "e_set": ["x"]}},
        "lossy": {"a_counter": 1, "b_set": []},
        "malformed": {"a_map": 1},
        "odd": ["x"],
    }
    riak.objects = {
        key: response(200, json.dumps({"value": value}).encode()) for key, value in values.items()
    }
    fine, lossy, malformed, odd = riak.rows(path="maps/b")
    assert (fine.content.bucket, fine.loss) == ("maps/b", "")
    assert "empty sets" in lossy.loss
    assert isinstance(malformed.content, str)
    assert isinstance(odd.content, str)


def test_an_object_whose_end_cannot_be_recognized_is_reported(riak):
    riak.objects = {"k": b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n\r\ncut"}
    assert "cut off" in riak.rows()[0].loss


def test_a_slash_in_a_password_is_refused_without_showing_the_password(riak):
    with pytest.raises(Refused, match="not a URL") as refusal:
        RiakServer(riak.url(f"secret@127.0.0.1:{riak.server_port}"), None)
    assert str(riak.server_port) not in str(refusal.value)


def test_a_bucket_option_that_selects_a_bucket_is_announced(riak, monkeypatch, capsys):
    monkeypatch.setattr(RiakServer, "_names", lambda *_: {"a", "b"})
    with closing(RiakServer(riak.url(""), "b")) as source:
        assert source.buckets() == {"b"}
    assert "only Riak's bucket b" in capsys.readouterr().err
