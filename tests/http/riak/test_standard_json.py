"""A response that is labelled as JSON never contains a bare NaN or Infinity."""

from __future__ import annotations

import json
from math import inf, nan

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py.client.values.standard_json import standard_json

TEXTS = st.lists(st.sampled_from(['"', "\\", "NaN", "-", "Infinity", "I", "é", "\0"])).map("".join)
DOCUMENTS = st.recursive(
    TEXTS | st.sampled_from([nan, inf, -inf, -1.5, None]),
    lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    max_leaves=8,
)


@settings(derandomize=True, max_examples=30, deadline=None)
@given(DOCUMENTS)
def test_only_the_numbers_that_json_lacks_become_strings(document):
    text = json.dumps(document, ensure_ascii=False)
    assert msgspec.json.decode(standard_json(text.encode())) == json.loads(text, parse_constant=str)


@pytest.mark.parametrize("body", [b"NaN is no number", b'["NaN', b"[NaN,\2]", b"\xffNaN"])
def test_other_invalid_json_is_not_changed(body):
    assert standard_json(body) == body


def test_gets_and_scans_of_a_json_bucket_return_standard_json(node, ask):
    node.store.admin.set_bucket("readings", codec="json")
    readings = node.store.bucket("readings")
    readings.overwrite("python", [nan, inf, -inf])
    body, expected = b"[NaN,Infinity,-Infinity]", ["NaN", "Infinity", "-Infinity"]
    ask("PUT", "/buckets/readings/keys/http", body, Content_Type="application/json")
    for key in ("python", "http"):
        reply, text = ask("GET", f"/buckets/readings/keys/{key}")
        assert reply.headers["Content-Type"] == "application/json"
        assert msgspec.json.decode(text) == expected
        assert readings.get(key).one()[1:] == [inf, -inf]
    page = msgspec.json.decode(ask("GET", "/buckets/readings/keys?values=true")[1])
    assert [each["value"] for each in page["items"]] == [expected] * 2


def test_a_bucket_without_a_codec_returns_the_stored_bytes(ask):
    ask("PUT", "/buckets/opaque/keys/k", b"[NaN]", Content_Type="application/json")
    assert ask("GET", "/buckets/opaque/keys/k")[1] == b"[NaN]"
