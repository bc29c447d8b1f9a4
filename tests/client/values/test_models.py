"""A model's codec stores plain JSON that reads back unchanged, or rejects the value."""

from __future__ import annotations

import dataclasses
import json
import math
import subprocess
import sys
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, NotRequired, TypedDict, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py import InvalidRequest, UnreadableValue
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic")
BaseModel, Field = pydantic.BaseModel, pydantic.Field

T = TypeVar("T")


@dataclass
class Address:
    city: str


class PydanticUser(BaseModel):
    age: int
    address: Address


@dataclass
class DataclassUser:
    age: int
    address: Address


@pydantic.dataclasses.dataclass
class PydanticDataclassUser:
    age: int
    address: Address


@attrs.define
class AttrsUser:
    age: int
    address: Address


class StructUser(msgspec.Struct):
    age: int
    address: Address


class DictUser(TypedDict):
    age: int
    address: Address


USERS = [PydanticUser, DataclassUser, PydanticDataclassUser, AttrsUser, StructUser, DictUser]
each_library = pytest.mark.parametrize("model", USERS)


def stored(value: Any, model: Any = None) -> Any:
    """Return the JSON document of ``value``, after checking that it is read back equal."""
    codec = model_codec(model or type(value))
    data = codec.encode(value)
    assert codec.decode(data) == value
    return json.loads(data)


def rejection(value: Any, model: Any = None) -> str:
    with pytest.raises(InvalidRequest, match="cannot store") as caught:
        model_codec(model or type(value)).encode(value)
    return caught.value.message


@each_library
def test_an_instance_is_stored_as_plain_json(model):
    user = model(age=30, address=Address("Oslo"))
    assert stored(user, model) == {"age": 30, "address": {"city": "Oslo"}}


@each_library
@pytest.mark.parametrize(
    ("data", "field"),
    [
        (b'{"age": "old", "address": {"city": "Oslo"}}', "age"),
        (b'{"address": {"city": "Oslo"}}', "age"),
        (b'{"age": 1, "address": {"city": 5}}', "address.city"),
        (b'{"age": 1, "address": {}}', "address.city"),
        (b"[]", ""),
        (b"\xff", ""),
        (b"", ""),
    ],
)
def test_a_value_that_does_not_fit_names_the_field(model, data, field):
    with pytest.raises(UnreadableValue, match=model.__name__) as caught:
        model_codec(model).decode(data)
    assert caught.value.field == field
    assert field in caught.value.message


@each_library
@pytest.mark.parametrize("age", ["old", "30", None])
def test_an_invalid_mutation_is_rejected(model, age):
    user = model(age=30, address=Address("Oslo"))
    if isinstance(user, dict):
        user["age"] = age
    else:
        user.age = age
    assert "age" in rejection(user, model)


@each_library
def test_a_field_that_has_no_json_form_is_rejected(model):
    user = model(age=30, address=Address("Oslo"))
    (user["address"] if isinstance(user, dict) else user.address).city = object()
    assert model.__name__ in rejection(user, model)


@each_library
def test_a_value_of_another_type_is_rejected(model):
    for other in [each(age=30, address=Address("Oslo")) for each in USERS if each is not model]:
        assert model.__name__ in rejection(other, model)
    for other in (None, b"{}", 5):
        assert model.__name__ in rejection(other, model)


@dataclass
class Times:
    at: datetime
    day: date
    price: Decimal
    id: UUID


@pytest.mark.parametrize("model", [Times, pydantic.dataclasses.dataclass(Times)])
def test_times_decimals_and_uuids_have_their_standard_forms(model):
    value = model(datetime(2026, 1, 2, tzinfo=UTC), date(2026, 1, 2), Decimal("1.10"), UUID(int=1))
    assert list(stored(value).values()) == [
        "2026-01-02T00:00:00Z",
        "2026-01-02",
        "1.10",
        "00000000-0000-0000-0000-000000000001",
    ]


@dataclass
class Upload:
    path: Path
    sender: IPv4Address | None


def test_paths_and_ip_addresses_are_stored_as_text():
    upload = Upload(Path("a/b"), IPv4Address("127.0.0.1"))
    assert stored(upload) == {"path": "a/b", "sender": "127.0.0.1"}
    for sender in (b'"nowhere"', b"5"):
        with pytest.raises(UnreadableValue, match="field 'sender'"):
            model_codec(Upload).decode(b'{"path": "a", "sender": %b}' % sender)
    assert "would be read as str" in rejection({"a": Path("a")}, dict[str, Any])


