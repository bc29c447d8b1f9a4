"""Tests of the conversion between stored values and the text in the console's editor."""

from __future__ import annotations

import json
import random

import cbor2
import msgspec
import pytest

from dynamo_py import InvalidRequest
from dynamo_py.server.http.console.texts import encoded, for_editor, merged, value_text


def edited(data: bytes, old: str, new: str, codec: str = "", content_type: str = "") -> bytes:
    """Replace a word as a user would, in a text area that has only LF line endings."""
    shown = value_text(data, {"ct": content_type.encode()}, codec)
    return encoded(for_editor(shown).replace("\r\n", "\n").replace(old, new), shown)


@pytest.mark.parametrize(
    "other",
    [
        *(b"123456789012345678901234567890", b"0.12345678901234567890123", b"1.10", b"1e400"),
        *(b"-0", b"NaN", b'"\\ud800"', b'"\\u202e"', b'" a, [b]: \\"c\\" \\\\"', b'{"a":1,"a":2}'),
        b"[" * 200 + b"{}" + b"]" * 200,
    ],
    ids=lambda other: other[:20].decode(),
)
def test_an_edit_of_json_leaves_the_other_fields_exactly_as_they_were(other):
    assert edited(b'["old",%s]' % other, "old", "new", "json") == b'["new",%s]' % other


@pytest.mark.parametrize(
    ("data", "codec", "content_type"),
    [
        (b"old\r\nline\r\n", "", ""),
        ("\ufeffold".encode(), "", ""),
        ("old é".encode("latin-1"), "", "text/plain; charset=ISO-8859-1"),
        (b"old, and not JSON", "json", ""),
        (b'{"old": 1}', "cbor", "application/json"),
        (b"cold", "cbor", "text/plain"),  # These bytes are also CBOR.
        (cbor2.dumps({"old": 2**70}), "cbor", ""),
        (cbor2.dumps({"old": 0.1}), "json", "application/cbor"),
    ],
)
def test_an_edit_keeps_the_encoding_of_its_value(data, codec, content_type):
    assert edited(data, "old", "newer", codec, content_type) == data.replace(
        *((b"cold", b"enewer") if data[0] == 0xA1 else (b"old", b"newer"))
    )


@pytest.mark.parametrize(
    ("data", "codec"),
    [
        (b"one\r\ntwo\n", ""),
        (b"\xff", ""),
        *((cbor2.dumps(each), "cbor") for each in ({1: 2}, {(1, 2): 3}, b"x", {1}, 10**5000)),
    ],
    ids=range(7),
)
def test_a_value_that_text_cannot_represent_is_not_editable(data, codec):
    with pytest.raises(InvalidRequest, match="cannot be edited"):
        edited(data, "1", "2", codec)


@pytest.mark.parametrize("tag", [4, 5, 30])
def test_a_large_number_that_is_slow_to_decode_is_shown_as_bytes(tag):
    def form(number: int) -> str:
        data = cbor2.dumps(["x" * 300, 0.5, cbor2.CBORTag(tag, [1, number])])
        return value_text(data, {}, "cbor").form

    assert (form(7), form(7**20_000)) == ("cbor", "bytes")


def test_a_text_in_cbor_is_not_mistaken_for_a_tag():
    assert value_text(cbor2.dumps(["Ā" * 5000, 0xC4]), {}, "cbor").form == "text"


def test_an_encoding_for_host_names_is_not_used_as_a_character_set():
    assert value_text(b"abc", {"ct": b"text/plain; charset=Punycode"}, "").form == "bytes"


def test_json_is_indented_like_the_standard_library_does():
    value = {"a": [1, {"é": None}, [], {}], "b": "x, y"}
    shown = value_text(json.dumps(value).encode(), {}, "json")
    assert for_editor(shown) == json.dumps(value, indent=2, ensure_ascii=False)


def test_shared_cbor_items_are_not_expanded():
    value: list[object] = [0]
    for _ in range(40):
        value = [value, value]
    cycle: list[object] = []
    cycle.append(cycle)
    for each in (value, cycle):
        assert value_text(cbor2.dumps(each, value_sharing=True), {}, "cbor").form == "bytes"


def test_damaged_values_always_have_a_text():
    chance = random.Random(1)
    samples = [b'{"a":[1,2.5,"\\u00e9\\ud83d"],"b":null}', cbor2.dumps({"a": [1, {2}, b"x"]})]
    samples += [cbor2.dumps(cbor2.CBORTag(tag, [1, 0])) for tag in (0, 1, 4, 5, 30, 35, 37, 260)]
    for _ in range(3000):
        data = bytearray(chance.choice(samples))
        data[chance.randrange(len(data))] = chance.randrange(256)
        charset = chance.choice([b"utf-8", b"utf-7", b"utf-16", b"hex", b"idna", b"unknown"])
        fields = {"ct": b"a/b; charset=" + charset}
        shown = value_text(bytes(data), fields, chance.choice(["", "json", "cbor"]))
        texts = [for_editor(shown), merged([shown, shown], "")]
        assert isinstance(texts[0], str)
        assert json.loads(msgspec.json.encode(texts)) == texts


def test_a_merge_is_proposed_only_if_it_is_exact():
    def union(*values: bytes) -> str | None:
        return merged([value_text(each, {}, "json") for each in values], "")

    assert union(b"[1.5]", b"[12345678901234567890]") == "[\n  1.5,\n  12345678901234567890\n]"
    assert union(b"[1]", b"[0.12345678901234567890123]") is None
    assert union(b"[1]", b"not JSON") is None
