"""An `expire` and a write in another region leave the expiry time of one of their orders."""

from __future__ import annotations

import itertools

import pytest
import trio

from dynamo_py import NEVER
from dynamo_py.client.problems import undone_deletes
from dynamo_py.testing import Simulation
from dynamo_py.wire.peer.replicas import ReplicaPut
from tests.helpers.simulated_regions import caught_up, in_regions

in_two_regions = in_regions({"eu": 1, "us": 1}, replicas=1)


def objects(store, name):
    return store.bucket(name, codec="json", resolver="fields")


EDITS = {
    "value": lambda store, name, ttl: store.bucket(name).update("k", lambda _: b"v", ttl=ttl),
    "fields": lambda store, name, ttl: objects(store, name).update(
        "k", lambda old: {"n": old["n"] + 1 if old else 0}, ttl=ttl
    ),
    "counter": lambda store, name, ttl: store.bucket(name).counter("k").add(1, ttl=ttl),
    "set": lambda store, name, ttl: store.bucket(name).set_of("k").add(1, ttl=ttl),
}
CASES = list(itertools.product(EDITS, ("b", "brief/"), (1000, NEVER), (None, 2000), (5000, NEVER)))


@pytest.mark.slow
def test_an_expire_and_an_edit_in_two_regions_give_the_result_of_an_order():
    async def main(sim):
        async with sim.client("x", region="eu") as eu, sim.client("y", region="us") as us:
            await eu.admin.set_bucket("brief/", ttl=3000)
            await caught_up(sim)
            runs = list(itertools.product(enumerate(CASES), (eu, us), (False, True)))
            names = [f"{case[1]}{case_id}-{n % 4}" for n, ((case_id, case), *_) in enumerate(runs)]
            for name, ((_, (kind, _, start, *_)), *_) in zip(names, runs, strict=True):
                await EDITS[kind](eu, name, start)
            await caught_up(sim)
            sim.cut("us")
            for name, ((_, case), writer, expires_first) in zip(names, runs, strict=True):
                kind, *_, ttl, new_ttl = case
                if not expires_first:
                    await EDITS[kind](writer, name, ttl)
                await trio.sleep(0.01)
                assert await eu.bucket(name).expire("k", new_ttl)
                await trio.sleep(0.01)
                if expires_first:
                    await EDITS[kind](writer, name, ttl)
            sim.heal()
            await caught_up(sim)
            for store, (case_id, case) in itertools.product((eu, us), enumerate(CASES)):
                ttls = [await store.bucket(name).ttl("k") for name in names[4 * case_id :][:4]]
                thousands = [ttl and round(ttl, -3) for ttl in ttls]
                assert set(thousands[2:]) <= set(thousands[:2]), case

    Simulation(regions={"eu": 3, "us": 3}, partitions=4).run(main)


