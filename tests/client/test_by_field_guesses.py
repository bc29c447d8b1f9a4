"""With ``resolver="fields"``, a client warns if it has to guess, and only then."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass

import msgspec
import pytest
import trio

from dynamo_py.causality.field_times import REMOVED_FIELDS_MAX
from dynamo_py.client.updates.by_field import guesses, merges, puts
from dynamo_py.testing import Simulation
from simulated_regions import eventually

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
        ({"model": New, "resolver": "fields"}, New("b"), 0),
    ],
)
def test_a_put_without_hashes_warns_once_that_it_may_reset_a_field(reader, value, warnings, caplog):
    async def main(store):
        tasks = store.bucket("b", model=New, resolver="fields")
        for _ in range(2):
            await tasks.overwrite("k", New("a", "Friday"))
            await tasks.put("k", value, context=await store.bucket("b", **reader).get("k"))
            assert (await tasks.get("k")).one() == value

    run(main)
    assert caplog.text.count("is reset to its default") == warnings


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


async def add_and_remove(objects, form, removals, step):
    """Add and remove fields, without seeing the other writes since ``form``."""
    for first in range(0, removals, step):
        added = dict.fromkeys(map(str, range(first, first + step)), 0)
        for value in (added, {}):
            form = await objects.put("k", value, context=form)


@pytest.mark.parametrize(
    ("removals", "step"), [(REMOVED_FIELDS_MAX, 256), (1280, 256), (1200, 600), (2000, 2000)]
)
def test_a_read_warns_if_forgotten_removals_may_have_removed_a_field(removals, step, caplog):
    async def main(store):
        objects = store.bucket("b", codec="json", resolver="fields")
        form = await objects.overwrite("k", {})
        await objects.put("k", {"live": 1}, context=form)
        await add_and_remove(objects, form, removals, step)
        is_lost = (await objects.get("k")).one() == {}
        assert is_lost == (removals > REMOVED_FIELDS_MAX)
        assert caplog.text.count("fields=live") == is_lost

    run(main)


def test_a_put_warns_before_it_stores_such_a_merge(caplog):
    async def main(store):
        objects = store.bucket("b", codec="json", resolver="fields")
        form = await objects.overwrite("k", {})
        await objects.put("k", {"live": 1}, context=form)
        await add_and_remove(objects, form, 1280, 256)
        for number in range(merges.SIBLINGS_UNMERGED_MAX):
            await objects.put("k", {"n": number}, context=form)

    run(main)
    assert "fields=live" in caplog.text


def test_many_removals_alone_cause_no_warning(caplog):
    async def main(store):
        objects = store.bucket("b", codec="json", resolver="fields")
        replaced = await objects.overwrite("k", {"replaced": 0})
        await add_and_remove(objects, await objects.overwrite("k", {}), 2048, 256)
        await objects.put("k", {"replaced": 0, "a": 1}, context=replaced)
        await objects.update("k", lambda value: value | {"b": 1})
        form = await objects.get("k")
        for value in ({"a": 1}, {"a": 2, "b": 1}):
            await objects.put("k", value, context=form)
        assert (await objects.get("k")).one() == {"a": 2}

    run(main)
    assert "removed fields" not in caplog.text


@dataclass
class Task:
    title: str
    due: str = ""
    owner: str = ""


def test_the_defaults_of_a_creation_lose_against_a_value_that_its_coordinator_has_missed(
    monkeypatch,
):
    async def main(sim):
        tasks = sim.store.bucket("b", model=Task, resolver="fields")
        await tasks.overwrite("k", Task("a", due="Friday"))
        primaries = [int(name[1:]) for name in (await sim.store.admin.explain("b", "k")).primaries]
        baseline_of_creation = puts._baseline_of_creation

        async def read_and_lose_primaries(key):
            baseline = await baseline_of_creation(key)
            for number in primaries:
                sim.crash(number)
            await trio.sleep(10)
            return baseline

        monkeypatch.setattr(puts, "_baseline_of_creation", read_and_lose_primaries)
        await tasks.put("k", Task("b", owner="Bo"), if_absent=True, timeout=30)
        for number in primaries:
            sim.restart(number)
        await sim.wait_converged()

        async def has_both():
            return (await tasks.get("k")).one().owner

        await eventually(has_both)
        assert (await tasks.get("k")).one() == Task("b", due="Friday", owner="Bo")

    Simulation(seed=1, nodes=5, partitions=8).run(main)