class EndOfSummer(tzinfo):
    def utcoffset(self, at):
        return timedelta(hours=2 - at.fold)


def test_a_time_in_the_repeated_hour_is_accepted():
    at = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=EndOfSummer())
    assert model_codec(list[datetime]).encode([at]) == b'["2026-10-25T02:30:00+01:00"]'


class Aliased(BaseModel):
    user_name: str = Field("", alias="userName")


class OutputAlias(BaseModel):
    user_name: str = Field("", serialization_alias="userName")


class InputAlias(BaseModel):
    user_name: str = Field("", validation_alias="userName")


def test_an_alias_is_stored_only_if_it_can_be_read_back():
    assert stored(Aliased(userName="ann")) == {"userName": "ann"}
    assert stored(OutputAlias(user_name="ann")) == {"user_name": "ann"}
    assert stored(InputAlias(userName="ann")) == {"user_name": "ann"}
    assert model_codec(Aliased).decode(b'{"user_name": "ann"}').user_name == "ann"


class Computed(BaseModel, extra="forbid", strict=True):
    day: date
    _cache: int = 0

    @pydantic.computed_field
    def year(self) -> int:
        return self.day.year


def test_private_attributes_and_computed_fields_that_could_not_be_read_are_not_stored():
    value = Computed(day=date(2026, 1, 2))
    value._cache = 5
    assert model_codec(Computed).encode(value) == b'{"day":"2026-01-02"}'


class Line(BaseModel):
    count: int

    @pydantic.computed_field
    def total(self) -> int:
        return 2 * self.count


class Embedded(BaseModel, extra="allow"):
    numbers: pydantic.Json[list[int]]


def test_a_computed_field_is_stored_and_follows_updates():
    assert stored(Line(count=1)) == {"count": 1, "total": 2}
    new = after_update(Line, lambda _: Line(count=2), {"count": 1, "total": 2})
    assert new == {"count": 2, "total": 4}


class CachedLine(BaseModel):
    count: int

    @pydantic.computed_field
    @cached_property
    def total(self) -> int:
        return 2 * self.count


def test_the_stored_json_describes_the_instance_that_readers_get():
    line = CachedLine(count=1)
    assert line.total == 2
    line.count = 5
    assert model_codec(CachedLine).encode(line) == b'{"count":5,"total":10}'
    assert stored([1], list[Decimal]) == ["1"]


class State(Enum):
    NEW = "new"
    PAID = "paid"


class Unvalidated(BaseModel, use_enum_values=True):
    state: State = State.NEW
    wait: timedelta = 30
    folder: Path = "files"


def test_defaults_and_enum_members_that_pydantic_has_not_validated_are_accepted():
    value, codec = Unvalidated(), model_codec(Unvalidated)
    assert codec.encode(value) == b'{"state":"new","wait":"PT30S","folder":"files"}'
    value.state = State.PAID
    assert codec.decode(codec.encode(value)).state == "paid"
    value.wait = 5
    assert "'wait'" in rejection(value)


def test_a_model_of_pydantic_1_is_stored_and_checked():
    v1 = pytest.importorskip("pydantic.v1")
    model = v1.create_model(
        "Old", day=(date, v1.Field(alias="Day")), secret=(v1.SecretStr | None, None)
    )
    assert stored(model(Day=date.min)) == {"Day": "0001-01-01", "secret": None}
    assert "asterisks" in rejection(model(Day=date.min, secret="a"))
    assert "not an instance" in rejection({}, model)
    with pytest.raises(UnreadableValue, match="field 'Day'"):
        model_codec(model).decode(b"{}")
    assert after_update(model, lambda same: same, {"Day": "2026-01-02", "nick": "a"})["nick"] == "a"


class Table(BaseModel):
    """Behaves like an SQLModel class with ``table=True``, whose constructor does not validate."""

    __sqlmodel_relationships__ = __table__ = ()
    day: date

    def __init__(self, **fields):
        self.__setstate__(self.model_construct(**fields).__getstate__())

    @classmethod
    def model_validate(cls, fields):
        return cls.__pydantic_validator__.validate_python(fields, self_instance=cls.__new__(cls))


