"""``POST /transactions``, together with the routes that read and write single objects."""

from __future__ import annotations

import json

import pytest

from dynamo_py.errors import ConditionFailed

KEYS = "/types/strong/buckets/t/keys"


def item(key, **fields):
    return {"bucket": "strong/t", "key": key, **fields}


@pytest.fixture
def commit(ask):
    def send(*items, query="", **headers):
        return ask("POST", f"/transactions{query}", json.dumps({"keys": items}).encode(), **headers)

    return send


def test_a_conflict_names_its_key_and_writes_nothing(ask, commit):
    assert commit(item("z", value=1, if_absent=True), item("a", value=2))[0].status == 204
    read = ask("GET", f"{KEYS}/z")[0].headers
    unchanged = item("z", context=read["X-Riak-Vclock"])
    assert commit(unchanged)[0].status == 204
    assert commit(unchanged, item("a", delete=True))[0].status == 204
    assert commit(item("z", context=read["ETag"]))[0].status == 400
    put = ask("PUT", f"{KEYS}/z", b"3", Content_Type="text/plain", If_Match=read["ETag"])
    assert put[0].status == 204, "a check does not change the ETag"
    response, body = commit(unchanged, item("a", value=4))
    assert (response.status, response.headers["X-Dynamo-Conflict"]) == (412, "0")
    assert response.headers["X-Dynamo-Outcome"] == "not_applied"
    assert b"'z' in 'strong/t' has changed" in body
    missing = ask("GET", f"{KEYS}/a")[0]
    assert missing.status == 404
    again = item("a", value=5, context=missing.headers.get("X-Riak-Vclock", ""))
    assert [commit(again)[0].status for _ in range(2)] == [204, 412]


def test_a_write_changes_the_etag_of_every_key(ask, commit):
    tags = set()
    for _ in range(2):
        commit(item("e", value=1), item("f", value=1))
        tags |= {(key, ask("GET", f"{KEYS}/{key}")[0].headers["ETag"]) for key in "ef"}
    assert len(tags) == 4


@pytest.mark.parametrize(
    ("fields", "stored", "kind"),
    [
        ({"value": None}, b"null", "application/json"),
        ({"value": ["x" * 70_000]}, b'["%s"]' % (b"x" * 70_000), "application/json"),
        ({"text": "é"}, "é".encode(), "text/plain"),
        ({"value_base64": "/w==", "content_type": "image/png"}, b"\xff", "image/png"),
    ],
    ids=["null", "large", "text", "binary"],
)
def test_every_key_gets_its_value_content_type_and_ttl(ask, commit, fields, stored, kind):
    assert commit(*(item(key, ttl=5000, **fields) for key in "vw"))[0].status == 204
    for key in "vw":
        response, body = ask("GET", f"{KEYS}/{key}")
        assert (body, response.headers.get_content_type()) == (stored, kind)
        assert 4000 < json.loads(ask("GET", f"{KEYS}/{key}/ttl")[1])["ttl"] < 6000


@pytest.mark.parametrize("codec", ["json", "cbor"])
def test_the_codec_and_the_ttl_of_the_bucket_apply(node, commit, codec):
    name = f"strong/{codec}"
    node.store.admin.set_bucket(name, codec=codec, ttl=5000)
    assert commit(*(item(key, bucket=name, value={"n": 1}) for key in "ab"))[0].status == 204
    assert commit(item("a", bucket=name, text="{"))[0].status == 400
    for key in "ab":
        assert node.store.bucket(name).get(key).one() == {"n": 1}
        assert 4000 < node.store.bucket(name).ttl(key) < 6000


def test_never_overrides_the_ttl_of_the_key_and_of_the_bucket(node, commit):
    node.store.admin.set_bucket("strong/seats", codec="json", ttl=5000)
    seats = node.store.bucket("strong/seats")
    seats.put("14C", "held", ttl=300)
    assert commit(item("14C", bucket=seats.name, value="sold", ttl="never"))[0].status == 204
    assert (seats.get("14C").one(), seats.ttl("14C")) == ("sold", None)


def test_a_value_that_is_stored_as_cbor_cannot_be_labelled_as_json(node, commit):
    node.store.admin.set_bucket("strong/cbor", codec="cbor")
    for kind, status in ("application/json", 400), ("application/senml+cbor", 204):
        written = item("k", bucket="strong/cbor", value=1, content_type=kind)
        assert commit(written)[0].status == status


def test_the_openapi_document_has_the_limits_of_the_fields(ask, commit):
    document = json.loads(ask("GET", "/openapi.json")[1])
    fields = document["components"]["schemas"]["TransactionKey"]["properties"]
    fields["ttl"], word = fields["ttl"]["anyOf"]
    assert word == {"enum": ["never"]}
    for name, rule, invalid in (
        ("ttl", "exclusiveMinimum", 0),
        ("ttl", "maximum", 1e12),
        ("key", "minLength", ""),
        ("bucket", "pattern", "ordinary"),
        ("content_type", "maxLength", "a/" + "b" * 70_000),
    ):
        assert rule in fields[name]
        assert commit(item("limits", value=1) | {name: invalid})[0].status == 400
    responses = document["paths"]["/transactions"]["post"]["responses"]
    assert "Retry-After" in responses["503"]["headers"]


def test_a_guarantee_that_a_transaction_cannot_give_is_rejected(ask, commit):
    new = item("new", value=1)
    assert commit(new, query="?w=everywhere")[0].status == 400
    assert commit(new, If_Match="*")[0].status == 400
    assert commit(new, item("k", bucket="ordinary", value=1))[0].status == 400
    assert ask("GET", f"{KEYS}/new")[0].status == 404


@pytest.mark.parametrize(
    ("error", "times", "query", "answer"),
    [
        (ConditionFailed("held", part=0, is_held=True), 3, "", (204, None)),
        (ConditionFailed("held", part=0, is_held=True), 999, "?timeout=20", (503, "not_applied")),
        (ConditionFailed("held", part=0, is_held=True, outcome="unknown"), 1, "", (503, "unknown")),
        (ConditionFailed("changed", part=0, outcome="unknown"), 1, "", (503, "unknown")),
    ],
)
def test_a_held_key_is_retried_and_an_unknown_outcome_is_no_conflict(
    commit, monkeypatch, error, times, query, answer
):
    errors = [error] * times

    async def send(*_):
        if errors:
            raise errors.pop()

    monkeypatch.setattr("dynamo_py.client.routing.writes.Writes.commit", send)
    response = commit(item("held", value=1), query=query)[0]
    assert (response.status, response.headers["X-Dynamo-Outcome"]) == answer
