"""With ``resolver="fields"``, a client warns if it has to guess, and only then."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from dynamo_py.client.updates.by_field import guesses
from dynamo_py.testing import Simulation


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
