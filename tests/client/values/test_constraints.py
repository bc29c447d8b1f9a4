"""A typed bucket accepts exactly the values that the library of each constraint accepts."""

from __future__ import annotations

import json
from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypeVar

import attrs
import msgspec
import pytest

from dynamo_py import InvalidRequest, UnreadableValue
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic")
TypedDict = pytest.importorskip("typing_extensions").TypedDict
annotated_types = pytest.importorskip("annotated_types")

T = TypeVar("T")
Positive = pydantic.PositiveInt

PYDANTIC_CASES = [
    (Positive, [1, 0]),
    (pydantic.NonPositiveFloat, [0.0, 0.5]),
    (pydantic.conint(ge=0, lt=10, multiple_of=2), [0, 3, 10]),
    (pydantic.confloat(multiple_of=0.1), [0.3, 0.35]),
    (pydantic.conbytes(min_length=2, max_length=3), [b"ab", b"a", b"abcd"]),
    (pydantic.condate(gt=date(2026, 1, 1)), [date(2026, 1, 2), date(2026, 1, 1)]),
    (pydantic.conlist(Positive, max_length=1), [[1], [0], [1, 2]]),
    (pydantic.conset(int, min_length=1), [{1}, set()]),
    (Annotated[Decimal, annotated_types.Le(1)], [Decimal(1), Decimal("1.01")]),
    (Annotated[str, annotated_types.Predicate(str.islower)], ["a", "A"]),
    (Annotated[int | None, annotated_types.Gt(0)], [None, 1, 0]),
    (Positive | None, [None, 1, 0]),
    (Positive | str, ["a", 0]),
    (dict[Positive, list[Positive]], [{1: [1]}, {0: [1]}, {1: [1, 0]}]),
    (tuple[int, Positive], [(0, 1), (1, 0)]),
    (tuple[Positive, ...], [(1, 1), (1, 0)]),
    (NewType("Count", Positive), [1, 0]),
]
MSGSPEC_CASES = [
    (Annotated[int, msgspec.Meta(ge=0, multiple_of=2)], [0, 1, -2]),
    (Annotated[str, msgspec.Meta(pattern="^a+$")], ["aa", "b"]),
    (Annotated[bytes, msgspec.Meta(max_length=2)], [b"ab", b"abc"]),
    (
        Annotated[list[Annotated[float, msgspec.Meta(lt=1)]], msgspec.Meta(min_length=1)],
        [[0.5], [], [1.0]],
    ),
    (Annotated[int, msgspec.Meta(gt=0)] | None, [None, 0]),
]


@dataclass
class Box(Generic[T]):
    f: T


def plain_models(kind: Any) -> list[Any]:
    """Return models with a field ``f``, some of which have an unrelated field of pydantic."""
    site = pydantic.HttpUrl | None
    return [
        make_dataclass("Model", [("f", kind)]),
        make_dataclass("Model", [("f", kind), ("site", site, None)]),
        TypedDict("Model", {"f": NotRequired[kind]}),
        TypedDict("Model", {"f": kind, "site": NotRequired[site]}),
        Box[kind],
    ]


def other_models(kind: Any) -> list[Any]:
    return [
        msgspec.defstruct("Model", [("f", kind)]),
        attrs.define(type("Model", (), {"__annotations__": {"f": kind}})),
        NamedTuple("Model", [("f", kind)]),
    ]


def accepts(call, *arguments, error) -> bool:
    try:
        call(*arguments)
    except error:
        return False
    return True


def assert_same_verdicts(models: list[Any], values: list[Any], expected: list[bool]) -> None:
    assert set(expected) == {True, False}
    for model in models:
        codec = model_codec(list[model])
        create = getattr(model, "model_construct", model)
        written = [accepts(codec.encode, [create(f=each)], error=InvalidRequest) for each in values]
        assert written == expected, model


@pytest.mark.parametrize(("kind", "values"), PYDANTIC_CASES)
def test_the_constraints_of_pydantic_apply_in_every_kind_of_class(kind, values):
    validate = pydantic.TypeAdapter(kind).validate_python
    expected = [accepts(validate, each, error=pydantic.ValidationError) for each in values]
    own = pydantic.create_model("Model", f=(kind, ...))
    assert_same_verdicts([own, *plain_models(kind), *other_models(kind)], values, expected)


@pytest.mark.parametrize(("kind", "values"), MSGSPEC_CASES)
def test_the_constraints_of_msgspec_apply_beside_a_field_of_pydantic(kind, values):
    expected = [accepts(msgspec.convert, v, kind, error=msgspec.ValidationError) for v in values]
    assert_same_verdicts([*plain_models(kind), *other_models(kind)], values, expected)


@dataclass
class Tree(Box[Positive]):
    children: list[Tree]
    mark: Positive | Literal["none"] = "none"


def test_a_read_names_the_field_that_violates_a_constraint():
    document = {"f": 1, "children": [{"f": 2, "children": []}, {"f": 0, "children": []}]}
    with pytest.raises(UnreadableValue, match="greater than 0") as caught:
        model_codec(Tree).decode(json.dumps(document).encode())
    assert caught.value.field == "children[1].f"


@dataclass
class WithField:
    f: int = pydantic.Field(gt=0)


@dataclass
class WithValidator:
    f: int

    @pydantic.field_validator("f")
    @classmethod
    def check(cls, number):
        assert number > 0
        return number


@dataclass
class WithPostInit:
    f: int

    def __post_init__(self):
        if self.f <= 0:
            raise ValueError("must be positive")


@attrs.define(on_setattr=attrs.setters.NO_OP)
class WithAttrsValidator:
    f: int = attrs.field(validator=attrs.validators.gt(0))


@pytest.mark.parametrize("model", [WithField, WithValidator, WithPostInit, WithAttrsValidator])
def test_the_validators_of_a_class_apply_to_reads_and_writes(model):
    codec, value = model_codec(model), model(1)
    assert codec.encode(value) == b'{"f":1}'
    value.f = 0
    with pytest.raises(InvalidRequest, match="cannot store"):
        codec.encode(value)
    with pytest.raises(UnreadableValue):
        codec.decode(b'{"f":0}')