def test_a_table_of_sqlmodel_is_validated():
    assert stored(Table(day=date.min)) == {"day": "0001-01-01"}
    with pytest.raises(UnreadableValue, match="field 'day'"):
        model_codec(Table).decode(b'{"day": "never"}')
    with pytest.raises(InvalidRequest, match="table=True"):
        model_codec(list[Table])


def test_extra_fields_and_json_fields_are_stored():
    assert stored(Embedded(numbers="[1]", nick="a")) == {"numbers": "[1]", "nick": "a"}


class Account(BaseModel):
    id: int = 1
    password: pydantic.SecretStr | None = None
    digest: str = Field("", exclude=True)
    score: float | None = None
    notes: dict[str, Any] = Field(default_factory=dict)

    def __eq__(self, other):
        return self.id == other.id


class Admin(Account):
    level: int = 1


class OpenAccount(BaseModel):
    password: pydantic.SecretStr

    @pydantic.field_serializer("password", when_used="json")
    def reveal(self, password):
        return password.get_secret_value()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Account(password="hunter2"), "'password': pydantic would store asterisks"),
        (Account(digest="hunter2"), "'digest': it would be read back changed"),
        (Account(score=math.inf), "'score': it has type float, but would be read as NoneType"),
        (Account(notes={"a": [date.min]}), "'notes.a[0]': it has type date"),
        (Admin(), "it has type Admin, but would be read as Account"),
    ],
)
def test_data_that_would_be_lost_is_rejected(value, text):
    message = rejection(value, Account)
    assert text in message
    assert "hunter2" not in message


def test_a_secret_with_a_serializer_is_stored():
    assert stored(OpenAccount(password="hunter2")) == {"password": "hunter2"}


def test_a_key_that_a_typed_dict_does_not_declare_is_rejected():
    assert "'nick'" in rejection({"age": 1, "address": Address(""), "nick": "a"}, DictUser)


class Hashing(BaseModel):
    password: Annotated[str, pydantic.AfterValidator(lambda text: f"hash of {text}")]


class Fragile(BaseModel):
    name: Annotated[str, pydantic.BeforeValidator(lambda text: text.strip())]


def test_a_validator_that_changes_the_value_on_every_read_is_rejected():
    assert "'password'" in rejection(Hashing(password="a"))


def test_any_exception_of_a_validator_means_that_the_value_does_not_fit():
    with pytest.raises(UnreadableValue, match="AttributeError"):
        model_codec(Fragile).decode(b'{"name": 5}')


class Page(BaseModel, Generic[T]):
    items: list[T]
    following: Page[T] | None = None


@dataclass
class Box(Generic[T]):
    item: T


@dataclass
class Constrained:
    age: Annotated[int, Field(gt=0)]


@dataclass(eq=False)
class WithoutEquality:
    items: list[int]


def test_generic_recursive_and_mixed_models_are_stored():
    ann = PydanticUser(age=1, address=Address("Oslo"))
    assert stored(Page(items=[ann]), Page[PydanticUser])["items"][0]["age"] == 1
    assert stored(Page[int](items=[], following=Page[int](items=[2])))["following"]["items"] == [2]
    assert stored(Box(Address("Oslo")), Box[Address]) == {"item": {"city": "Oslo"}}
    assert stored(Box(ann), Box[PydanticUser])["item"]["age"] == 1
    assert stored([ann], list[PydanticUser])[0]["age"] == 1
    assert model_codec(WithoutEquality).encode(WithoutEquality([1])) == b'{"items":[1]}'
    assert "greater than 0" in rejection(Constrained(0))


class Plain:
    pass


class Incomplete(BaseModel):
    other: Missing  # noqa: F821


@pytest.mark.parametrize("model", [Plain, Incomplete, "User", Address("Oslo"), [Address], 5])
def test_an_unsupported_model_is_rejected_immediately(model):
    with pytest.raises(InvalidRequest, match="model: cannot use"):
        model_codec(model)


