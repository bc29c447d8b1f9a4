"""Merging by field across regions, over HTTP, in backups and exports, and with older releases."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from itertools import permutations
from unittest.mock import patch

import pytest
import trio

from backups import back_up, restore
from dyn_cli.files.saved import saved_key
from dynamo_py import ConditionFailed, QuorumNotMet, Store, WrongState
from dynamo_py.backup.places import Folder
from dynamo_py.causality.field_changes import split_context
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak.objects import Objects
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.codec import decode_body, encode_body
from simulated_regions import caught_up, in_regions, run_at_level

EDITS, EDITORS, KEYS = 1000, 10, 20


def objects_of(store):
    return store.bucket("b", codec="json", resolver="fields")


@pytest.mark.slow
@in_regions()
async def test_no_edit_of_a_different_field_is_lost_in_two_regions_with_cuts(sim, eu, us):
    def key_of(edit):
        return str(edit // EDITORS % KEYS)

    wanted, conflicts = {str(key): {} for key in range(KEYS)}, []
    for edit in range(EDITS):
        if edit % 3:
            wanted[key_of(edit)][f"f{edit}"] = "original"
    await objects_of(eu).overwrite_many(wanted)
    await caught_up(sim)

    async def make(objects, edit):
        def change(value):  # Edits add, replace and remove a field in turn.
            others = {name: each for name, each in value.items() if name != f"f{edit}"}
            return others if edit % 3 == 2 else others | {f"f{edit}": edit}

        key = key_of(edit)
        wanted[key] = change(wanted[key])
        form = await objects.get(key)
        conflicts.append(len(form.siblings) > 1)
        await trio.sleep(0.2)
        if edit % EDITORS < 6:
            await objects.update(key, change)
        else:
            await objects.put(key, change(form.one()), context=form.context.to_bytes())

    for first in range(0, EDITS, EDITORS):
        if first % 350 == 50:
            sim.cut("us")
        elif first % 350 == 280:
            sim.heal()
        async with trio.open_nursery() as nursery:
            for edit in range(first, first + EDITORS):
                nursery.start_soon(make, objects_of((eu, us)[edit % 2]), edit)
    await caught_up(sim)
    assert sum(conflicts) > EDITS / 4, "too few edits were concurrent"
    for store in (eu, us):
        assert {f.key: f.one() async for f in objects_of(store).scan(values=True)} == wanted


@in_regions()
async def test_a_context_without_hashes_is_rejected_in_a_region_that_lags(sim, eu, us):
    await objects_of(eu).put("k", {"a": 0, "b": 0})
    await caught_up(sim)
    sim.cut("us")
    await objects_of(eu).update("k", lambda value: value | {"a": 1})
    form = await eu.bucket("b").get("k")
    await objects_of(eu).update("k", lambda value: value | {"a": 2})
    await trio.sleep(1)
    # Compared with the old version in this region, "a" would count as changed and undo the 2.
    with pytest.raises(ConditionFailed):
        await objects_of(us).put("k", {"a": 1, "b": 1}, context=form)
    await objects_of(us).put("k", {"a": 0, "b": 1}, context=await us.bucket("b").get("k"))
    sim.heal()
    await caught_up(sim)
    assert (await objects_of(eu).get("k")).one() == {"a": 2, "b": 1}


async def conflict(store):
    """Leave three siblings, of which the oldest has no times. Return their merged value."""
    objects = objects_of(store)
    await objects.put("k", {"a": 5, "b": 5, "c": 5})
    form = await objects.get("k")
    await store.bucket("b", codec="json").overwrite("k", {"a": 7, "b": 7, "c": 7})
    await objects.put("k", {"a": 9, "b": 5}, context=form)
    await objects.put("k", {"a": 1, "b": 5, "c": 5}, context=form)
    return {"a": 1, "b": 7}


@pytest.mark.parametrize("replaces", [False, True])
def test_the_times_of_fields_survive_a_backup(tmp_path, replaces):
    place = Folder(tmp_path / "b")

    async def save(sim):
        merged = await conflict(sim.store)
        await back_up(place, sim.store)
        assert await restore(place, sim.store) == 0
        return merged

    async def load(sim):
        await trio.sleep(60)
        assert await restore(place, sim.store, replaces=replaces) == 1
        return (await objects_of(sim.store).get("k")).one()

    saved, loaded = (Simulation(seed=1, nodes=1, partitions=4).run(each) for each in (save, load))
    assert loaded == saved


async def over_http(sim, value=None, vclock="", conditions=()):
    headers = {"content-type": "application/json", "x-riak-vclock": vclock, **dict(conditions)}
    body, parameters = json.dumps(value).encode(), {"bucket": "b", "key": "k"}
    request = HttpRequest("PUT" if value else "GET", (), {}, headers, body, parameters=parameters)
    routes = Objects(sim.nodes[1], None)
    if value:
        return await routes.store_object(request)
    return (await routes._read(request, b"b\0k")).response(request, "/")


@pytest.mark.parametrize("width", [0, 200])
def test_http_and_exports_merge_if_the_bucket_has_the_property(width):
    async def main(sim):
        await sim.store.admin.set_bucket("b", codec="json", resolver="fields")
        objects, value = sim.store.bucket("b"), dict.fromkeys(["a", "b", *map(str, range(width))])
        form = await objects.put("k", value)
        lines = (await over_http(sim)).lines
        vclock = re.search(r"Vclock: (\S+)", lines)[1]
        assert len(vclock) < 300
        await over_http(sim, value | {"a": 1}, vclock)
        assert b":times" in (await sim.store.low_level.get(b"b\0k")).record
        with pytest.raises(HttpError) as raised:
            await over_http(sim, value, vclock, {"x-riak-if-not-modified": vclock})
        assert raised.value.status == 409
        if width:
            with pytest.raises(ConditionFailed):
                await over_http(sim, value | {"b": 3}, vclock)
            await objects.put("k", value | {"b": 2}, context=form)
        else:
            await over_http(sim, value | {"b": 2}, vclock)
        response = await over_http(sim)
        assert (response.status, json.loads(response.body)) == (200, value | {"a": 1, "b": 2})
        record = (await sim.store.low_level.get(b"b\0k")).record
        row = saved_key(b"b\0k", record, "json", is_by_field=True)
        assert (bytes(row.value), row.siblings) == (response.body, [])

    Simulation(seed=1, nodes=1, partitions=4).run(main)


@pytest.mark.parametrize("is_http", [False, True])
@pytest.mark.parametrize("case", ["missing", "deleted", "partly deleted", "expired", "unreadable"])
def test_a_context_without_hashes_is_rejected_unless_the_put_reads_its_version(case, is_http):
    async def main(sim):
        await sim.store.admin.set_bucket("b", codec="json", resolver="fields")
        objects, key = sim.store.bucket("b"), "other" if case == "missing" else "k"
        first = await objects.put(key, {"a": 0}, ttl=1)
        await objects.put(key, {"a": 1}, ttl=1)
        context, _ = split_context((await objects.get(key)).context.data)

        async def save():
            if is_http:
                await over_http(sim, {"a": 1, "b": 1}, b64encode(context).decode())
            else:
                await objects.put("k", {"a": 1, "b": 1}, context=context)

        if case == "unreadable":
            read = (Objects, "get") if is_http else (type(objects), "_read_record")
            error = QuorumNotMet("too few replicas", required=2)
            with patch.object(*read, side_effect=error), pytest.raises(QuorumNotMet):
                await save()
            return
        if case == "expired":
            await trio.sleep(1.1)
        elif case != "missing":
            await objects.delete("k", context=context if case == "deleted" else first)
        with pytest.raises(ConditionFailed, match="read the key again"):
            await save()
        context = (await objects.get("k")).context.data
        await save()

    Simulation(seed=1, nodes=1, partitions=4).run(main)


def test_clients_of_release_0_4_do_not_learn_of_a_resolver_that_would_fail_their_updates():
    async def main(sim):
        await sim.store.admin.set_bucket("b", codec="json", resolver="fields")
        ring = await sim.store.low_level.requests.ask(GetRing(), timeout_s=1)
        (entry,) = decode_body(*encode_body(ring, level=3)).buckets
        assert (entry.properties.codec, entry.properties.resolver) == ("json", "")

    Simulation(seed=1, nodes=1, partitions=4).run(main)


def test_only_the_property_needs_release_0_5_on_every_node():
    async def main(sim):
        await run_at_level(sim, 3)
        assert await conflict(sim.store) == (await objects_of(sim.store).get("k")).one()
        with pytest.raises(WrongState):
            await sim.store.admin.set_bucket("b", resolver="fields")

    Simulation(seed=1, nodes=2, partitions=4).run(main)


def objects_at(sim, number):
    return objects_of(Store(EmbeddedRequests(sim.nodes[number])))


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_compound_index_finds_a_merge_that_only_one_replica_has_or_is_degraded(is_frozen):
    async def main(sim):
        await objects_of(sim.store).ensure_index("a+b")
        form = await objects_of(sim.store).put("k", {"a": 0, "b": 0}, w="all")
        await sim.wait_converged()
        primaries = (await sim.store.admin.explain("b", "k")).primaries
        first, both, second = (int(name[1:]) for name in primaries)
        (other,) = sim.nodes.keys() - {first, both, second}
        reader = objects_at(sim, other)
        query = reader.find("a+b", (0, 0))
        assert ([each.key async for each in query], query.degraded) == (["k"], False)
        sim.network.block(permutations(sim.host(each).machine for each in (first, second)))
        await objects_at(sim, first).put("k", {"a": 1, "b": 0}, context=form)
        await objects_at(sim, second).put("k", {"a": 0, "b": 1}, context=form)
        if is_frozen:
            sim.pause(both)
        else:
            sim.network.slow({(sim.host(both).machine, sim.host(other).machine): 0.05})
        query = reader.find("a+b", (1, 1))
        found = [each.key async for each in query]
        assert (found, query.degraded) == (([], True) if is_frozen else (["k"], False))

    Simulation(seed=1, nodes=4, partitions=8).run(main)
