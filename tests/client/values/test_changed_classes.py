"""A client warns if a change of a class makes it misread or drop stored content."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass

import pytest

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
