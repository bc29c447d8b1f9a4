"""Restores and exports of values whose expiry time has changed, or has passed."""

from __future__ import annotations

import random
from itertools import permutations
from typing import NamedTuple

import pytest
import trio

from backups import add_increment, avoid_threads, back_up, restoration, restore, survey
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
    decode_record,
    encode_record,
    vector_of,
    with_fields,
)
from dynamo_py.causality.data_types import Operation, TypeState, decode_state, encode_state
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.testing import Simulation
from dynamo_py.wire.keys import split_routing_key

HOUR_S = 3600
KEYS = ("value", "counter")
both_kinds = pytest.mark.parametrize("name", ["plain", "strong/seats"])


@pytest.fixture
async def store(cluster):
    await cluster.start("n1")
    async with cluster.store_at("n1") as store:
        yield store


@pytest.fixture
def without_threads(monkeypatch):
    avoid_threads(monkeypatch)


async def write(bucket) -> None:
    await bucket.overwrite("value", b"v", ttl=HOUR_S)
    await bucket.counter("counter").add(1, ttl=HOUR_S)


async def expire(bucket, hours: float | None) -> None:
    for key in KEYS:
        assert await bucket.expire(key, hours and hours * HOUR_S)


async def hours_left(bucket) -> set[int | None]:
    assert await bucket.count() == len(KEYS)
    return {(ttl := await bucket.ttl(key)) and round(ttl / HOUR_S) for key in KEYS}


@pytest.mark.slow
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
async def test_a_replace_undoes_a_write_that_only_extends_the_ttl_slightly(store, tmp_path, name):
    place, bucket = Folder(tmp_path / "backup"), store.bucket(name)
    await bucket.overwrite("value", b"v", ttl=HOUR_S)
    await back_up(place, store)
    await bucket.overwrite("value", b"v", ttl=HOUR_S + 1)
    assert await restore(place, store, replaces=True) == 1
    assert await bucket.ttl("value") <= HOUR_S
    assert await survey(place, store, replaces=True) == {KeyStatus.SAME: 1}


@pytest.mark.slow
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
@pytest.mark.slow
@pytest.mark.parametrize("when", ["before survey", "after survey", "after read"])
@pytest.mark.usefixtures("without_threads")
def test_a_newer_value_from_a_backup_takes_an_even_later_expire(tmp_path, monkeypatch, name, when):
    old, new = Folder(tmp_path / "old"), Folder(tmp_path / "new")

    async def main(sim: Simulation) -> None:
        store, bucket = sim.store, sim.store.bucket(name)
        for place in (old, new):
            await write(bucket)
            await back_up(place, store)
        await restore(old, store, replaces=True)
        if when == "before survey":
            await expire(bucket, None)
        async with restoration(new, store) as run:
            await run.survey()
            if when == "after survey":
                await expire(bucket, None)
            elif when == "after read":
                read = Coordinator.get_all

                async def read_and_expire(self, gets, **options):
                    found = await read(self, gets, **options)
                    for get in gets:
                        await bucket.expire(split_routing_key(get.key)[1], None)
                    return found

                monkeypatch.setattr(Coordinator, "get_all", read_and_expire)
            await run.write()
            assert run.differences(await run.verify()) == {}
        assert await hours_left(bucket) == {None}
        assert await bucket.counter("counter").value() == 2

    Simulation(nodes=3, partitions=4).run(main)


class Model(NamedTuple):
    """The state of a key. Times are the numbers of steps."""

    value: object = None
    written_at: int = 0
    hours: int | None = None
    expire_at: int = 0

    def merged(self, other: Model) -> Model:
        """The later write gives the value, and the later write or `expire` the expiry time."""
        newer = max(self, other, key=lambda each: each.written_at)
        last = max(self, other, key=lambda each: max(each.written_at, each.expire_at))
        return newer._replace(hours=last.hours, expire_at=last.expire_at)

    def replaced(self, other: Model) -> Model:
        """A restore leaves a key alone if it is already equal to the backup."""
        return self.merged(other) if self[:3] == other[:3] else other


