"""The models of a script work in a process that cannot import the script."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytest.importorskip("cloudpickle")
pytest.importorskip("pydantic")

SCRIPT = """
import dataclasses, enum, gc, pickle, sys, typing
from decimal import Decimal
import attrs, cloudpickle, msgspec, pydantic
from dynamo_py.client.values.models import model_codec

T = typing.TypeVar("T")

class State(enum.Enum):
    NEW = "new"

@dataclasses.dataclass
class Base:
    price: Decimal

@dataclasses.dataclass
class Plain(Base):
    _: dataclasses.KW_ONLY
    state: State = State.NEW
    parts: list["Plain"] = dataclasses.field(default_factory=list)

@dataclasses.dataclass
class Mixed(Base):
    site: pydantic.HttpUrl | None = None

class Dict(typing.TypedDict):
    price: Decimal
    plain: typing.NotRequired[Plain]

class Inherited(Dict, total=False):
    state: State

@dataclasses.dataclass
class Validated(Base):
    @pydantic.field_validator("price")
    @classmethod
    def check(cls, price):
        assert price > 0
        return price

@attrs.define
class Attrs:
    price: Decimal
    state: State = State.NEW

class Tagged(msgspec.Struct, tag=True, rename="upper", frozen=True):
    state: State = State.NEW

class Other(Tagged):
    pass

class Struct(msgspec.Struct, typing.Generic[T], kw_only=True):
    tagged: Tagged | Other = Other()
    price: T
    plain: Plain | None = None
    parts: list["Struct[T]"] = []

    def __post_init__(self):
        assert isinstance(self, Struct) and self.price > 0

class Model(pydantic.BaseModel):
    price: Decimal
    plain: Plain | None = None

@pydantic.dataclasses.dataclass
class Checked:
    price: Decimal

@dataclasses.dataclass
class Forward(Base):
    later: Later | None = None
    again: Forward | None = None

@attrs.define
class Later:
    price: Decimal
    rest: list[Later] = attrs.Factory(list)

type Several[P] = list[P]
type Either = Aliased

@dataclasses.dataclass
class Aliased(Base):
    plains: Several[Plain] | None = None
    again: Either | None = None

type Tree = int | list[Tree]

class WithTree(pydantic.BaseModel):
    tree: Tree

assert pickle.loads(pickle.dumps(model_codec(WithTree))).decode(b'{"tree":[[1]]}').tree == [[1]]

UNPICKLABLE = (each for each in ())

DOCUMENTS = [b'{"price":"1.5"}', b'{"price":"1","plain":{"price":"2"}}', b"{}", b'{"price":"-1"}']

def outcomes(codec):
    found = []
    for document in DOCUMENTS:
        try:
            found.append(codec.encode(codec.decode(document)))
        except Exception as error:
            found.append(str(error))
    return found

models = [Plain, Mixed, Dict, Inherited, Validated, Attrs, Struct[Decimal], Model, Checked]
models += [Forward, Later, Aliased, Either]
codecs = [model_codec(each) for each in models]
gc.collect()
expected = [outcomes(each) for each in codecs]
assert all(type(each[0]) is bytes and type(each[2]) is str for each in expected), expected
assert type(pickle.loads(cloudpickle.dumps(codecs[0])).decode(DOCUMENTS[0])) is Plain
sys.stdout.buffer.write(cloudpickle.dumps((outcomes, codecs, expected)))
"""
WORKER = """
import cloudpickle, pickle, sys
outcomes, codecs, expected = pickle.load(sys.stdin.buffer)
for codec, wanted in zip(codecs, expected):
    assert outcomes(codec) == wanted, (outcomes(codec), wanted)
sys.stdout.buffer.write(cloudpickle.dumps((outcomes, codecs, expected)))
"""
LAZY_SCRIPT = """
import dataclasses, typing, pydantic
from dynamo_py.client.values.models import model_codec

type Lazy = Undefined

class Mixin:
    log: typing.ClassVar[Undefined]

class WithMixin(Mixin, pydantic.BaseModel):
    n: int

@dataclasses.dataclass
class WithAlias:
    log: typing.ClassVar[Lazy]
    n: int

@dataclasses.dataclass
class WithBound[T: Undefined]:
    n: T

for codec in map(model_codec, (WithMixin, WithAlias, WithBound[int])):
    assert codec.encode(codec.decode(b'{"n":1}')) == b'{"n":1}'
"""


def test_a_model_may_use_undefined_names_that_its_library_never_evaluates():
    subprocess.run([sys.executable, "-c", LAZY_SCRIPT], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_a_model_passes_through_a_scheduler_to_a_worker(header):
    data = b""
    for program in (header + SCRIPT, WORKER, WORKER):
        data = subprocess.check_output([sys.executable, "-c", program], input=data)
    assert b"Plain" in data