def test_an_update_beside_an_expired_sibling_does_not_undo_never():
    async def main(sim):
        await sim.store.admin.set_bucket("b", ttl=1000)
        await caught_up(sim)
        async with sim.client("x", region="eu") as eu, sim.client("y", region="us") as us:
            await eu.bucket("b").put("k", b"expired", ttl=1)
            await trio.sleep(2)
            await eu.bucket("b").put("k", b"alive")
            await caught_up(sim)
            sim.cut("us")
            await eu.bucket("b").expire("k", NEVER)
            await us.bucket("b").update("k", lambda _: b"updated")
            sim.heal()
            await caught_up(sim)
            assert (await us.bucket("b").get("k")).values == (b"updated",)
            assert await us.bucket("b").ttl("k") is None

    Simulation(regions={"eu": 1, "us": 1}, replicas=1, partitions=4).run(main)


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["the put", "an expire"])
@pytest.mark.parametrize("properties", [{}, {"ttl": 500}, {"resolver": "fields"}])
def test_an_update_on_an_outdated_node_does_not_undo_never(missed, properties):
    async def main(sim):
        await sim.store.admin.set_bucket("b", codec="json", **properties)
        await sim.wait_converged()
        async with sim.client("x", region="eu") as eu, sim.client("y", region="us") as us:
            await eu.bucket("b").put("k", {"n": 1}, ttl=1000)
            await caught_up(sim)
            older = (await us.low_level.get(b"b\0k")).record
            await eu.bucket("b").expire("k", 2000)
            await caught_up(sim)
            sim.cut("us")
            nodes = [node for k, node in sim.nodes.items() if sim.host(k).region == "us"]
            partition = nodes[0].view.partition_of(b"b\0k")
            first = nodes[0].view.route(partition).primaries[0]
            (replica,) = (each.replica for each in nodes if each.view.me == first)

            def change(value):  # The read has succeeded, but the coordinator lacks its result.
                assert replica.drop(partition, replica.scan(partition, b"", 10)) == 1
                if missed == "an expire":
                    replica.merge([ReplicaPut(partition, b"b\0k", 0, older)], lambda error: None)
                runs.append(value)
                return {"n": 2}

            runs = []
            await eu.bucket("b").expire("k", NEVER)
            await us.bucket("b").update("k", lambda value: {"n": 2} if runs else change(value))
            sim.heal()
            await caught_up(sim)
            assert (await us.bucket("b").get("k")).values == ({"n": 2},)
            assert await us.bucket("b").ttl("k") is None

    Simulation(regions={"eu": 3, "us": 3}, partitions=4).run(main)


async def warns(bucket, key, caplog):
    """Return whether a get of the key logs a warning about its expiry time."""
    caplog.clear()
    undone_deletes._logged.clear()
    await bucket.get(key)
    return undone_deletes.RACED_EXPIRY in caplog.text


@in_two_regions
async def test_readers_warn_only_of_the_object_whose_edit_has_expired(sim, eu, us, caplog):
    near, far = objects(eu, "b"), objects(us, "b")
    keys = ("extended", "renewed", "rewritten", "expired", "session")
    for key in keys:
        await near.overwrite(key, {"far": 0, "near": 0}, ttl=20)
    await near.expire("session", 20)
    await caught_up(sim)
    sim.cut("us")
    await near.update("session", lambda old: old | {"near": 1}, ttl=1000)
    for key in keys:
        await far.update(key, lambda old: old | {"far": 1})
    await near.expire("extended", 1000)
    for key in ("renewed", "rewritten"):
        await near.update(key, lambda old: old | {"near": 1}, ttl=1000)
    await trio.sleep(25)
    await near.update("rewritten", lambda old: old | {"near": 2})
    sim.heal()
    await caught_up(sim)
    for key in keys:
        found = (await near.get(key)).one()
        has_lost_edit = found is not None and not found["far"]
        assert await warns(near, key, caplog) == has_lost_edit == (key == "rewritten"), key


@pytest.mark.parametrize("resolver", ["union", "last_write_wins"])
@in_two_regions
async def test_readers_warn_if_an_edit_has_a_cancelled_expire(sim, eu, us, resolver, caplog):
    await eu.admin.set_bucket("b", resolver=resolver)
    near, far = eu.bucket("b"), us.bucket("b")
    for key in ("overwritten", "updated"):
        await near.put(key, b"first")
        await near.expire(key, 60)
    await caught_up(sim)
    sim.cut("us")
    await near.overwrite("overwritten", b"permanent")
    await near.update("updated", lambda _: b"near")
    await trio.sleep(1)
    for key in ("overwritten", "updated"):
        await far.update(key, lambda _: b"far")
    sim.heal()
    await caught_up(sim)
    for wait_s in (0, 60):
        await trio.sleep(wait_s)
        assert await warns(near, "overwritten", caplog)
        assert not await warns(near, "updated", caplog)


