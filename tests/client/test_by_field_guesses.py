"""With ``resolver="fields"``, a client warns if it has to guess, and only then."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass

import msgspec
import pytest

from dynamo_py.client.updates.by_field import guesses
from dynamo_py.testing import Simulation

pydantic = pytest.importorskip("pydantic", minversion="2")
attrs = pytest.importorskip("attrs")


@pytest.fixture(autouse=True)
def no_earlier_warnings():
    guesses._warn_once.cache_clear()


def run(main):
    Simulation(seed=1, nodes=1, partitions=4).run(lambda sim: main(sim.store))


@dataclass
class Old:
    title: str


@dataclass
class New:
    title: str
    due: str = ""


@pytest.mark.parametrize(
    ("reader", "value", "warnings"),
    [
        ({"model": Old}, New("b"), 1),
        ({"model": New}, New("b", "Friday"), 0),
        ({"model": New}, New("b", "Monday"), 0),
        ({"model": New, "resolver": "fields"}, New("b"), 0),
    ],
)
def test_a_put_without_hashes_warns_if_a_default_replaces_a_value(reader, value, warnings, caplog):
    async def main(store):
        tasks = store.bucket("b", model=New, resolver="fields")
        for _ in range(2):
            await tasks.overwrite("k", New("a", "Friday"))
            await tasks.put("k", value, context=await store.bucket("b", **reader).get("k"))
            assert (await tasks.get("k")).one() == value

    run(main)
    assert caplog.text.count("resets a field to its default") == warnings


def wide_model(library):
    """Return a class with 100 required fields, and 100 fields that have a default."""
    required, optional = ([f"{prefix}{n}" for n in range(100)] for prefix in "ro")
    if library == "pydantic":
        fields = dict.fromkeys(required, (int, ...)) | dict.fromkeys(optional, (int, 0))
        return pydantic.create_model("Wide", **fields)
    if library == "attrs":
        types = {"__annotations__": dict.fromkeys(required + optional, int)}
        return attrs.define(type("Wide", (), types | dict.fromkeys(optional, 0)))
    make = {"dataclasses": make_dataclass, "msgspec": msgspec.defstruct}[library]
    return make("Wide", [(name, int) for name in required] + [(name, int, 0) for name in optional])


@pytest.mark.parametrize("library", ["dataclasses", "msgspec", "pydantic", "attrs"])
def test_the_defaults_of_a_wide_model_do_not_override_a_concurrent_creation(library):
    model, required = wide_model(library), {f"r{n}": 1 for n in range(100)}

    async def main(store):
        wide = store.bucket("b", model=model, resolver="fields")
        form = await wide.get("k")
        for own in ({"o1": 1}, {"o2": 2}):
            await wide.put("k", model(**required, **own), context=form)
        assert (await wide.get("k")).one() == model(**required, o1=1, o2=2)

    run(main)
