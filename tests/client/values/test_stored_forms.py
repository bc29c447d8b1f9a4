"""A field is read alike whatever other fields its model has, and by clients of release 0.4."""

from __future__ import annotations

import json
import typing
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Generic, NotRequired, TypeVar
from uuid import UUID

import msgspec
import pytest

from dynamo_py import InvalidRequest
from dynamo_py.client.values.field_types import declared_types, why_not_stored
from dynamo_py.client.values.models import model_codec
from dynamo_py.sync import open_node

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
    (bytes, "größe".encode()),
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
OTHERS = [(int, 0), (Site, None), (pydantic.PositiveInt, 1), (Annotated[int, Field(gt=0)], 1)]


def read_as(reader: Any, value: Any, writer: Any = None) -> Any:
    return model_codec(reader).decode(model_codec(writer or type(value)).encode(value))


@pytest.mark.parametrize(("kind", "value"), FIELDS)
def test_a_field_is_read_alike_beside_any_other_field(kind, value):
    models = [make_dataclass("Model", [("f", kind)])]
    models += [make_dataclass("Model", [("f", kind), (f"g{n}", *g)]) for n, g in enumerate(OTHERS)]
    for writer in models:
        data = model_codec(writer).encode(writer(value))
        assert [model_codec(reader).decode(data).f for reader in models] == [value] * len(models)


@pytest.mark.parametrize(("kind", "value"), FIELDS)
def test_a_field_has_the_json_that_release_0_4_wrote_and_reads(kind, value):
    plain = make_dataclass("Model", [("f", kind)])
    mixed = make_dataclass("Model", [("f", kind), ("site", Site, None)])
    for model, dump in [
        (plain, msgspec.json.encode),
        (mixed, pydantic.TypeAdapter(mixed).dump_json),
    ]:
        codec, stored_by_0_4 = model_codec(model), dump(model(value))
        assert json.loads(codec.encode(model(value))) == json.loads(stored_by_0_4)
        assert codec.decode(stored_by_0_4) == model(value)
    codec, stored_by_0_4 = model_codec(plain), msgspec.json.encode(plain(value))
    rewritten = codec.keep_unknown(codec.encode(plain(value)), [stored_by_0_4])
    assert model_codec(mixed).decode(rewritten) == mixed(value)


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


@dataclass
class TerseUser(User):
    @pydantic.model_serializer(mode="wrap")
    def without_nulls(self, dump):
        return {name: each for name, each in dump(self).items() if each is not None}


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
        (Team, Team(salt)),
        (TerseUser, TerseUser(salt)),
        (UserDict, {"salt": salt, "site": None}),
        (UserDict, {"salt": salt}),
        (tuple[bytes, list[User]], (salt, [])),
        (list[OldUser | Owner], [OldUser(salt)]),
    ]:
        codec = model_codec(model)
        stored_by_0_4 = pydantic.TypeAdapter(model).dump_json(value)
        assert codec.decode(stored_by_0_4) == value
        assert codec.decode(codec.keep_unknown(codec.encode(value), [stored_by_0_4])) == value


class OldUserDict(TypedDict):
    salt: bytes


@dataclass
class OldTeam:
    salt: bytes
    users: list[OldUser]


@pytest.mark.parametrize(
    ("old", "new", "document"),
    [
        (OldUserDict, UserDict, {"salt": b"abcd"}),
        (OldTeam, Team, {"salt": b"abcd", "users": []}),
        (tuple[bytes, OldUser], tuple[bytes, User], [b"abcd", {"salt": b"abcd"}]),
    ],
)
def test_bytes_are_read_alike_if_the_value_does_not_show_the_new_field(old, new, document):
    values = {model: pydantic.TypeAdapter(model).validate_python(document) for model in (old, new)}
    assert read_as(new, values[old], old) == values[new]
    assert read_as(old, values[new], new) == values[old]


@pytest.mark.parametrize("others", ["", ',"page":null', ',"site":null'])
def test_a_value_without_a_mark_is_read_as_in_release_0_4_whatever_fields_it_has(others):
    assert model_codec(User).decode(f'{{"salt":"abcd"{others}}}'.encode()) == User(b"abcd")


def test_text_that_may_be_the_base64_of_an_older_class_causes_one_warning(caplog):
    model = make_dataclass("Model", [("salt", bytes), ("site", Site, None)])
    codec = model_codec(model)
    codec.decode(codec.encode(model(b"abcd")))
    codec.decode(b'{"salt":"no base64!"}')
    assert not caplog.records
    for _ in range(2):
        assert codec.decode(b'{"salt":"YWJjZA=="}') == model(b"YWJjZA==")
    assert caplog.text.count("bytes were read as text") == 1


@pytest.mark.parametrize("writer", [OldUser, User])
def test_an_update_without_a_model_keeps_the_meaning_of_bytes(writer):
    with open_node(None) as node:
        node.store.bucket("users", model=writer).overwrite("ann", writer(b"abcd"))
        node.store.bucket("users", codec="json").update("ann", lambda user: user | {"age": 1})
        for reader in (OldUser, User):
            assert node.store.bucket("users", model=reader).get("ann").one() == reader(b"abcd")