@pytest.mark.parametrize("renews_first", [False, True])
@in_two_regions
async def test_a_change_lives_as_long_as_a_concurrent_renewal(sim, eu, us, renews_first):
    await eu.admin.set_bucket("sliding", ttl=30)
    await eu.bucket("b").set_of("set").add(1, ttl=30)
    await eu.bucket("b").counter("counter").add(1, ttl=30)
    await caught_up(sim)
    sim.cut("us")
    calls = [(us, 10, None, None), (eu, 100, 1000, NEVER)]
    for store, amount, ttl, counter_ttl in reversed(calls) if renews_first else calls:
        await store.bucket("b").set_of("set").add(amount, ttl=ttl)
        await store.bucket("b").counter("counter").add(amount, ttl=counter_ttl)
        await store.bucket("b").counter("window").add(amount, ttl=30)
        await store.bucket("sliding").set_of("set").add(amount)
        await trio.sleep(20)
    sim.heal()
    await caught_up(sim)
    for store in (eu, us):
        assert await store.bucket("b").set_of("set").value() == {1, 10, 100}
        assert await store.bucket("b").counter("counter").value() == 111
        assert await store.bucket("sliding").set_of("set").value() == {10, 100}
        assert await store.bucket("b").counter("window").value() == (10 if renews_first else 100)
    await us.bucket("b").set_of("set").add(2)
    assert await us.bucket("b").set_of("set").value() == {1, 2, 10, 100}
    assert 900 < await us.bucket("b").ttl("set") < 1000


@in_regions({"eu": 1, "us": 1, "ap": 1}, replicas=1)
async def test_a_raced_expiry_does_not_hide_an_undone_logout(sim, eu, us, ap, caplog):
    bucket = eu.bucket("b")
    await bucket.put("session", b"logged in")
    await bucket.expire("session", 600)
    await caught_up(sim)
    sim.cut("us")
    sim.cut("ap")
    await bucket.delete("session")
    await ap.bucket("b").overwrite("session", b"unrelated", ttl=5)
    await trio.sleep(1)
    await us.bucket("b").update("session", lambda _: b"still logged in")
    sim.heal()
    await caught_up(sim)
    assert not await warns(bucket, "session", caplog)
    assert undone_deletes.UNDONE_DELETE in caplog.text


@in_two_regions
async def test_readers_and_nodes_warn_of_a_set_that_has_outlived_a_change(sim, eu, us, caplog):
    await eu.admin.set_bucket("b", ttl=30)
    near, far = eu.bucket("b"), us.bucket("b")
    await near.set_of("busy").add(0)
    await near.set_of("idle").add(0)
    await caught_up(sim)
    sim.cut("us")
    await far.set_of("busy").add(10)
    await far.set_of("idle").add(10)
    for member in (1, 2):
        await trio.sleep(20)
        await near.set_of("busy").add(member)
    await near.set_of("idle").add(1)
    sim.heal()
    await caught_up(sim)
    for key, members in (("busy", {0, 1, 2}), ("idle", {1})):
        caplog.clear()
        undone_deletes._logged.clear()
        assert await near.set_of(key).value() == members
        assert (undone_deletes.RACED_EXPIRY in caplog.text) == (key == "busy")
        await near.set_of(key).add(3)
        assert ("may lack a change, or expire too" in caplog.text) == (key == "busy")


NODE_WARNING = "check its value and its ttl"


@pytest.mark.parametrize("is_after_the_end", [False, True])
@pytest.mark.parametrize("kind", ["value", "counter", "set"])
@in_two_regions
async def test_a_node_warns_if_an_edit_revives_what_an_expire_has_ended(
    sim, eu, us, kind, is_after_the_end, caplog
):
    edit = {
        "value": lambda bucket: bucket.update("k", lambda value: (value or b"") + b"x"),
        "counter": lambda bucket: bucket.counter("k").add(1),
        "set": lambda bucket: bucket.set_of("k").add(str(sim.now)),
    }[kind]
    await edit(eu.bucket("b"))
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").expire("k", 3)
    await trio.sleep(4 if is_after_the_end else 1)
    await edit(us.bucket("b"))
    sim.heal()
    await caught_up(sim)
    assert (NODE_WARNING in caplog.text) == is_after_the_end