def test_a_dataclass_does_not_import_pydantic():
    program = """
import dataclasses, sys
from dynamo_py.client.values.models import model_codec
User = dataclasses.make_dataclass("User", [("age", int)])
print(model_codec(User).encode(User(1)), "pydantic" in sys.modules)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output == "b'{\"age\":1}' False\n"


# --- fields that the model does not know -------------------------------------------------------


def after_update(model: Any, change, *documents: Any) -> Any:
    codec, replaced = model_codec(model), [json.dumps(each).encode() for each in documents]
    data = codec.encode(change(codec.decode(replaced[-1])))
    return json.loads(codec.keep_unknown(data, replaced))


@each_library
def test_unknown_fields_are_kept_at_every_depth(model):
    old = {"age": 1, "nick": "a", "address": {"city": "Oslo", "zip": [1]}}
    new = after_update(model, lambda _: model(age=2, address=Address("Rome")), old)
    assert new == {"age": 2, "nick": "a", "address": {"city": "Rome", "zip": [1]}}


def test_the_unknown_fields_of_all_siblings_are_kept_and_the_newest_wins():
    siblings = {"city": "", "a": 1, "b": 1}, {"city": "", "b": 2}
    assert after_update(Address, lambda same: same, *siblings) == {"city": "", "a": 1, "b": 2}


def test_an_unknown_number_keeps_all_of_its_digits():
    old = b'{"city":"","a":0.12345678901234567890123,"b":123456789012345678901234567890}'
    assert model_codec(Address).keep_unknown(b'{"city":""}', [old]) == old


class Optional(TypedDict):
    nick: NotRequired[str]
    homes: dict[str, Address]


def test_a_known_field_that_the_update_removes_stays_removed():
    old = {"nick": "a", "homes": {"first": {"city": "Oslo", "zip": 1}}}
    assert after_update(Optional, lambda _: {"homes": {}}, old) == {"homes": {}}


class Renamed(BaseModel):
    full_name: str
    digest: str = Field("", exclude=True)

    @pydantic.model_validator(mode="before")
    @classmethod
    def migrate(cls, fields):
        return fields | {"full_name": fields["name"]} if "name" in fields else fields


def test_a_field_that_the_model_reads_but_does_not_write_cannot_undo_the_update():
    old = {"name": "Ann", "digest": "x", "nick": "a"}
    new = after_update(Renamed, lambda _: Renamed(full_name="Bo"), old)
    assert new == {"full_name": "Bo", "nick": "a"}


@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.data())
def test_list_elements_keep_their_own_unknown_fields_wherever_they_move(data):
    cities = data.draw(st.lists(st.text("abc", max_size=2), unique=True, max_size=6))
    kept = data.draw(st.permutations(cities))[: data.draw(st.integers(0, 6))]
    old = [{"city": city, "zip": f"zip of {city}"} for city in cities]
    new = after_update(list[Address], lambda _: [Address(city) for city in kept], old)
    assert new == [{"city": city, "zip": f"zip of {city}"} for city in kept]


@dataclass(order=True)
class Price:
    amounts: list[float]


SortedPrices = Annotated[list[Price], pydantic.AfterValidator(sorted)]


@pytest.mark.parametrize("model", [list[Price], SortedPrices])
@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.lists(st.integers(0, 9), unique=True, max_size=6))
def test_elements_that_the_model_normalizes_keep_their_own_unknown_fields(model, amounts):
    old = [{"amounts": [amount], "note": amount} for amount in amounts]
    new = after_update(model, lambda same: same, old)
    assert new == (sorted(old, key=lambda each: each["note"]) if model is SortedPrices else old)


Sorted = Annotated[
    list[Address], pydantic.AfterValidator(lambda homes: sorted(homes, key=dataclasses.astuple))
]


def test_the_elements_of_a_list_that_the_model_sorts_keep_their_unknown_fields():
    old = [{"city": "b", "z": 1}, {"city": "a", "z": 2}]
    assert after_update(Sorted, lambda same: same, old) == old[::-1]


@dataclass
class Place:
    name: str
    listed: list[Address] = dataclasses.field(default_factory=list)
    by_id: dict[str, Address] = dataclasses.field(default_factory=dict)
    only: Address | None = None


def places_with(homes: list[tuple[Any, tuple[int, str]]]) -> list[dict[str, Any]]:
    """Return three places as JSON, with each home in the given field of the given place."""
    places = [{"name": str(n), "listed": [], "by_id": {}, "only": None} for n in range(3)]
    for home, (number, field) in homes:
        if field == "listed":
            places[number][field].append(home)
        else:
            places[number][field] = {home["city"]: home} if field == "by_id" else home
    return places


@pytest.mark.parametrize("field", ["listed", "by_id", "only"])
@pytest.mark.parametrize("target", [(0, "listed"), (0, "by_id"), (0, "only"), (1, "listed")])
def test_an_object_keeps_its_unknown_fields_if_it_moves_to_another_field(field, target, caplog):
    staying = ({"city": "b", "zip": 2}, (2, "listed"))
    old, new = (
        {each["name"]: each for each in places_with([({"city": "a", "zip": 1}, at), staying])}
        for at in ((0, field), target)
    )
    assert (
        after_update(dict[str, Place], lambda _: msgspec.convert(new, dict[str, Place]), old) == new
    )
    assert not caplog.text


@settings(derandomize=True, max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), max_size=5))
def test_elements_keep_their_unknown_fields_if_they_move_between_nested_lists(moves):
    homes = [{"city": str(number), "zip": number} for number in range(len(moves))]
    old, new = (
        places_with([(home, (at[side], "listed")) for home, at in zip(homes, moves, strict=True)])
        for side in (0, 1)
    )
    assert after_update(list[Place], lambda _: msgspec.convert(new, list[Place]), old) == new


@pytest.mark.parametrize(
    ("model", "old", "new", "is_logged"),
    [
        (dict[str, Address], {"a": {"city": "x", "z": 1}}, {"b": Address("y")}, True),
        (dict[str, list[Address]], {"a": [{"city": "x", "z": 1}]}, {"a": [], "b": []}, False),
        (tuple[list[Address], Any], [[{"city": "x", "z": 1}], 0], ([], {"city": "x"}), True),
        (
            dict[str, Address],
            {"a": {"city": "x", "z": 1}, "b": {"city": "y"}},
            {"a": Address("y"), "b": Address("x")},
            True,
        ),
    ],
)
def test_a_move_that_cannot_be_followed_is_logged_but_a_removal_is_not(
    model, old, new, is_logged, caplog
):
    after_update(model, lambda _: new, old)
    assert ("fields=z" in caplog.text) == is_logged


def test_a_new_element_does_not_inherit_the_fields_of_an_equal_part_of_a_removed_element():
    old = [{"age": 1, "address": {"city": "Oslo", "zip": 1}}]
    new = after_update(list[DataclassUser], lambda _: [DataclassUser(2, Address("Oslo"))], old)
    assert new == [{"age": 2, "address": {"city": "Oslo"}}]


class Article(BaseModel):
    name: str
    id: UUID = Field(default_factory=uuid4)
    sizes: set[int] = Field(set())


def test_an_unchanged_element_with_a_generated_default_keeps_its_unknown_fields():
    old = [{"name": name, "note": name} for name in "abc"]
    new = after_update(list[Article], lambda items: [Article(name="d"), *items[::-1]], old)
    assert [each.get("note") for each in new] == [None, "c", "b", "a"]


def test_an_element_does_not_inherit_the_unknown_fields_of_an_element_with_another_id():
    old = [{"name": "a", "id": str(UUID(int=1)), "note": 1}, {"name": "b"}]
    new = after_update(list[Article], lambda items: [Article(name="a"), items[1]], old)
    assert "note" not in new[0]


def test_a_converted_element_with_a_nested_generated_default_keeps_its_unknown_fields():
    model = pydantic.create_model("Line", price=(Decimal, ...), articles=(list[Article], ...))
    old = [{"price": n, "articles": [{"name": "a"}], "note": n} for n in range(3)]
    new = after_update(list[model], lambda lines: lines[::-1], old)
    assert [each.get("note") for each in new] == [2, 1, 0]


def test_an_unchanged_element_with_a_set_keeps_its_unknown_fields():
    old = [{"name": "a", "id": str(UUID(int=1)), "sizes": [7, 15, 23], "note": 1}]
    assert after_update(list[Article], lambda same: same, old)[0]["note"] == 1


def test_unknown_fields_are_kept_if_one_of_them_is_nan():
    old = b'{"name":"a","score":NaN,"note":1}'
    codec = model_codec(Article)
    assert codec.keep_unknown(codec.encode(Article(name="b")), [old]).endswith(b'NaN,"note":1}')


# --- numbers, sets and enums -------------------------------------------------------------------


class Payment(BaseModel):
    amount: Decimal = Field(validation_alias="Amount")
    parts: set[Decimal]
    original: Any


@pytest.mark.parametrize("text", ["1.123456789012345678", "12345678901234567.89", "9.5"])
def test_a_decimal_that_is_stored_as_a_number_keeps_all_of_its_digits(text):
    codec = model_codec(Payment)
    read = codec.decode(f'{{"Amount":{text},"parts":[{text},1],"original":{text}}}'.encode())
    assert (read.amount, read.parts) == (Decimal(text), {Decimal(text), 1})
    assert read.original == float(text)
    assert json.loads(codec.encode(read))["amount"] == text


@pytest.mark.parametrize("kind", [Any, float | str, pydantic.StrictFloat])
def test_an_aliased_float_that_equals_a_decimal_stays_a_float(kind):
    other = (kind, Field(validation_alias="Other"))
    codec = model_codec(pydantic.create_model("Aliased", amount=(Decimal, ...), other=other))
    text = "1.123456789012345678"
    read = codec.decode(f'{{"amount":{text},"Other":{text}}}'.encode())
    assert (read.amount, read.other) == (Decimal(text), float(text))


def test_a_long_number_does_not_exhaust_an_iterable_field():
    model = pydantic.create_model("Lazy", amount=(Decimal | None, None), ids=(Iterable[int], ...))
    read = model_codec(model).decode(b'{"ids":[1,2],"unknown":0.10000000000000001}')
    assert list(read.ids) == [1, 2]


def test_pydantic_1_reads_a_long_decimal_exactly_and_does_not_store_it_rounded():
    model = pytest.importorskip("pydantic.v1").create_model("Old", amount=(Decimal, ...))
    read = model_codec(model).decode(b'{"amount":1.123456789012345678}')
    assert read.amount == Decimal("1.123456789012345678")
    assert "'amount'" in rejection(read)


@dataclass(frozen=True)
class Labelled:
    id: int
    label: Any = dataclasses.field(compare=False)


@pytest.mark.parametrize("container", [set, frozenset, deque])
def test_the_elements_of_sets_and_deques_are_compared_field_by_field(container):
    model = pydantic.RootModel[container[Labelled]]
    assert stored(model(container([Labelled(1, "a")]))) == [{"id": 1, "label": "a"}]
    assert "label': it has type date" in rejection(model(container([Labelled(1, date.min)])))


class Opaque:
    """A class without ``==``."""

    def __init__(self, text):
        self.text = text


OpaqueField = Annotated[
    Any, pydantic.PlainValidator(Opaque), pydantic.PlainSerializer(lambda each: each.text)
]


@pytest.mark.parametrize(
    ("model", "first", "second", "are_same"),
    [
        (set[int], [0, 8, 16], [16, 8, 0], True),
        (dict[str, list[frozenset[int]]], {"a": [[0, 8]]}, {"a": [[8, 0]]}, True),
        (set[frozenset[int]], [[0, 8], [1]], [[1], [8, 0]], True),
        (pydantic.RootModel[set[int]], [0, 8], [8, 0], True),
        (Box[set[int]], {"item": [0, 8]}, {"item": [8, 0]}, True),
        (tuple[set[int], OpaqueField], [[0, 8], "a"], [[8, 0], "a"], True),
        (tuple[set[int], OpaqueField], [[0, 8], "a"], [[8, 0], "b"], False),
        (list[OpaqueField], ["a", "b"], ["b", "a"], False),
        (list[int], [0, 8], [8, 0], False),
        (set[int], [0, 8], [0, 16], False),
        (set[Labelled], [{"id": 1, "label": "a"}], [{"id": 1, "label": "b"}], False),
    ],
)
def test_only_the_order_of_a_set_does_not_tell_siblings_apart(model, first, second, are_same):
    codec = model_codec(model)
    values = [codec.decode(json.dumps(each).encode()) for each in (first, second)]
    assert codec.are_same(*values) == are_same


class Role(Enum):
    READER = "reader"


class Member(BaseModel, use_enum_values=True):
    roles: list[Role] = Field([Role.READER])
    quotas: dict[Role, int] = Field({Role.READER: 1})


def test_enum_members_in_containers_are_accepted_with_use_enum_values():
    assert model_codec(Member).encode(Member()) == b'{"roles":["reader"],"quotas":{"reader":1}}'


class Thread(BaseModel, use_enum_values=True):
    sent: Any = None
    replies: list[Thread] = Field([])


def test_a_deeply_nested_value_is_compared_once_with_use_enum_values():
    thread = Thread(sent=date.min)
    for _ in range(40):  # Comparing each level twice would never finish.
        thread = Thread(replies=[thread])
    assert "sent': it has type date" in rejection(thread)
