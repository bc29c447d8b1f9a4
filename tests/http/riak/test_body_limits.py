"""A JSON body that is too large is rejected before it is parsed, with the limit in the error."""

from __future__ import annotations

import json

import pytest

from dynamo_py.server.http.protocol.exchange import FORM_BYTES_MAX
from dynamo_py.server.http.riak import properties
from dynamo_py.wire.limits import CHANGE_BYTES_MAX


@pytest.mark.parametrize(
    ("method", "path", "bytes_max"),
    [
        ("PUT", "/buckets/wide/props", properties.BODY_BYTES_MAX),
        ("PUT", "/types/wide/props", properties.BODY_BYTES_MAX),
        ("POST", "/types/maps/buckets/wide/datatypes/k", CHANGE_BYTES_MAX),
        ("POST", "/types/sets/buckets/wide/datatypes", CHANGE_BYTES_MAX),
        ("POST", "/console/data/change?bucket=wide&key=k", CHANGE_BYTES_MAX),
        ("PUT", "/console/data/properties?bucket=wide", FORM_BYTES_MAX),
        ("POST", "/console/data/stage", FORM_BYTES_MAX),
    ],
)
def test_the_size_of_a_body_is_checked_before_its_syntax(ask, method, path, bytes_max):
    reply, text = ask(method, path, b"?" * (bytes_max + 1), Content_Type="application/json")
    assert reply.status == 400
    assert f"at most {bytes_max} bytes" in text.decode()


@pytest.mark.parametrize("path", ["/buckets/wide/props", "/types/wide/props"])
def test_too_many_properties_are_rejected_before_their_spelling_is_checked(ask, monkeypatch, path):
    monkeypatch.delattr(properties, "get_close_matches")
    body = json.dumps({"props": dict.fromkeys(map(str, range(4000)))}).encode()
    reply, text = ask("PUT", path, body)
    assert reply.status == 400
    assert b"at most 1024 characters" in text


@pytest.mark.parametrize("length", [2000, 20_000])
def test_a_long_property_is_rejected_with_the_limit_that_the_manual_states(ask, length):
    body = json.dumps({"props": {"colour": "x" * length}}).encode()
    reply, text = ask("PUT", "/buckets/wide/props", body)
    assert reply.status == 400
    assert b"at most 1024 " in text


def test_the_name_of_a_nested_map_counts_once_for_each_of_its_fields(ask):
    fields = {f"{number}_counter": 1 for number in range(1000)}
    body = json.dumps({"update": {"x" * 100_000 + "_map": {"update": fields}}}).encode()
    reply, text = ask("POST", "/types/maps/buckets/wide/datatypes/k", body)
    assert reply.status == 400
    assert f"at most {CHANGE_BYTES_MAX} bytes" in text.decode()