@in_two_regions
async def test_a_node_warns_of_a_race_before_its_key_vanishes_from_scans(sim, eu, us, caplog):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await eu.bucket("b").put("k", b"old", ttl=100)
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").overwrite("k", b"permanent", ttl=NEVER)
    await trio.sleep(1)
    await us.bucket("b").update("k", lambda _: b"edited")
    sim.heal()
    await caught_up(sim)
    assert NODE_WARNING in caplog.text


@pytest.mark.parametrize("is_raced", [False, True])
@in_two_regions
async def test_readers_warn_if_an_edit_by_field_outlives_a_write(sim, eu, us, is_raced, caplog):
    await eu.admin.set_bucket("b", codec="json", resolver="fields")
    await caught_up(sim)
    near, far = eu.bucket("b", codec="json"), us.bucket("b", codec="json")
    await us.admin.set_bucket("b", codec="json", resolver="fields")  # Refreshes its properties.
    await near.put("k", {"a": 1})
    await caught_up(sim)
    sim.cut("us")
    await near.update("k", lambda value: value | {"b": 1}, ttl=100 if is_raced else None)
    await far.update("k", lambda value: value | {"c": 1})
    sim.heal()
    await caught_up(sim)
    await trio.sleep(110)
    assert (await near.get("k")).one() == {"a": 1, "b": 1, "c": 1}
    assert await warns(near, "k", caplog) == is_raced


@pytest.mark.parametrize(("old_ttl", "new_ttl"), [(None, 100), (1000, 100), (100, 100), (50, 100)])
@in_two_regions
async def test_a_shorter_ttl_is_reported_before_an_update_hides_it(
    sim, eu, us, old_ttl, new_ttl, caplog
):
    near, far = objects(eu, "b"), objects(us, "b")
    await near.overwrite("k", {"a": 1}, ttl=old_ttl)
    await caught_up(sim)
    sim.cut("us")
    await near.update("k", lambda value: value | {"b": 1}, ttl=new_ttl)
    await far.update("k", lambda value: value | {"c": 1})
    sim.heal()
    await caught_up(sim)
    await near.update("k", dict)
    await trio.sleep(new_ttl + 1)
    assert (NODE_WARNING in caplog.text) == (await near.get("k")).exists


@pytest.mark.parametrize("kind", EDITS)
@pytest.mark.parametrize(
    ("ttl", "renewal", "is_raced"), [(1, 1000, True), (1, NEVER, True), (100, 1000, False)]
)
@in_two_regions
async def test_a_node_warns_if_a_renewal_revives_what_an_expire_has_ended(
    sim, eu, us, kind, ttl, renewal, is_raced, caplog
):
    await EDITS[kind](eu, "b", 500)
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").expire("k", ttl)
    await trio.sleep(10)
    await us.bucket("b").expire("k", renewal)
    sim.heal()
    await caught_up(sim)
    assert (NODE_WARNING in caplog.text) == is_raced


@in_two_regions
async def test_missed_renewals_of_a_sliding_session_cause_no_warning(sim, eu, us, caplog):
    await eu.bucket("b").put("k", b"session", ttl=10)
    await eu.bucket("b").expire("k", 10)
    await caught_up(sim)
    sim.cut("us")
    for _ in range(4):
        await trio.sleep(5)
        assert await eu.bucket("b").expire("k", 10)
    sim.heal()
    await caught_up(sim)
    assert NODE_WARNING not in caplog.text


def test_readers_warn_once_about_each_of_a_limited_number_of_keys(caplog):
    undone_deletes._logged.clear()
    for number in range(4 * undone_deletes.KEYS_MAX):
        undone_deletes.log_undone_delete(f"k{number // 2}", "expiry", 0)
    assert len({each.getMessage() for each in caplog.records}) == undone_deletes.KEYS_MAX
    undone_deletes.log_undone_delete("k0", "expiry", undone_deletes.INTERVAL_MS)
    assert len(caplog.records) == undone_deletes.KEYS_MAX + 1