@pytest.mark.parametrize("writer_fields", [[], [("site", Site, None)]])
@pytest.mark.parametrize("updater", [OldUser, User])
@pytest.mark.parametrize("order", [1, -1])
def test_a_merge_keeps_the_form_of_the_sibling_with_unknown_bytes(writer_fields, updater, order):
    writer = make_dataclass("Model", [("salt", bytes), ("token", bytes), *writer_fields])
    codec, value = model_codec(updater), writer(b"wxyz", b"abcd")
    data = codec.encode(updater(b"wxyz"))
    merged = codec.keep_unknown(data, [model_codec(writer).encode(value), data][::order])
    assert model_codec(writer).decode(merged) == value


def test_a_merge_of_unknown_fields_in_both_forms_causes_a_warning(caplog):
    codec = model_codec(OldUser)
    siblings = [b'{"salt":"","a":"abcd"\t }', b'{"salt":"","b":"abcd" \t}']
    merged = codec.keep_unknown(codec.encode(OldUser(b"")), siblings)
    assert merged == b'{"salt":"","b":"abcd","a":"abcd" \t}'
    assert "different forms" in caplog.text


@pytest.mark.parametrize("writer_fields", [[], [("site", Site, None)]])
@pytest.mark.parametrize("updater_fields", [[], [("page", Site, None)]])
@pytest.mark.parametrize("salt", [[], [("salt", bytes, b"wxyz")]])
def test_an_update_keeps_the_meaning_of_unknown_bytes(writer_fields, updater_fields, salt):
    writer = make_dataclass("Model", [("token", bytes), ("salt", bytes, b"wxyz"), *writer_fields])
    updater = make_dataclass("Model", [("n", int), *salt, *updater_fields])
    stored = model_codec(writer).encode(writer(b"abcd")).replace(b"{", b'{"n":1,', 1)
    codec = model_codec(updater)
    updated = codec.keep_unknown(codec.encode(updater(2)), [stored])
    assert model_codec(writer).decode(updated) == writer(b"abcd")
    assert codec.decode(updated) == updater(2)


def test_an_update_without_unknown_fields_writes_the_form_of_its_own_model():
    for writer, value in [(OldUser, User(b"abcd")), (UserDict, OldUser(b"\xff"))]:
        stored, codec = model_codec(writer).encode(writer(salt=b"abcd")), model_codec(type(value))
        assert codec.keep_unknown(codec.encode(value), [stored]) == codec.encode(value)


def test_bytes_that_are_no_text_need_a_field_that_release_0_4_reads_as_base64():
    with pytest.raises(InvalidRequest, match="Base64Bytes"):
        model_codec(User).encode(User(b"\xff"))
    assert read_as(User, OldUser(b"\xff")) == User(b"\xff")
    encoded = make_dataclass("Model", [("salt", pydantic.Base64Bytes), ("site", Site, None)])
    assert read_as(encoded, OldUser(b"\xfb\xff")) == encoded(b"\xfb\xff")
    assert read_as(OldUser, encoded(b"\xfb\xff")) == OldUser(b"\xfb\xff")


def test_the_classes_and_types_of_pydantic_keep_their_own_forms():
    value = Mixed(Owner(chain=Chain(b"abc")), Chain(b"abc"), b"abc")
    assert read_as(Mixed, value) == value
    document = b'{"owner":{"chain":{"data":"abc"}},"chain":{"data":"YWJj"},"encoded":"YWJj" \t}'
    assert model_codec(Mixed).decode(document) == value


@dataclass
class WithOptions:
    count: int = Field(1, alias="Count")

    @pydantic.field_serializer("count")
    def as_text(self, count):
        return str(count)


class Inner(msgspec.Struct):
    n: int


@dataclass
class WithStruct:
    inner: Inner
    count: int = Field(1, gt=0)


@dataclass
class WithLateField:
    count: int = Field(1, gt=0)
    late: int = field(default=0, init=False)


def test_a_field_that_only_msgspec_reads_keeps_its_value_beside_a_constraint():
    assert model_codec(WithLateField).decode(b'{"count":1,"late":5}').late == 5
    with pytest.raises(InvalidRequest, match="greater than 0"):
        model_codec(WithLateField).encode(WithLateField(0))


def test_a_class_without_pydantic_types_keeps_the_json_that_msgspec_reads():
    assert model_codec(WithOptions).encode(WithOptions(5)) == b'{"count":5}'
    assert model_codec(WithOptions).decode(b'{"count":5}') == WithOptions(5)
    assert model_codec(WithStruct).decode(b'{"inner":{"n":1},"count":5}').count == 5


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
    if model.model_fields["other"].serialization_alias:  # Release 0.4 stored only the names.
        line["unit_price"] = 1
    assert json.loads(model_codec(model).encode(value)) == line | {"lines": [line], "other": stored}
    assert read_as(model, value) == value
    stored_by_0_4 = value.model_dump_json(by_alias=False, round_trip=True).encode()
    assert model_codec(model).decode(stored_by_0_4) == value


