"""The stored form of a field does not depend on the other fields of its model."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NotRequired
from uuid import UUID

import msgspec
import pytest

from dynamo_py import UnreadableValue
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic")
TypedDict = pytest.importorskip("typing_extensions").TypedDict
BaseModel, Field = pydantic.BaseModel, pydantic.Field

Site = pydantic.HttpUrl | None


class Colour(Enum):
    RED = "red"


@dataclass
class Chain:
    data: bytes
    following: Chain | None = None


FIELDS = [
    (bytes, b"abcd"),
    (bytes, b"\xfb\xff\xfe"),
    (bytes | None, None),
    (bytes | int, 5),
    (pydantic.conbytes(max_length=4), b"abcd"),
    (Sequence[bytes], [b"abcd"]),
    (dict[bytes, tuple[bytes, str]], {b"a": (b"b", "c")}),
    (frozenset[bytes], frozenset({b"abcd"})),
    (Chain, Chain(b"a", Chain(b"abcd"))),
    (timedelta, timedelta(days=400, hours=1, microseconds=5)),
    (dict[timedelta, timedelta | None], {timedelta(hours=1): -timedelta(seconds=1.5)}),
    (datetime, datetime(2026, 1, 2, 3, 4, 5, 6000, UTC)),
    (tuple[date, time], (date(2026, 1, 2), time(3, 4))),
    (tuple[Decimal, float, int], (Decimal("1.10"), 1e22, 2**70)),
    (tuple[UUID, Colour], (UUID(int=1), Colour.RED)),
]


def read_as(reader: Any, value: Any, writer: Any = None) -> Any:
    return model_codec(reader).decode(model_codec(writer or type(value)).encode(value))


@pytest.mark.parametrize(("kind", "value"), FIELDS)
def test_a_field_has_the_form_of_msgspec_beside_any_other_field(kind, value):
    others = [(int, 0), (Site, None), (pydantic.PositiveInt, 1), (Annotated[int, Field(gt=0)], 1)]
    models = [make_dataclass("Model", [("f", kind)])]
    models += [make_dataclass("Model", [("f", kind), (f"g{n}", *g)]) for n, g in enumerate(others)]
    for writer in models:
        data = model_codec(writer).encode(writer(value))
        assert json.loads(data)["f"] == json.loads(msgspec.json.encode(value))
        assert [model_codec(reader).decode(data).f for reader in models] == [value] * len(models)


@dataclass
class OldUser:
    salt: bytes


@dataclass
class User:
    salt: bytes
    site: Site = None


@dataclass
class Team:
    salt: bytes
    users: list[User] = field(default_factory=list)


class UserDict(TypedDict):
    salt: bytes
    site: NotRequired[Site]


class Owner(BaseModel):
    chain: Chain


@dataclass
class Mixed:
    owner: Owner
    chain: Chain
    encoded: pydantic.Base64Bytes


@pytest.mark.parametrize("salt", [b"abcd", b"abc", b"YWJjZA=="])
def test_the_text_that_release_0_4_stored_for_bytes_is_still_read(salt):
    for model, value in [
        (User, User(salt)),
        (list[User], [User(salt)]),
        (dict[str, User | None], {"a": User(salt), "b": None}),
        (Team, Team(salt, [User(salt)])),
        (UserDict, {"salt": salt, "site": None}),
        (list[OldUser | Owner], [OldUser(salt)]),
    ]:
        codec = model_codec(model)
        stored_by_0_4 = pydantic.TypeAdapter(model).dump_json(value)
        assert codec.decode(stored_by_0_4) == value
        assert codec.decode(codec.keep_unknown(codec.encode(value), [stored_by_0_4])) == value


def test_an_update_by_an_older_model_keeps_the_bytes_readable():
    old, stored = model_codec(OldUser), model_codec(User).encode(User(b"abc"))
    assert stored == b'{"salt":"YWJj","site":null,"$bytes":"base64"}'
    updated = old.keep_unknown(old.encode(OldUser(b"def")), [stored])
    assert model_codec(User).decode(updated) == User(b"def")


def test_a_value_without_a_sign_of_its_form_is_read_only_if_one_form_fits():
    codec = model_codec(UserDict)
    assert codec.decode(b'{"salt":"abc"}') == {"salt": b"abc"}
    assert codec.decode(codec.encode({"salt": b"abc"})) == {"salt": b"abc"}
    with pytest.raises(UnreadableValue, match="base64 or text"):
        codec.decode(b'{"salt":"YWJj"}')
    assert codec.decode(b'{"salt":"YWJj", "$bytes": "base64"}') == {"salt": b"abc"}


def test_the_classes_and_types_of_pydantic_keep_their_own_forms():
    value = Mixed(Owner(chain=Chain(b"abc")), Chain(b"abc"), b"abc")
    assert read_as(Mixed, value) == value
    document = json.loads(model_codec(Mixed).encode(value))
    assert (document["owner"]["chain"]["data"], document["chain"]["data"]) == ("abc", "YWJj")
    assert document["encoded"].strip() == "YWJj"


class Line(BaseModel):
    unit_price: int = Field(alias="unitPrice")

    @pydantic.computed_field
    def total(self) -> int:
        return 2 * self.unit_price


class Closed(BaseModel, extra="forbid"):
    count: int = 1

    @pydantic.computed_field
    def total(self) -> int:
        return self.count


@pytest.mark.parametrize(
    ("other", "stored"),
    [
        ((int, Field(1, serialization_alias="Other")), 1),
        ((Closed, Closed()), {"count": 1}),
        ((pydantic.Json[list[int]], Field("[1]", validate_default=True)), "[1]"),
        ((list[Closed], Field([Closed()], serialization_alias="Other")), [{"count": 1}]),
    ],
)
def test_another_field_changes_neither_aliases_nor_computed_fields(other, stored):
    model = pydantic.create_model("Model", __base__=Line, lines=(list[Line], ...), other=other)
    value, line = model(unitPrice=1, lines=[Line(unitPrice=1)]), {"unitPrice": 1, "total": 2}
    assert json.loads(model_codec(model).encode(value)) == line | {"lines": [line], "other": stored}
    assert read_as(model, value) == value
    stored_by_0_4 = value.model_dump_json(by_alias=False, round_trip=True).encode()
    assert model_codec(model).decode(stored_by_0_4) == value
