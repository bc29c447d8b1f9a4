"""Objects over HTTP, as Riak's clients store and read them."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from email import message_from_bytes
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from dynamo_py.causality import Dot, Record, Sibling, encode_record, timestamp_at, vector_of
from dynamo_py.client.routing.writes import Writes
from dynamo_py.errors import ConditionFailed, DynamoError
from dynamo_py.server.http.protocol.exchange import HttpRequest
from dynamo_py.server.http.riak.conditions import refusal
from dynamo_py.server.http.riak.found import found_in
from dynamo_py.server.http.serving.failures import response_to
from dynamo_py.server.http.serving.resource import Resource
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.values import Fetched

TEXT = {"Content_Type": "text/plain"}
BOTH = {"Accept": "multipart/mixed, application/json, */*;q=0.5"}
"""What the client `riak` for Python accepts."""


def siblings_in(response, body):
    """The parts of a multipart response, as an e-mail library reads them."""
    head = f"Content-Type: {response.headers['Content-Type']}\r\n\r\n".encode()
    return message_from_bytes(head + body).get_payload()


def test_an_object_keeps_what_was_said_about_it(ask):
    link = '</buckets/a/keys/b>; riaktag="t"'
    sent = {
        "Content_Type": 'text/x-python; charset="utf-8"',
        "Content_Encoding": "gzip",
        "X_Riak_Meta_Custom": "some metadata",
        "X-Riak-Index-Age_Int": "3, 4",
        "Link": f'{link}, </buckets/objects>; rel="up"',
    }
    response, body = ask("PUT", "/buckets/objects/keys/a%2Fb+c", b"\x00\xff", **sent)
    assert (response.status, body) == (204, b"")
    for path in ("/buckets/objects/keys/a%2Fb%20c", "/riak/objects/a%2fb+c?r=1&pr=one"):
        response, body = ask("GET", path, Accept_Encoding="gzip")
        headers = response.headers
        assert (response.status, body) == (200, b"\x00\xff")
        assert headers["Content-Type"] == sent["Content_Type"]
        assert headers["Content-Encoding"] == "gzip"
        assert headers["X-Riak-Meta-Custom"] == "some metadata"
        assert headers["X-Riak-Index-age_int"] == "3, 4"
        assert headers["Link"] == f'{link}, </buckets/objects>; rel="up"'
        assert headers["X-Riak-Vclock"]
    response, body = ask("HEAD", "/buckets/objects/keys/a%2Fb+c")
    assert (response.status, response.headers["Content-Length"], body) == (200, "2", b"")


def test_a_write_without_the_vclock_leaves_siblings_and_one_with_it_merges_them(ask):
    path = "/buckets/siblings/keys/k"
    for value in (b"one", b"two"):
        ask("PUT", path, value, **TEXT)
    response, body = ask("GET", path)
    lines = body.decode().splitlines()
    assert (response.status, lines[0], len(lines)) == (300, "Siblings:", 3)
    response, body = ask("GET", path, **BOTH)
    assert response.status == 300
    parts = siblings_in(response, body)
    assert [part.get_payload() for part in parts] == ["one", "two"]
    assert [part["Etag"] for part in parts] == lines[1:]
    assert ask("GET", f"{path}?vtag={lines[1]}")[1] == b"one"
    assert ask("GET", f"{path}?vtag=none")[0].status == 404
    vclock = response.headers["X-Riak-Vclock"]
    response, body = ask("PUT", f"{path}?returnbody=true", b"three", X_Riak_Vclock=vclock, **TEXT)
    assert (response.status, body) == (200, b"three")
    assert response.headers["X-Riak-Vclock"] != vclock


def test_a_deleted_key_differs_from_one_that_was_never_written(ask):
    path = "/buckets/deleted/keys/k"
    response, body = ask("GET", path)
    assert (response.status, body) == (404, b"not found\n")
    assert response.headers["X-Riak-Deleted"] is None
    assert ask("DELETE", path)[0].status == 404
    ask("PUT", path, b"v", **TEXT)
    assert ask("DELETE", path)[0].status == 204
    response, _ = ask("GET", path)
    assert (response.status, response.headers["X-Riak-Deleted"]) == (404, "true")
    vclock = response.headers["X-Riak-Vclock"]
    ask("PUT", path, b"again", X_Riak_Vclock=vclock, **TEXT)
    assert ask("GET", path)[1] == b"again"


def test_the_server_chooses_a_key(ask):
    response, body = ask("POST", "/buckets/new/keys?returnbody=true", b"v", **TEXT)
    location = response.headers["Location"]
    assert (response.status, body) == (201, b"v")
    assert location.startswith("/buckets/new/keys/")
    assert ask("GET", location)[1] == b"v"


@pytest.mark.parametrize("begin", ["", "/types/plain"])
@pytest.mark.parametrize("method", ["PUT", "POST"])
def test_a_write_that_leaves_siblings_answers_with_all_of_them(ask, begin, method):
    ask("PUT", "/types/plain/props", b'{"props": {}}')
    path = f"{begin}/buckets/siblings-{method}/keys/k"
    ask("PUT", path, b"one", **TEXT)
    response, body = ask(method, f"{path}?returnbody=true", b"two", **TEXT)
    assert response.status == 300
    assert [each.get_payload() for each in siblings_in(response, body)] == ["one", "two"]
    text = ask(method, f"{path}?returnbody=true", b"three", Accept="text/plain", **TEXT)[1]
    assert text.startswith(b"Siblings:\n")
    assert ask("GET", path, Accept="*/*")[1] == text


@pytest.mark.parametrize("accepted", ["identity", "gzip"])
@pytest.mark.parametrize("size", [9, 5_000, 100_000])
def test_a_304_has_the_fields_of_its_200(ask, accepted, size):
    path = f"/buckets/known/keys/{size}"
    ask("PUT", path, size * b"a", If_None_Match="*", **TEXT)
    found = ask("GET", path, Accept_Encoding=accepted)[0]
    tag = found.headers["ETag"]
    known, body = ask("GET", path, Accept_Encoding=accepted, If_None_Match=tag)
    assert (known.status, body) == (304, b"")
    for name in ("ETag", "Vary", "Cache-Control", "Last-Modified"):
        assert known.headers.get_all(name) == found.headers.get_all(name), name


def test_a_sibling_has_a_tag_of_its_own(ask):
    path = "/buckets/tags/keys/k"
    ask("PUT", path, b"one", **TEXT)
    ask("PUT", path, b"two", **TEXT)
    both, listed = ask("GET", path)
    one = f"{path}?vtag={listed.split()[1].decode()}"
    tag = ask("GET", one)[0].headers["ETag"]
    assert ask("GET", one, If_None_Match=both.headers["ETag"])[0].status == 200
    assert ask("GET", one, If_None_Match=tag)[0].headers["ETag"] == tag


@pytest.mark.parametrize("name", ["If_Modified_Since", "If_Unmodified_Since"])
@pytest.mark.parametrize(
    "date",
    [
        "Sun, 06 Nov 10000 08:49:37 GMT",
        "Sun, 06 Nov 1994 08:49:37 +99999999999999999999",
        f"Sun, 06 Nov {'9' * 5000} 08:49:37 GMT",
        "soon",
        "",
    ],
)
def test_a_date_that_cannot_be_is_ignored(ask, name, date):
    ask("PUT", "/buckets/dates/keys/k", b"v", If_None_Match="*", **TEXT)
    assert ask("GET", "/buckets/dates/keys/k", **{name: date})[0].status == 200


def test_dates_without_a_zone_are_in_utc(monkeypatch):
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    try:
        headers = {"if-modified-since": "Sun Nov  6 08:49:37 1994"}
        for modified_s, status in ((784111777, 304), (784111778, None)):
            found = refusal(headers, tag="a", modified_s=modified_s, is_read=True)
            assert found == status
    finally:
        monkeypatch.undo()
        time.tzset()


def test_conditions_are_held_against_the_stored_object(ask):
    path = "/buckets/conditions/keys/k"
    absent = {"If_None_Match": "*"}
    assert ask("PUT", path, b"v", If_Match='"a"', **TEXT)[0].status == 412
    assert ask("PUT", path, b"v", **absent, **TEXT)[0].status == 204
    assert ask("PUT", path, b"w", **absent, **TEXT)[0].status == 412
    headers = ask("GET", path)[0].headers
    tag, date, vclock = headers["ETag"], headers["Last-Modified"], headers["X-Riak-Vclock"]
    response, body = ask("GET", path, If_None_Match=f'"x", W/{tag}')
    assert (response.status, body, response.headers["ETag"]) == (304, b"", tag)
    assert ask("GET", path, If_Modified_Since=date)[0].status == 304
    assert ask("GET", path, If_Match='"x"')[0].status == 412
    assert ask("PUT", path, b"w", If_Match=f"W/{tag}", **TEXT)[0].status == 412
    early = "Thu, 01 Jan 1970 00:00:00 GMT"
    assert ask("PUT", path, b"w", If_Unmodified_Since=early, **TEXT)[0].status == 412
    seen = {"X_Riak_If_Not_Modified": vclock, "X_Riak_Vclock": vclock}
    assert ask("PUT", path, b"w", **seen, **TEXT)[0].status == 204
    assert ask("PUT", path, b"x", **seen, **TEXT)[0].status == 409
    assert ask("DELETE", path, If_Match=tag)[0].status == 412
    assert ask("GET", path)[1] == b"w"


@pytest.mark.parametrize("first", ["PUT", "DELETE"])
def test_only_one_writer_passes_with_the_same_date_in_a_strong_bucket(ask, first):
    path = f"/types/strong/buckets/dates/keys/{first}"
    ask("PUT", path, b"free", **TEXT)
    date = ask("GET", path)[0].headers["Last-Modified"]
    assert ask("GET", path, If_Modified_Since=date)[0].status == 304
    body = b"ann" if first == "PUT" else None
    assert ask(first, path, body, If_Unmodified_Since=date, **TEXT)[0].status == 204
    assert ask("PUT", path, b"bob", If_Unmodified_Since=date, **TEXT)[0].status == 412
    assert ask("DELETE", path, If_Unmodified_Since=date)[0].status == 412
    assert ask("GET", path, If_Modified_Since=date)[0].status == (200 if body else 404)


def test_a_condition_that_does_not_hold_counts_as_a_conflict(ask):
    def conflicts() -> float:
        lines = ask("GET", "/metrics")[1].splitlines()
        return float([each for each in lines if b"requests_conflicted" in each][-1].split()[-1])

    before = conflicts()
    assert ask("PUT", "/buckets/dates/keys/missing", b"v", If_Match='"x"', **TEXT)[0].status == 412
    assert conflicts() == before + 1


def test_an_ignored_condition_does_not_permit_an_overwrite_in_a_strong_bucket(ask):
    path = "/types/strong/buckets/dates/keys/ignored"
    ask("PUT", path, b"ann", **TEXT)
    date = ask("GET", path)[0].headers["Last-Modified"]
    for ignored in ({"If_Unmodified_Since": "soon"}, {"If_Modified_Since": date}):
        assert ask("PUT", path, b"bob", **ignored, **TEXT)[0].status == 412


def test_a_delete_checks_riaks_own_condition(ask):
    path = "/types/strong/buckets/dates/keys/vclock"
    ask("PUT", path, b"free", **TEXT)
    seen = {"X_Riak_If_Not_Modified": ask("GET", path)[0].headers["X-Riak-Vclock"]}
    assert ask("PUT", path, b"ann", **seen, **TEXT)[0].status == 204
    assert ask("DELETE", path, **seen)[0].status == 409


@pytest.mark.slow
def test_conditions_are_exact_in_a_strong_bucket(node, ask):
    """Of clients that write at the same moment one succeeds."""
    path = "/types/strong/buckets/seats/keys/12A"

    def put(headers: dict[str, str]) -> int:
        connection = HTTPConnection(node.addresses["http"], timeout=20)
        connection.request("PUT", path, b"taken", {"Content-Type": "text/plain", **headers})
        status = connection.getresponse().status
        connection.close()
        return status

    with ThreadPoolExecutor(8) as clients:
        assert sorted(clients.map(put, 8 * [{"If-None-Match": "*"}])) == [204, *7 * [412]]
        assert put({}) == 412
        for name, shown in (("If-Match", "ETag"), ("X-Riak-Vclock", "X-Riak-Vclock")):
            headers = {name: ask("GET", path)[0].headers[shown]}
            assert sorted(clients.map(put, 8 * [headers])) == [204, *7 * [412]]
        assert set(clients.map(put, 24 * [{"If-Match": "*"}])) == {204}, "it holds all the time"
    assert ask("DELETE", path)[0].status == 204
    assert put({}) == 204


@pytest.mark.parametrize(
    ("status", "path", "headers"),
    [
        (400, "", {}),
        (415, "", {"Content_Type": "text"}),
        (400, "?w=many", TEXT),
        (400, "?w=5", TEXT),
        (400, "?returnbody=maybe", TEXT),
        (400, "?timeout=soon", TEXT),
        (400, f"?w={'9' * 5000}", TEXT),
        (400, "", {"Link": "nonsense", **TEXT}),
        (400, "", {"X_Riak_Index_Age": "3", **TEXT}),
        (400, "", {"X_Riak_Vclock": "?", **TEXT}),
        (400, "", {"X_Riak_Vclock": "YWJj", **TEXT}),
        (403, "", {"Origin": "http://example.com", **TEXT}),
        (403, "", {"Origin": "null", **TEXT}),
    ],
)
def test_a_write_with_invalid_headers_is_refused(ask, status, path, headers):
    response, body = ask("PUT", f"/buckets/refused/keys/k{path}", b"v", **headers)
    assert (response.status, body.count(b"\n")) == (status, 1)
    assert ask("GET", "/buckets/refused/keys/k")[0].status == 404


def test_python_and_http_read_each_other(ask, node):
    carts = node.store.bucket("shared", codec="json")
    carts.overwrite("a", ["äpples"])
    response, body = ask("GET", "/buckets/shared/keys/a")
    assert (response.headers["Content-Type"], json.loads(body)) == ("application/json", ["äpples"])
    ask("PUT", "/buckets/shared/keys/b", b'{"a": 1}', Content_Type="application/json")
    assert carts.get("b").one() == {"a": 1}
    raw = node.store.bucket("shared")
    for value, kind in (
        (b"plain", "text/plain; charset=utf-8"),
        (b"\xff", "application/octet-stream"),
    ):
        raw.overwrite("c", value)
        response, body = ask("GET", "/buckets/shared/keys/c")
        assert (response.headers["Content-Type"], body) == (kind, value)
    raw.counter("hits").add(3)
    assert ask("GET", "/buckets/shared/keys/hits")[1] == b"3"


@pytest.mark.parametrize("length", [1, 100_000])
def test_a_value_that_the_buckets_codec_cannot_read_is_refused(ask, node, length):
    node.store.admin.set_bucket("typed", codec="json")
    path, text = f"/buckets/typed/keys/{length}", length * "a"
    assert ask("PUT", path, text.encode(), **TEXT)[0].status == 400
    assert ask("PUT", path, f'"{text}"'.encode(), **TEXT)[0].status == 204
    assert node.store.bucket("typed").get(str(length)).one() == text


def test_a_bucket_without_siblings_keeps_the_last_write(ask):
    body = b'{"props": {"allow_mult": false}}'
    assert ask("PUT", "/buckets/last/props", body, **TEXT)[0].status == 204
    for value in (b"one", b"two"):
        ask("PUT", "/buckets/last/keys/k", value, **TEXT)
    response, body = ask("GET", "/buckets/last/keys/k")
    assert (response.status, body) == (200, b"two")


@pytest.mark.parametrize(("now_s", "modified_s"), [(1_000, 1_000), (2_000, 1_500)])
def test_a_value_that_a_clock_dated_in_the_future_was_not_modified_later_than_now(
    now_s, modified_s
):
    dot = Dot(1, 1, 1)
    record = Record(vector_of([dot]), (Sibling(dot, b"v", timestamp_at(1_500_000), b"w"),))
    reply = Fetched(encode_record(record), now_s * 1000, ["n1"], False, 1)
    (value,) = found_in(b"k", reply, BucketProperties()).values
    assert value.modified_s == modified_s
    assert f"Last-Modified: Thu, 01 Jan 1970 00:{modified_s // 60}:" in value.lines


@pytest.mark.parametrize(("outcome", "status"), [("not_applied", 412), ("unknown", 503)])
async def test_a_failed_condition_is_no_412_if_the_write_may_have_happened(outcome, status):
    def take_request(message, *, timeout_s, user, on_reply):
        on_reply(ConditionFailed("written since", outcome=outcome))

    node = SimpleNamespace(writes=Writes(lambda: bytes(16), lambda: 0.0), take_request=take_request)
    with pytest.raises(DynamoError) as caught:
        await Resource(node, None).put(HttpRequest("PUT", ()), b"strong/seats\0k", b"v")
    response = response_to(caught.value)
    assert (response.status, dict(response.headers)["X-Dynamo-Outcome"]) == (status, outcome)
