"""Restores and exports of values whose expiry time has changed, or has passed."""

from __future__ import annotations

from itertools import permutations

import pytest

from backups import add_increment, back_up, restoration, restore, survey
from dyn_cli.files.saved import saved_key
from dynamo_py.backup import format as backup_format
from dynamo_py.backup.format import SavedSettings, row_of
from dynamo_py.backup.places import Folder
from dynamo_py.backup.restore.comparing import KeyStatus
from dynamo_py.backup.restore.values import ValueChooser
from dynamo_py.causality import (
    Dot,
    Record,
    Sibling,
    encode_record,
    vector_of,
    with_fields,
)
from dynamo_py.causality.data_types import Operation, TypeState, decode_state, encode_state
from dynamo_py.testing import Simulation

HOUR_S = 3600
KEYS = ("value", "counter")
both_kinds = pytest.mark.parametrize("name", ["plain", "strong/seats"])


@pytest.fixture
async def store(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        yield store


async def write(bucket) -> None:
    await bucket.overwrite("value", b"v", ttl=HOUR_S)
    await bucket.counter("counter").add(1, ttl=HOUR_S)


async def expire(bucket, hours: float | None) -> None:
    for key in KEYS:
        assert await bucket.expire(key, hours and hours * HOUR_S)


async def hours_left(bucket) -> set[int | None]:
    assert await bucket.count() == len(KEYS)
    return {(ttl := await bucket.ttl(key)) and round(ttl / HOUR_S) for key in KEYS}


@both_kinds
@pytest.mark.parametrize("has_stamps", [True, False])
async def test_a_merge_keeps_a_later_expire_and_a_replace_undoes_it(
    store, tmp_path, monkeypatch, name, has_stamps
):
    if not has_stamps:  # As in a backup of release 0.4.
        monkeypatch.setattr(backup_format, "_saved_fields", lambda sibling: sibling.value_fields)
    place, bucket = Folder(tmp_path / "backup"), store.bucket(name)
    await write(bucket)
    await expire(bucket, 5)
    await back_up(place, store)
    assert await survey(place, store) == {KeyStatus.SAME: 2}
    for hours in (5.001, None, 2):
        await expire(bucket, hours)
        assert await survey(place, store) == {KeyStatus.NEWER: 2}
    assert await restore(place, store) == 0
    assert await hours_left(bucket) == {2}
    assert await restore(place, store, replaces=True) == 2
    assert await hours_left(bucket) == {5}


@both_kinds
async def test_the_last_expire_wins_in_any_order_of_merges(store, tmp_path, name):
    bucket, places = store.bucket(name), [Folder(tmp_path / day) for day in ("sun", "mon", "tue")]
    await write(bucket)
    await back_up(places[0], store)
    await expire(bucket, None)
    await back_up(places[1], store)
    await back_up(places[2], store)
    await expire(bucket, 3)
    await add_increment(places[2], store)
    for order in permutations(places):
        await store.admin.drop_bucket(name)
        for place in order:
            await restore(place, store)
        assert await hours_left(bucket) == {3}


@both_kinds
@pytest.mark.parametrize("is_after_survey", [False, True])
def test_a_newer_value_from_a_backup_takes_an_even_later_expire(tmp_path, name, is_after_survey):
    old, new = Folder(tmp_path / "old"), Folder(tmp_path / "new")

    async def main(sim: Simulation) -> None:
        store, bucket = sim.store, sim.store.bucket(name)
        for place in (old, new):
            await write(bucket)
            await back_up(place, store)
        await restore(old, store, replaces=True)
        if not is_after_survey:
            await expire(bucket, None)
        async with restoration(new, store) as run:
            await run.survey()
            if is_after_survey:
                await expire(bucket, None)
            await run.write()
            assert run.differences(await run.verify()) == {}
        assert await hours_left(bucket) == {None}
        assert await bucket.counter("counter").value() == 2

    Simulation(nodes=3, partitions=4).run(main)


async def test_a_counter_that_survives_a_newer_delete_is_backed_up_and_restored(store, tmp_path):
    full, chain = Folder(tmp_path / "full"), Folder(tmp_path / "chain")
    stats = store.bucket("stats")
    await stats.counter("visits").add(1)
    await stats.delete("visits", context=b"")
    await store.admin.set_bucket("stats", resolver="last_write_wins")
    await back_up(chain, store, backup_format.Scope(("stats",)))
    assert await stats.expire("visits", HOUR_S)
    assert (await add_increment(chain, store, backup_format.Scope(("stats",)))).deleted == 0
    assert (await back_up(full, store)).keys == {"stats": 1}
    assert await survey(full, store) == {KeyStatus.SAME: 1}
    await store.admin.drop_bucket("stats")
    await restore(chain, store)
    assert await stats.counter("visits").value() == 1


def test_an_expired_version_of_a_counter_is_neither_exported_nor_restored():
    def version(actor: int, amount: int, expires_ms: int) -> Sibling:
        state = encode_state(TypeState().changed(Operation(amounts={"": amount}), actor, 1))
        sibling = Sibling(Dot(actor, 1, 1), state, actor, bytes([actor]) * 16, False, expires_ms)
        return with_fields(sibling, {"type": b"counter"})

    siblings = (version(10, 1, 500), version(20, 7, 50))
    record = encode_record(Record(vector_of([each.dot for each in siblings]), siblings))
    key = b"no_siblings/limits\0k"
    assert saved_key(key, record, None, 100).counter == 1
    _, (value,) = ValueChooser(SavedSettings(), now_ms=100).choose(row_of(key, record), key)
    assert (decode_state(value.value).amount(), value.expires_ms) == (1, 500)