@pytest.mark.parametrize("extra", ["ignore", "forbid", "allow"])
def test_an_index_on_a_name_that_release_0_4_stored_still_finds_new_values(extra):
    class Model(BaseModel, extra=extra):
        unit_price: Decimal = Field(alias="unitPrice")
        other: int = Field(1, serialization_alias="Other")

    assert json.loads(model_codec(Model).encode(Model(unitPrice=2)))["unit_price"] == "2"
    assert declared_types(Model, "unit_price") == (Decimal,)


def test_defaults_and_examples_are_not_taken_for_pydantics_schemas():
    class Job(BaseModel):
        default: dict = Field({"type": "s3", "config": ""}, examples=[{"type": "", "config": 1}])

    assert read_as(Job, Job()) == Job()


def test_a_field_may_have_the_name_of_pydantics_settings():
    assert why_not_stored(make_dataclass("Run", [("n", int), ("model_config", str, "")]), "n") == ""


def test_a_generic_class_may_have_a_container_without_arguments():
    item = TypeVar("item")
    fields = [("first", item), ("rest", typing.List)]  # noqa: UP006
    page = make_dataclass("Page", fields, bases=(Generic[item],))
    assert read_as(page[int], page(1, []), page[int]) == page(1, [])


def with_site(model: type) -> type:
    return make_dataclass("Model", [("site", Site, None)], bases=(model,))


def test_an_aliased_field_is_read_and_updated_whether_or_not_the_class_has_a_pydantic_type():
    new, codec = with_site(WithOptions), model_codec(WithOptions)
    stored = model_codec(new).encode(new(5))
    assert codec.decode(stored) == WithOptions(5)
    updated = codec.keep_unknown(codec.encode(WithOptions(6)), [stored])
    assert model_codec(new).decode(updated) == new(6)


def test_an_update_in_the_form_of_msgspec_stores_the_alias_that_indexes_use():
    model = make_dataclass("Model", [("salt", bytes), ("n", Annotated[int, Field(alias="N")], 0)])
    codec = model_codec(model)
    updated = codec.keep_unknown(codec.encode(model(b"", 5)), [b'{"salt":"","other":1 \t}'])
    assert json.loads(updated) == {"salt": "", "N": 5, "other": 1}


@pytest.mark.parametrize("alias", ["name", pydantic.AliasChoices("displayName", "name")])
def test_an_alias_does_not_read_another_field_that_msgspec_has_stored(alias):
    model = make_dataclass("Model", [("name", str), ("shown", str, Field(validation_alias=alias))])
    assert read_as(model, model("ann", "Ann Lee")) == model("ann", "Ann Lee")


def test_a_value_that_a_client_of_release_0_4_would_reset_is_rejected():
    value = with_site(make_dataclass("Model", [("late", int, field(init=False, default=0))]))()
    value.late = 5
    with pytest.raises(InvalidRequest, match="field 'late'"):
        model_codec(type(value)).encode(value)


def test_a_validator_may_build_on_the_default_of_a_field_without_an_init_argument():
    @dataclass
    class Built:
        steps: list[int] = field(init=False, default_factory=list)

        @pydantic.model_validator(mode="after")
        def add_step(self):
            self.steps.append(1)
            return self

    assert model_codec(with_site(Built)).decode(b'{"steps":[1]}').steps == [1]


def test_rules_that_pydantic_cannot_apply_cause_a_warning(caplog):
    model_codec(make_dataclass("Model", [], bases=(WithStruct,)))
    assert "validators and Field defaults are ignored" in caplog.text


class Stop(BaseModel):
    tags: set[int] = Field(set())
    route: list[int] = Field([])


class Trip(BaseModel):
    next_stop: Stop = Field(Stop(), alias="nextStop")
    stops: list[Stop] = Field([])


class TripWithBothNames(Trip):
    other: int = Field(0, serialization_alias="Other")


def after_update(stored: dict[str, Any], value: Trip) -> Any:
    codec = model_codec(type(value))
    return json.loads(codec.keep_unknown(codec.encode(value), [json.dumps(stored).encode()]))


@pytest.mark.parametrize("model", [Trip, TripWithBothNames])
def test_an_object_that_was_stored_by_name_keeps_its_unknown_fields_under_its_alias(model):
    updated = after_update({"next_stop": {"new": 1}}, model(nextStop=Stop(route=[1])))
    assert updated["nextStop"] == {"tags": [], "route": [1], "new": 1}


def test_another_order_changes_an_element_with_a_list_but_not_one_with_a_set():
    def reordered(name):
        stored = {"stops": [{name: [0, 8], "new": 1}]}  # The two numbers collide in a set.
        return after_update(stored, Trip(stops=[{name: [8, 0]}]))

    assert "new" in reordered("tags")["stops"][0]
    assert "new" not in reordered("route")["stops"][0]


def test_moving_an_object_and_filling_its_place_causes_a_warning(caplog):
    after_update({"nextStop": {"route": [1], "new": 1}}, Trip(stops=[Stop(route=[1])]))
    assert "an update drops fields" in caplog.text
