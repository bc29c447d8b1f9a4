"""All keys change while a backup runs and a node is killed and comes back.

Other clusters get what it has.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable
from math import inf
from typing import NamedTuple

import pytest
import trio

import dynamo_py
from backups import back_up, restore
from dyn_cli.dev.temporary import temporary_cluster
from dynamo_py.backup import taking
from dynamo_py.backup.format import BackupRow, bytes_of
from dynamo_py.backup.places import Folder
from dynamo_py.backup.reading import faults_in, read_manifest, rows_of
from dynamo_py.causality.data_types import TYPE_FIELD, decode_state
from dynamo_py.client.values.codecs import value_of

KEYS = int(os.environ.get("DYNAMO_TEST_KEYS", "4000"))
GROUPS = 16
"""The keys of a group are overwritten at once. Each second group is deleted each second time."""
FILES = 16
"""Before so many files of the backup are complete all keys have changed."""
VALUE_BYTES = 1024
TIMEOUT_S = 120.0


class Moment(NamedTuple):
    """What a key holds from some time on: between the begin and the end of a write."""

    content: object
    began_s: float
    ended_s: float


class Changes:
    """Changes all keys of a bucket again and again, and knows what each of them had when."""

    def __init__(self, bucket: dynamo_py.Bucket) -> None:
        self._bucket = bucket
        self.moments: dict[str, list[Moment]] = {}
        """By key, or by group of keys."""
        self.count = 0
        """Of groups that have changed."""

    async def change(self, name: str, content: object, write: Awaitable[object]) -> None:
        """Await a write, and note what it makes of a key or a group."""
        began_s = trio.current_time()
        await write
        moment = Moment(content, began_s, trio.current_time())
        self.moments.setdefault(name, []).append(moment)

    async def change_all(self, number: int) -> None:
        """One round, the first of which has the number 0."""
        bucket, new = self._bucket, str(number)
        before = self.moments["siblings"][-1].content if number else frozenset()
        if number % 3:
            put = bucket.put("siblings", new.encode(), timeout=TIMEOUT_S)
            await self.change("siblings", before | {new}, put)
        else:
            put = bucket.overwrite("siblings", new.encode(), timeout=TIMEOUT_S)
            await self.change("siblings", {new}, put)
        await self.change("counter", number + 1, bucket.counter("counter").add(1))
        numbers = {str(each) for each in range(number + 1)}
        await self.change("set", numbers, bucket.set_of("set").add(new))
        for group in range(GROUPS):
            keys = [f"{group}/{key}" for key in range(KEYS // GROUPS)]
            if group % 2 and number % 2:
                write = bucket.delete_many(keys, timeout=TIMEOUT_S)
                await self.change(str(group), None, write)
            else:
                value = new.encode().ljust(VALUE_BYTES)
                write = bucket.overwrite_many(dict.fromkeys(keys, value), timeout=TIMEOUT_S)
                await self.change(str(group), {new}, write)
            self.count += 1

    def had(self, name: str, content: object, began_s: float, ended_s: float) -> bool:
        """Whether it was so at some moment between the two."""
        moments = self.moments[name]
        replaced_s = [each.ended_s for each in moments[1:]] + [inf]
        return any(
            each.content == content and each.began_s <= ended_s and until_s >= began_s
            for each, until_s in zip(moments, replaced_s, strict=True)
        )


class Waiting(Folder):
    """Completes a file only once as large a share of the keys has changed."""

    def __init__(self, path, changes: Changes) -> None:
        super().__init__(path)
        self._changes = changes
        self.files = 0

    def store(self, made, name: str) -> None:
        if name.endswith(".zst"):
            self.files += 1
            trio.from_thread.run(self._wait)
        super().store(made, name)

    async def _wait(self) -> None:
        while self._changes.count < GROUPS * (1 + min(1, self.files / FILES)):  # noqa: ASYNC110
            await trio.sleep(0.005)


def content_of(row: BackupRow) -> object:
    """What readers see of a key."""
    (first, *others), kind = row.values, row.values[0].fields.get(TYPE_FIELD)
    if kind is not None:
        assert not others
        return value_of(str(kind), decode_state(bytes_of(first.value)))
    return {bytes_of(each.value).decode().strip() for each in row.values}


def contents(place: Folder) -> dict[str, object]:
    """What a backup has."""
    manifest = read_manifest(place)
    assert not any(faults_in(place, manifest))
    rows = [row for file in manifest.records for row in rows_of(place, file)]
    found = {str(row.key): content_of(row) for row in rows}
    assert len(found) == len(rows)
    return found


@pytest.mark.long
async def test_each_key_is_as_it_was_at_some_moment_of_the_backup(cluster, tmp_path, monkeypatch):
    if KEYS < 100_000:
        monkeypatch.setattr(taking, "FILE_S", 0.0)  # A file for each page.
    async with dynamo_py.connect(*cluster.addresses, **cluster.access) as store:
        await store.admin.set_bucket("changing", w=2, ttl=10**6)
        changes = Changes(store.bucket("changing"))
        await changes.change_all(0)
        place = Waiting(tmp_path / "backup", changes)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:

            async def change_on() -> None:
                number = 0
                while True:
                    number += 1
                    await changes.change_all(number)

            async def kill_one_for_a_while() -> None:
                while place.files < FILES / 4:  # noqa: ASYNC110
                    await trio.sleep(0.005)
                await cluster.kill(3)
                while place.files < FILES / 2:  # noqa: ASYNC110
                    await trio.sleep(0.005)
                await cluster.start(3)

            nursery.start_soon(change_on)
            nursery.start_soon(kill_one_for_a_while)
            assert await back_up(place, store)
            ended_s = trio.current_time()
            nursery.cancel_scope.cancel()
    found = contents(place)
    for group in range(GROUPS):
        for key in range(KEYS // GROUPS):
            content = found.get(f"{group}/{key}")
            assert changes.had(str(group), content, began_s, ended_s), (group, key, content)
    for name in ("siblings", "counter", "set"):
        assert changes.had(name, found[name], began_s, ended_s), (name, found[name])

    for nodes, partitions in ((1, 8), (5, 128)):
        async with (
            temporary_cluster(nodes=nodes, partitions=partitions) as other,
            dynamo_py.connect(*other.addresses) as store,
        ):
            await restore(place, store)
            properties = (await store.admin.buckets())["changing"]
            assert (properties.w, properties.ttl) == (2 if nodes > 1 else None, 10**6)
            again = Folder(tmp_path / f"from {nodes}")
            await back_up(again, store)
            assert contents(again) == found
