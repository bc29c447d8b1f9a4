"""Secondary indexes on a simulated cluster, during a build and with nodes of release 0.3."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from dynamo_py.client.bucket import Store
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import ProtocolError, WrongState
from dynamo_py.storage.replica.index import fields, index_parts
from dynamo_py.testing import Simulation

NOON = datetime(2027, 1, 5, 12, tzinfo=UTC)
VALUES = {
    "a": {"n": 3, "at": "2027-01-05T12:00:00.5Z", "url": "u" * 300 + "3", "in": {"n": 1}},
    "b": {"n": 2, "at": "2027-01-05T12:00:00Z", "url": "u" * 300 + "2"},
    "c": {"n": "1", "at": "2027-01-04", "url": "u" * 300 + "1"},
}


async def keys(bucket, *asked, **options) -> str:
    found, cursor = "", None
    while True:
        page = bucket.find(*asked, limit=1, cursor=cursor, **options)
        found += "".join([each.key async for each in page])
        if (cursor := page.cursor) is None:
            return found


async def downgraded(sim: Simulation, *numbers: int):
    """Fill an indexed bucket, restart some nodes with release 0.3, and return the bucket."""
    await sim.store.admin.set_bucket("b", codec="json", index="n,at,url,in.n,n+at")
    bucket = sim.store.bucket("b", codec="json")
    await bucket.overwrite_many(VALUES)
    await sim.wait_converged()
    for number in numbers:
        sim.crash(number)
        sim.host(number).level = 2
        sim.restart(number)
        await sim.wait_converged()
    return bucket


def test_a_find_during_the_build_misses_no_key() -> None:
    async def main(sim: Simulation) -> None:
        store = Store(EmbeddedRequests(sim.nodes[1]))  # Other nodes learn of the index later.
        bucket = store.bucket("b", codec="json")
        values = {f"{number:03}": {"a": 1, "in": {"n": number}} for number in range(100)}
        await bucket.overwrite_many(values)
        await store.admin.set_bucket("b", codec="json", index="a+in.n")
        found = bucket.find("a+in.n", (1,))
        assert [each.key async for each in found] == list(values)

    Simulation(nodes=3, partitions=16).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("older", [(1,), (1, 2)])
def test_one_upgraded_node_answers_every_query(older) -> None:
    async def main(sim: Simulation) -> None:
        bucket = await downgraded(sim, *older)
        assert await keys(bucket, "n", 2, None) == "ba"
        assert await keys(bucket, "at", NOON, None) == "ba"
        assert await keys(bucket, "url") == await keys(bucket, "url", prefix="u") == "cba"
        assert await keys(bucket, "in.n", 1) == await keys(bucket, "n+at", (3,)) == "a"
        with pytest.raises(WrongState, match=r"compound indexes need release 0\.4"):
            await sim.store.admin.set_bucket("b", index="n,other.n")
        await sim.store.admin.set_bucket("b", index="in.n,other")

    Simulation(nodes=3, partitions=4).run(main)


QUOTED = 'labels."app.name"'
LABELLED = {"a": {"labels": {"app.name": "web"}}, "b": {"labels": {'"app': {'name"': "web"}}}}


def test_a_quoted_name_needs_release_0_5_on_every_node() -> None:
    async def main(sim: Simulation) -> None:
        await sim.store.admin.set_bucket("b", codec="json", index=QUOTED)
        sim.crash(1)
        sim.host(1).level = 3
        sim.restart(1)
        await sim.wait_converged()
        admin = Store(EmbeddedRequests(sim.nodes[2])).admin
        with pytest.raises(WrongState, match=r"quoted names in indexes need release 0\.5"):
            await admin.set_bucket("other", codec="json", index=QUOTED)
        await admin.set_bucket("b", index=f'{QUOTED},labels.app.name,labels."app"')

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_a_quoted_index_that_release_0_4_has_built_is_rebuilt(monkeypatch) -> None:
    async def main(sim: Simulation) -> None:
        bucket = sim.store.bucket("b", codec="json")
        with monkeypatch.context() as release_0_4:
            release_0_4.setattr(index_parts, "has_quoted_step", lambda index: False)
            release_0_4.setattr(fields, "paths_of", lambda field: (tuple(field.split(".")),))
            await sim.store.admin.set_bucket("b", codec="json", index=QUOTED)
            await bucket.overwrite_many(LABELLED)
            await sim.wait_converged()
            assert await keys(bucket, QUOTED, "web") == "b"
        for number in (1, 2, 3):
            sim.crash(number)
            sim.restart(number)
            await sim.wait_converged()
        assert await keys(bucket, QUOTED, "web") == "ab"

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
def test_release_0_3_answers_the_queries_that_it_knows_and_rejects_the_others() -> None:
    async def main(sim: Simulation) -> None:
        bucket = await downgraded(sim, 1, 2, 3)
        assert await keys(bucket, "n") == "bac"
        assert await keys(bucket, "n", 2, None) == "ba"
        assert await keys(bucket, "at", prefix="2027-01-05") == "ab"
        for asked in (("at", NOON), ("in.n", 1), ("n+at", (3,))):
            with pytest.raises(ProtocolError, match="upgrade it first"):
                await keys(bucket, *asked)

    Simulation(nodes=3, partitions=4).run(main)
