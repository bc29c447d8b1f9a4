"""A client warns if a change of a class makes it misread or drop stored content."""

from __future__ import annotations

import json
from dataclasses import dataclass, make_dataclass

import msgspec
import pytest

from dynamo_py.client.values import array_structs
from dynamo_py.client.values.models import _new_codec, model_codec
from dynamo_py.sync import open_node

pydantic = pytest.importorskip("pydantic", minversion="2.9")
attrs = pytest.importorskip("attrs")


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


class Struct(msgspec.Struct):
    salt: bytes


@attrs.define
class Attrs:
    salt: bytes


class Version1(pytest.importorskip("pydantic.v1").BaseModel):
    salt: bytes


TEXT_CLASSES = [
    converted(),
    pydantic.dataclasses.dataclass(make_dataclass("Converted", [("salt", bytes)])),
    Version1,
]
BASE64_CLASSES = [Plain, Struct, Attrs]


@pytest.mark.parametrize("writer", TEXT_CLASSES + BASE64_CLASSES)
@pytest.mark.parametrize("reader", TEXT_CLASSES + BASE64_CLASSES)
def test_any_class_reads_the_bytes_of_any_other_or_warns_once(writer, reader, caplog):
    data, codec = model_codec(writer).encode(writer(salt=b"abcd")), _new_codec(reader)
    is_alike = (writer in TEXT_CLASSES) == (reader in TEXT_CLASSES)
    is_right = is_alike or reader is Plain
    for _ in range(2):
        assert (codec.decode(data).salt == b"abcd") == is_right
    assert len(caplog.records) == (not is_right)


class WithSerializer(pydantic.BaseModel, val_json_bytes="base64"):
    salt: bytes

    @pydantic.field_serializer("salt")
    def as_base64(self, salt):
        return msgspec.to_builtins(salt)


@pytest.mark.parametrize(
    "writer",
    [
        converted(pydantic.Base64Bytes),
        converted(val_json_bytes="base64", ser_json_bytes="base64"),
        WithSerializer,
    ],
)
@pytest.mark.parametrize("reader", BASE64_CLASSES)
def test_the_base64_of_a_pydantic_class_is_not_marked_as_text(writer, reader, caplog):
    data = model_codec(writer).encode(writer.model_construct(salt=b"abcd"))
    assert _new_codec(reader).decode(data).salt == b"abcd"
    assert not caplog.records


@pytest.mark.parametrize("kind", [Struct, converted()])
def test_values_with_and_without_a_mark_are_equal_and_merge_by_field(kind, caplog):
    model = msgspec.defstruct("Model", [("n", int)], bases=(Struct,))
    if kind is not Struct:
        model = pydantic.create_model("Model", __base__=kind, n=(int, ...))
    first = model(salt=b"abcd", n=1)
    unmarked = json.loads(model_codec(model).encode(first))
    with open_node(None) as node:
        typed, untyped = node.store.bucket("b", model=model), node.store.bucket("b", codec="json")
        empty = typed.get("same")
        typed.put("same", first, context=empty)
        untyped.put("same", unmarked, context=empty)
        assert (typed.get("same").one(), untyped.get("same").one()) == (first, unmarked)

        typed = node.store.bucket("b", model=model, resolver="fields")
        untyped = node.store.bucket("b", codec="json", resolver="fields")
        untyped.overwrite("k", unmarked)
        forms = typed.get("k"), untyped.get("k")
        untyped.put("k", unmarked | {"n": 2}, context=forms[1])
        typed.put("k", model(salt=b"wxyz", n=1), context=forms[0])
        assert typed.get("k").one() == model(salt=b"wxyz", n=2)
    assert "base64" not in caplog.text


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
