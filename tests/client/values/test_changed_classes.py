"""A client warns if a change of a class makes it misread or drop stored content."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass

import msgspec
import pytest

from dynamo_py.client.values import array_structs
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic", minversion="2.9")


@dataclass
class Plain:
    salt: bytes


def converted(kind=bytes, **config):
    return pydantic.create_model("Converted", salt=(kind, ...), __config__=config)


@pytest.mark.parametrize(
    ("model", "warnings"),
    [
        (converted(), 1),
        (pydantic.dataclasses.dataclass(make_dataclass("Converted", [("salt", bytes)])), 1),
        (converted(pydantic.Base64Bytes), 0),
        (converted(val_json_bytes="base64", ser_json_bytes="base64"), 0),
    ],
)
def test_a_pydantic_class_warns_once_if_it_reads_base64_as_text(model, warnings, caplog):
    codec = model_codec(model)
    codec.decode(b'{"salt":"YWJjZA=="}')
    assert not caplog.records
    for _ in range(2):
        read = codec.decode(model_codec(Plain).encode(Plain(b"abcd")))
        assert (read.salt != b"abcd") == warnings
    assert caplog.text.count("read as text") == warnings


def test_a_nested_pydantic_class_warns_only_if_it_reads_the_base64(caplog):
    old = make_dataclass("Old", [("key", bytes), ("inner", list[Plain])])
    new = make_dataclass("New", [("key", bytes), ("inner", list[converted()])])
    assert model_codec(new).decode(model_codec(old).encode(old(b"abcd", []))).key == b"abcd"
    assert not caplog.records
    model_codec(new).decode(model_codec(old).encode(old(b"", [Plain(b"abcd")])))
    assert "read as text" in caplog.text


class Point(msgspec.Struct, array_like=True, frozen=True):
    x: int
    y: int = 0


class Tagged(msgspec.Struct, array_like=True, tag=True):
    x: int


class Longer(msgspec.Struct, array_like=True, tag=True):
    x: int
    y: int


@dataclass
class Route:
    points: set[Point]


@pytest.mark.parametrize(
    ("model", "stored", "warnings"),
    [
        (Point, b"[1,2,3]", 1),
        (Point, b"[1]", 0),
        (Route, b'{"points":[[1,2],[1,3,5]]}', 1),
        (Route, b'{"points":[[1,2],[1,2],[1,2]],"unknown":[1,2,3]}', 0),
        (dict[str, Point | None], b'{"a":null,"b":[1,2,3]}', 1),
        (Tagged | Longer, b'["Longer",1,2]', 0),
        (Tagged | Longer, b'["Tagged",1,2]', 1),
    ],
)
def test_an_update_warns_once_if_an_array_like_struct_has_unknown_fields(
    model, stored, warnings, caplog
):
    array_structs._warn_once.cache_clear()
    codec = model_codec(model)
    for _ in range(2):
        codec.keep_unknown(codec.encode(codec.decode(stored)), [stored])
    assert caplog.text.count("array_like") == warnings
