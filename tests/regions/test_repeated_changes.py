"""A call that finds nothing to change still waits for its quorum, such as ``w="everywhere"``."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from backups import back_up, restore
from dyn_cli.data.buckets import _check_exists
from dynamo_py import DELETE, PermissionDenied, QuorumNotMet, SomeFailed
from dynamo_py.background.regions.catch_up import CatchUp
from dynamo_py.background.regions.confirming import Confirmations
from dynamo_py.background.regions.service import RegionService
from dynamo_py.backup.format import Scope
from dynamo_py.client.arguments import access_of
from dynamo_py.server.http.expiry import ExpiryRoutes
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak.objects import Objects
from dynamo_py.testing import Simulation
from dynamo_py.testing.machines import encryption
from dynamo_py.wire.client.backups import SAME, RestoreMany, SavedKey, SavedValue
from dynamo_py.wire.client.values import Put, Quorum
from dynamo_py.wire.levels import LEVEL, LEVEL_WITH_REGIONS
from simulated_regions import caught_up, eventually, in_regions, primaries_of, run_at_level

SMALL = {"regions": {"eu": 1, "us": 1}, "replicas": 1, "partitions": 4}


async def over_http(sim, route, bucket, body=b"", **query):
    """Call a route for the key ``k``. A 404 counts as success, as it does for a caller."""
    kind = ExpiryRoutes if body else Objects
    bucket_type, _, name = bucket.name.rpartition("/")
    parameters = {"bucket": name, "key": "k"} | ({"type": bucket_type} if bucket_type else {})
    headers = {"content-type": "application/json"}
    request = HttpRequest("PUT", (), query, headers, body, parameters=parameters)
    try:
        await getattr(kind(sim.nodes[1], None), route)(request)
    except HttpError as error:
        if error.status != 404:
            raise


async def delete_as_read(bucket):
    await bucket.delete("k", context=await bucket.get("k"))


async def remove_field(bucket):
    async with bucket.map("k").change() as fields:
        fields.remove("f")


async def assign_field(bucket):
    async with bucket.map("k").change() as fields:
        fields.flag("f").assign(True)


def calls(sim, store):
    """Each way to remove ``k``, by bucket. Those named ``given`` have no bucket property."""
    ttl = b'{"ttl": 0.1}'
    return {
        "given": lambda b: b.delete("k", w="everywhere"),
        "strong/given": lambda b: b.delete("k", w="everywhere"),
        "given-http": lambda b: over_http(sim, "delete_object", b, w="everywhere"),
        "strong/given-http": lambda b: over_http(sim, "delete_object", b, w="everywhere"),
        "given-http-ttl": lambda b: over_http(sim, "set_ttl", b, ttl, w="everywhere"),
        "strong/given-http-ttl": lambda b: over_http(sim, "set_ttl", b, ttl, w="everywhere"),
        "delete": lambda b: b.delete("k"),
        "sorted/delete": lambda b: b.delete("k"),
        "http": lambda b: over_http(sim, "delete_object", b),
        "context": delete_as_read,
        "many": lambda b: b.delete_many(["k"]),
        "scan": lambda b: b.delete_many(b.scan("k"), timeout=10),
        "drop": lambda b: store.admin.drop_bucket(b.name),
        "update": lambda b: b.update("k", lambda value: DELETE),
        "expire": lambda b: b.expire("k", 0.1),
        "set": lambda b: b.set_of("k").remove("m"),
        "map": remove_field,
    }


async def fill(store, name):
    bucket = store.bucket(name)
    if name == "set":
        await bucket.set_of("k").add("m")
    elif name == "map":
        await assign_field(bucket)
    else:
        await bucket.put("k", b"v", w="everywhere")


async def failures(sim, store):
    """Make all calls concurrently, and return the buckets of those that fail."""
    errors = {}

    async def attempt(name, call):
        try:
            await call(store.bucket(name))
        except (QuorumNotMet, SomeFailed) as error:
            errors[name] = error

    async with trio.open_nursery() as nursery:
        for name, call in calls(sim, store).items():
            nursery.start_soon(attempt, name, call)
    assert all(
        "region us" in each.message and each.outcome == "unknown" for each in errors.values()
    )
    return set(errors)


async def set_properties(sim, store):
    for name in calls(sim, store):
        if "given" not in name:
            await store.admin.set_bucket(name, w="everywhere")


@pytest.mark.slow
@in_regions(**SMALL)
async def test_a_repeated_call_succeeds_only_when_every_region_has_the_change(sim, eu, us):
    names = set(calls(sim, eu))
    await set_properties(sim, eu)
    for name in sorted(names):
        await fill(eu, name)
    sim.cut("us")
    for _ in range(2):
        assert await failures(sim, eu) == names
        await trio.sleep(1)
    sim.heal()
    await eventually(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))
    assert not await failures(sim, eu)
    sim.crash(1)
    for name in sorted(names):
        assert not any((await us.bucket(name).get("k", r=1)).values), name


@pytest.mark.slow
@in_regions(**SMALL)
async def test_a_key_that_this_region_never_had_is_not_gone_while_a_region_is_away(sim, eu, us):
    await set_properties(sim, eu)
    sim.cut("us")
    assert await failures(sim, eu) == set(calls(sim, eu))
    sim.heal()
    await eventually(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))
    assert not await failures(sim, eu)


@pytest.mark.slow
@in_regions(partitions=4)
async def test_the_repeated_delete_itself_delivers_the_tombstone(sim, eu, us, monkeypatch):
    async def never(self, view):
        await trio.sleep_forever()

    await eu.bucket("b").put("k", b"v", w="everywhere")
    monkeypatch.setattr(RegionService, "send", lambda self, puts: None)
    monkeypatch.setattr(CatchUp, "_repair", never)
    await eu.bucket("b").delete("k")
    await us.admin.set_bucket("b", w="everywhere")  # The client in eu does not learn of this.
    await eventually(lambda: all(n.view.buckets.properties_of("b").w for n in sim.nodes.values()))
    assert (await us.bucket("b").get("k")).exists
    assert not (await eu.bucket("b").delete("k")).acked
    assert not (await us.bucket("b").get("k")).exists


@in_regions(**SMALL)
async def test_finding_nothing_hides_no_value_and_needs_no_other_region_by_default(sim, eu, us):
    await eu.admin.set_bucket("b", w="everywhere", resolver="last_write_wins")
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").put("k", b"v", w=1)
    with pytest.raises(QuorumNotMet):
        await eu.bucket("b").expire("k", 60)
    await eu.bucket("b").delete("k", w=1)
    await eu.bucket("plain").delete("k")
    await eu.admin.drop_bucket("plain")
    sim.heal()
    await caught_up(sim)
    assert (await eu.bucket("b").get("k")).values == (b"v",)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_a_repeated_restore_waits_for_every_region(sim, eu, us, place):
    scope = Scope(("b",), "")
    await eu.admin.set_bucket("b", w="everywhere")
    await eu.bucket("b").put("k", b"v")
    await back_up(place, eu, scope)
    await eu.bucket("b").put("extra", b"v")
    sim.cut("us")
    for _ in range(2):
        with pytest.raises(QuorumNotMet, match="region us"):
            await restore(place, eu, scope, replaces=True)
        assert not (await eu.bucket("b").get("extra")).exists
    saved = SavedKey(b"b\0k", 1 << 62, bytes(16), [SavedValue(b"v", 0, {})])
    ask = eu.low_level.requests.ask
    assert (await ask(RestoreMany([saved], 0, is_trial=True), timeout_s=5)).outcomes == [SAME]
    with pytest.raises(QuorumNotMet, match="region us"):
        await ask(RestoreMany([saved], 0), timeout_s=5)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_the_calls_and_a_move_work_with_nodes_of_release_0_4(sim, eu, us):
    await run_at_level(sim, LEVEL_WITH_REGIONS)
    await eu.admin.set_bucket("b", w="everywhere")
    await eu.bucket("b").delete("k", w="everywhere")
    await eu.admin.drop_bucket("b")
    sim.crash(2)
    sim.host(2).level = LEVEL
    sim.host(2).start()
    await caught_up(sim)
    await us.admin.set_home("us")
    await us.bucket("strong/b").put("k", b"v", w="everywhere")
    sim.cut("eu")
    with pytest.raises(QuorumNotMet, match="region eu"):
        await us.bucket("b").delete("k", w="everywhere")


@pytest.mark.slow
@in_regions(**SMALL, is_encrypted=True)
async def test_deleting_the_keys_of_a_scan_needs_only_the_rights_for_those_keys(sim, eu, us):
    await eu.admin.add_user("app")
    await eu.admin.grant("app", "write", bucket="b", prefix="ann")
    await eu.admin.grant("app", "read", bucket="closed")
    await eu.admin.set_bucket("b", w="everywhere")
    for name in ("b", "closed"):
        await eu.bucket(name).put("ann", b"v")
    token = await eu.admin.add_token("app")
    sim.access = access_of(f"token:{token}", f"{encryption.directory()}/ca.crt")
    async with sim.client("app", region="eu") as app:
        bucket, closed = app.bucket("b"), app.bucket("closed")
        assert list(await bucket.delete_many(closed.scan())) == ["ann"]
        assert not await bucket.delete_many(bucket.scan("ann"))
        sim.cut("us")
        for scan in (closed.scan(), bucket.scan("ann")):
            with pytest.raises((QuorumNotMet, SomeFailed), match="region us"):
                await bucket.delete_many(scan, timeout=10)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_deleting_matches_is_unknown_if_it_cannot_be_confirmed(sim, eu, us, monkeypatch):
    async def deny(self, asked, *, deadline):
        raise PermissionDenied("denied")

    await eu.admin.set_bucket("b", w="everywhere", codec="json", index="n")
    bucket = eu.bucket("b")
    await bucket.put("k", {"n": 1})
    monkeypatch.setattr(Confirmations, "confirm", deny)
    for outcome in ("unknown", "not_applied"):
        with pytest.raises(PermissionDenied) as caught:
            await bucket.delete_many(bucket.find("n", 1))
        assert caught.value.outcome == outcome


@pytest.mark.slow
def test_a_repeated_delete_waits_for_a_quorum_within_its_region_too():
    async def main(sim):
        calls = {
            "given-w": lambda b: b.delete("k", w="all"),
            "given-pw": lambda b: b.delete("k", pw=3),
            "given-dw": lambda b: b.delete("k", dw="all"),
            "given-http": lambda b: over_http(sim, "delete_object", b, w="all"),
            "delete": lambda b: b.delete("k"),
            "many": lambda b: b.delete_many(["k"]),
            "update": lambda b: b.update("k", lambda value: DELETE),
            "http": lambda b: over_http(sim, "delete_object", b),
        }
        for name in calls:
            if "given" not in name:
                await sim.store.admin.set_bucket(name, w="all")
            await sim.store.bucket(name).put("k", b"v", w="all")
        sim.crash(3)
        await eventually(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))
        for name, call in [*calls.items()] * 2:
            with pytest.raises((QuorumNotMet, SomeFailed)):
                await call(sim.store.bucket(name))
        assert not (await sim.store.bucket("given-w").delete("k")).acked
        assert not (await sim.store.bucket("delete").delete("never written")).acked
        sim.host(3).start()
        await sim.wait_converged()
        for name, call in calls.items():
            await call(sim.store.bucket(name))
            assert not (await sim.store.bucket(name).get("k", node="n3")).exists

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_a_repeated_delete_does_not_hide_a_concurrent_value(sim, eu, us):
    calls = {
        "delete": lambda b: b.delete("k"),
        "update": lambda b: b.update("k", lambda value: DELETE),
        "http": lambda b: over_http(sim, "delete_object", b),
    }
    for name in calls:
        await eu.admin.set_bucket(name, w="all", resolver="last_write_wins")
        await eu.bucket(name).put("k", b"old")
        await eu.bucket(name).delete("k", w="everywhere")
    sim.cut("us")
    for name, call in calls.items():
        await us.bucket(name).put("k", b"new")
        await trio.sleep(1)
        deleted = await eu.bucket(name).get("k")
        await call(eu.bucket(name))
        # An unchanged record keeps its age, so it is purged however often it is deleted.
        assert (await eu.bucket(name).get("k")).context == deleted.context
    sim.heal()
    await caught_up(sim)
    for name in calls:
        assert (await eu.bucket(name).get("k")).values == (b"new",)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_a_coordinator_that_has_missed_a_delete_keeps_its_time(sim, eu, us):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    for key in ("kept", "gone"):
        await eu.bucket("b").put(key, b"old", w="everywhere")
    sim.cut("us")
    deleted = {key: await eu.bucket("b").delete(key) for key in ("kept", "gone")}
    await trio.sleep(1)
    await eu.bucket("b").put("kept", b"new")
    await trio.sleep(1)
    requests = us.low_level.requests
    for key, done in deleted.items():
        put = Put(b"b\0" + key.encode(), None, done.context.data, b"", 0, Quorum(), 0)
        await requests.writes.put(requests.ask, replace(put, repeats_delete=True), 5)
        assert not (await us.bucket("b").get(key)).exists
    sim.heal()
    await caught_up(sim)
    assert (await us.bucket("b").get("kept")).values == (b"new",)
    assert not (await us.bucket("b").get("gone")).exists


@pytest.mark.slow
@in_regions(**SMALL | {"regions": {"eu": 2, "us": 1}})
async def test_a_repeated_delete_waits_for_every_region_if_its_primary_runs_0_4(sim, eu, us):
    (primary,) = primaries_of(sim, "eu", b"b\0k")
    sim.crash(primary)
    sim.host(primary).level = LEVEL_WITH_REGIONS
    sim.host(primary).start()
    await trio.sleep(5)
    await caught_up(sim)
    await eu.bucket("b").put("k", b"v", w="everywhere")
    sim.cut("us")
    for pw in (None, None, 1):
        with pytest.raises(QuorumNotMet):
            await eu.bucket("b").delete("k", w="everywhere", pw=pw)


@pytest.mark.slow
def test_a_node_of_release_0_4_is_not_asked_to_repeat_a_delete():
    async def main(sim):
        bucket = sim.store.bucket("b")
        await bucket.put("k", b"v", w="all")
        await bucket.delete("k", w="all")
        deleted = await bucket.get("k")
        await run_at_level(sim, LEVEL_WITH_REGIONS)
        await bucket.delete("k", w="all")
        await over_http(sim, "delete_object", bucket, w="all")
        assert (await bucket.get("k")).context == deleted.context

    Simulation(nodes=2, replicas=2, partitions=4).run(main)


@pytest.mark.slow
@in_regions(**SMALL)
async def test_the_drop_command_calls_a_bucket_empty_only_when_every_region_agrees(sim, eu, us):
    await eu.admin.set_bucket("shop/", w="everywhere")
    await eu.bucket("shop/carts").put("k", b"v")
    sim.cut("us")
    with pytest.raises(QuorumNotMet, match="region us"):
        await eu.admin.drop_bucket("shop/carts")
    with pytest.raises(QuorumNotMet, match="region us"):
        await _check_exists(eu, "shop/carts")