async def written(bucket, key: str, old: Model, step: int) -> Model:
    if key == "counter":
        await bucket.counter(key).add(step, ttl=None if old.value else step * HOUR_S)
        return Model((old.value or 0) + step, step, old.hours if old.value else step)
    if key == "set":
        await bucket.set_of(key).add(str(step), ttl=step * HOUR_S)
        return Model({*(old.value or ()), str(step)}, step, step)
    await bucket.overwrite(key, bytes([step]), ttl=step * HOUR_S)
    return Model(bytes([step]), step, step)


def random_history(seed: int) -> str:
    rng = random.Random(seed)
    actions = ["write", "expire", "persist", "backup", "backup", "replace", "merge", "merge"]
    steps = ["write", "backup"]
    for action in rng.choices(actions, k=16):
        is_restore = action in ("replace", "merge")
        steps.append(f"{action}:{rng.randrange(steps.count('backup'))}" if is_restore else action)
    return " ".join(steps)


HISTORIES = [
    "write expire backup write persist backup replace:0 merge:1",
    "write expire backup persist backup replace:0 merge:1",
    "write backup expire backup expire backup persist backup replace:2 merge:1 backup merge:3",
    "write expire backup persist backup replace:0 backup replace:1 merge:2",
    "write backup write backup replace:0 persist backup replace:1 merge:2",
    "write persist write backup write expire backup persist replace:0 merge:1",
    *map(random_history, range(2)),
]


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("history", HISTORIES)
@pytest.mark.usefixtures("without_threads")
def test_the_later_change_of_an_expiry_time_wins_in_any_history(tmp_path, name, history):
    async def main(sim: Simulation) -> None:
        store, bucket = sim.store, sim.store.bucket(name)
        models, saved = dict.fromkeys(("value", "counter", "set"), Model()), []
        for step, word in enumerate(history.split(), start=1):
            await trio.sleep(0.01)
            action, _, number = word.partition(":")
            if action == "backup":
                await back_up(Folder(tmp_path / str(len(saved))), store)
                saved.append(dict(models))
            elif number:
                await restore(Folder(tmp_path / number), store, replaces=action == "replace")
            for key, old in models.items():
                if action == "write":
                    models[key] = await written(bucket, key, old, step)
                elif action in ("expire", "persist"):
                    hours = step if action == "expire" else None
                    assert await bucket.expire(key, hours and hours * HOUR_S)
                    models[key] = old._replace(hours=hours, expire_at=step)
                elif number:
                    combined = old.replaced if action == "replace" else old.merged
                    models[key] = combined(saved[int(number)][key])
                value, ttl_s = (await bucket.get(key)).one(), await bucket.ttl(key)
                expected = models[key].value, models[key].hours
                assert (value, ttl_s and round(ttl_s / HOUR_S)) == expected, (step, word, key)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "delete", "replace"])
@pytest.mark.usefixtures("without_threads")
def test_a_stale_replica_does_not_bring_back_an_expire_that_a_replace_has_undone(tmp_path, before):
    old, new = Folder(tmp_path / "old"), Folder(tmp_path / "new")

    async def main(sim: Simulation) -> None:
        store, bucket = sim.store, sim.store.bucket("plain")

        async def read() -> Record:
            return decode_record((await store.low_level.get(b"plain\0counter")).record)

        await write(bucket)
        await back_up(old, store)
        await expire(bucket, None)
        await back_up(new, store)
        await expire(bucket, 2)
        stale = await read()
        if before == "delete":
            await bucket.delete("counter")
        elif before == "replace":
            await restore(old, store, replaces=True)
        await restore(new, store, replaces=True)
        assert stale.merge(await read()).siblings[0].expires_ms == 0
        await bucket.counter("counter").add(1)
        assert stale.merge(await read()).siblings[0].expires_ms == 0

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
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
