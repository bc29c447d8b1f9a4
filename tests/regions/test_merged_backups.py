"""A backup can miss a sibling that is older than its newest value. A merge keeps that sibling."""

from __future__ import annotations

import pytest
import trio

from backups import back_up, restoration, restore, survey
from dynamo_py.backup.format import Scope
from dynamo_py.backup.restore import comparing
from dynamo_py.backup.restore.restoring import UNORDERED
from dynamo_py.client.problems import undone_deletes
from simulated_regions import caught_up, in_regions

in_two_regions = in_regions({"eu": 1, "us": 1}, replicas=1)


async def write_apart(sim, eu, us):
    """Cut the link, and write first in us and then in eu."""
    await eu.bucket("b").put("resolved", b"a")
    await eu.bucket("b").put("resolved", b"b")
    await eu.bucket("b").put("renewed", b"1", ttl=3600)
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").overwrite("renewed", b"1")
    await us.bucket("b").overwrite("resolved", b"ab")
    await us.bucket("b").put("equal", b"1")
    for store, amount in ((us, 20), (eu, 3)):
        await store.bucket("b").put("plain", b"%d" % amount)
        await store.bucket("b").counter("count").add(amount)
        await trio.sleep(1)
    await eu.bucket("b").put("resolved", b"c")
    await eu.bucket("b").put("renewed", b"2")
    await eu.bucket("b").put("equal", b"1", ttl=3600)


async def heal(sim):
    sim.heal()
    await caught_up(sim)


async def contents(store):
    scan = store.bucket("b").scan(values=True)
    return {found.key: (found.values, len(found.siblings)) async for found in scan}


@pytest.mark.parametrize("is_old_client", [False, True])
@pytest.mark.parametrize("end", [None, "delete", "expire"])
@in_two_regions
async def test_a_merge_keeps_an_older_sibling_that_arrived_after_the_backup(
    sim, eu, us, place, end, is_old_client, monkeypatch
):
    await write_apart(sim, eu, us)
    await back_up(place, eu)
    saved = await contents(eu)
    if end == "delete":
        await eu.bucket("b").delete_many(saved)
    elif end == "expire":
        await eu.bucket("b").expire("plain", 1)
    await trio.sleep(2)
    await heal(sim)
    before = await contents(eu)
    assert await eu.bucket("b").counter("count").value() == (20 if end == "delete" else 23)
    with monkeypatch.context() as patch:
        if is_old_client:  # Release 0.6 sends these keys, so only the node can keep them.
            patch.setattr(comparing, "status_of", lambda *_: comparing.KeyStatus.OLDER)
        async with restoration(place, eu) as run:
            await run.survey()
            await run.write()
            assert is_old_client or not run.differences(await run.verify())
    assert (run.restored, await contents(eu)) == (0, before)
    await restore(place, eu, replaces=True)
    assert await contents(eu) == saved


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old"), ("new", "new")])
@in_two_regions
async def test_a_merge_warns_if_it_cannot_order_two_backups(sim, eu, us, place, order, caplog):
    await write_apart(sim, eu, us)
    await back_up(place.child("old"), eu)
    await heal(sim)
    await back_up(place.child("new"), eu)
    await eu.admin.drop_bucket("b")
    await restore(place.child(order[0]), eu)
    await eu.bucket("b").expire("plain", 3600)
    await restore(place.child(order[1]), eu)
    assert await eu.bucket("b").counter("count").value() == {"old": 3, "new": 23}[order[1]]
    assert (UNORDERED in caplog.text) == ("old" in order)


@pytest.mark.parametrize("is_restored", [False, True])
@in_two_regions
async def test_a_later_tombstone_does_not_protect_a_value_that_a_backup_has(
    sim, eu, us, place, is_restored
):
    bucket = eu.bucket("b")
    await bucket.put("k", b"old")
    await back_up(place.child("old"), eu)
    stored = await (bucket.overwrite if is_restored else bucket.put)("k", b"new")
    await back_up(place.child("new"), eu)
    saved = await contents(eu)
    if is_restored:
        await restore(place.child("old"), eu, replaces=True)
    await bucket.delete("k", context=stored)
    assert (await bucket.get("k")).values == (b"old",)
    await restore(place.child("new"), eu)
    assert await contents(eu) == saved


@in_two_regions
async def test_a_late_sibling_survives_the_merges_of_an_older_and_a_newer_backup(
    sim, eu, us, place
):
    counter = eu.bucket("b").counter("count")
    await counter.add(100)
    await back_up(place.child("old"), eu)
    await write_apart(sim, eu, us)
    await back_up(place.child("new"), eu)
    await eu.bucket("b").delete("count")
    await restore(place.child("old"), eu)
    await heal(sim)
    await restore(place.child("new"), eu)
    assert await counter.value() == 120


@in_two_regions
async def test_a_merge_gives_siblings_the_later_expiry_time_of_the_backup(sim, eu, us, place):
    for value in (b"a", b"b"):
        await eu.bucket("b").put("k", value, ttl=600)
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").expire("k", None)
    await back_up(place, eu)
    await restore(place, us, Scope(buckets=("b",)))
    assert await us.bucket("b").ttl("k") is None


@in_two_regions
async def test_a_merge_restores_the_part_of_a_counter_that_a_delete_has_removed(sim, eu, us, place):
    counter = us.bucket("b").counter("count")
    await counter.add(1000)
    await caught_up(sim)
    sim.cut("us")
    await counter.add(20)
    await back_up(place, us)
    await eu.bucket("b").delete("count")
    await heal(sim)
    assert await counter.value() == 20
    await restore(place, us)
    assert await counter.value() == 1020


@pytest.mark.parametrize(("late", "winners"), [(b"new", (b"new",)), (None, (b"old",))])
@in_two_regions
async def test_a_restored_value_loses_to_a_newer_concurrent_value_but_not_to_an_earlier_delete(
    sim, eu, us, place, late, winners
):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await eu.bucket("b").put("k", b"old")
    await back_up(place.child("old"), eu)
    await caught_up(sim)
    sim.cut("us")
    await (us.bucket("b").overwrite("k", late) if late else us.bucket("b").delete("k"))
    await eu.bucket("b").delete("k")
    await trio.sleep(1)
    await restore(place.child("old"), eu)
    await heal(sim)
    assert (await us.bucket("b").get("k")).values == winners
    await back_up(place.child("raced"), eu)
    assert await survey(place.child("raced"), eu) == {comparing.KeyStatus.SAME: 1}
    await eu.bucket("b").delete("k")
    await restore(place.child("raced"), eu)
    assert (await eu.bucket("b").get("k")).values == winners


@in_two_regions
async def test_a_value_that_had_expired_does_not_hide_a_restored_one(sim, eu, us, place):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await eu.bucket("b").put("k", b"saved")
    await back_up(place, eu)
    await eu.bucket("b").delete("k")
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").put("k", b"brief", ttl=2)
    await trio.sleep(10)
    await restore(place, eu)
    await heal(sim)
    assert (await us.bucket("b").get("k")).values == (b"saved",)


@in_two_regions
async def test_a_loser_of_last_write_wins_does_not_keep_a_newer_backup_out(sim, eu, us, place):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").put("k", b"loser")
    for name in ("old", "new"):
        await trio.sleep(1)
        await eu.bucket("b").overwrite("k", name.encode())
        await back_up(place.child(name), eu)
    await restore(place.child("old"), eu, replaces=True)
    await heal(sim)
    await restore(place.child("new"), eu)
    assert (await eu.bucket("b").get("k")).values == (b"new",)


@pytest.mark.parametrize("is_raced", [False, True])
@in_two_regions
async def test_an_object_with_an_expired_sibling_equals_its_backup(sim, eu, us, place, is_raced):
    await eu.admin.set_bucket("b", resolver="fields")
    await caught_up(sim)
    sim.cut("us")
    if is_raced:
        await eu.bucket("b").put("k", b'{"n":1}')
        await back_up(place.child("old"), eu)
        await eu.bucket("b").delete("k")
        await trio.sleep(1)
    await us.bucket("b", codec="json", resolver="fields").update("k", lambda _: {"n": 2}, ttl=2)
    await trio.sleep(5)
    if is_raced:
        await restore(place.child("old"), eu)
    else:
        await eu.bucket("b").put("k", b'{"n":1}')
    await heal(sim)
    await back_up(place.child("new"), eu)
    assert await survey(place.child("new"), eu) == {comparing.KeyStatus.SAME: 1}
    await eu.bucket("b").delete("k")
    assert await restore(place.child("new"), eu) == 1


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old"), ("new", "new")])
@pytest.mark.parametrize("change", ["expire", "newest expires"])
@in_two_regions
async def test_a_merge_warns_of_unordered_backups_whatever_happens_to_their_expiry_times(
    sim, eu, us, place, order, change, caplog
):
    bucket = eu.bucket("b")
    sim.cut("us")
    await us.bucket("b").put("k", b"oldest")
    for value in ("oldest", "newest"):
        await trio.sleep(1)
        await bucket.put("k", value.encode(), ttl=20 if change.startswith(value) else 3600)
    await back_up(place.child("old"), eu)
    await heal(sim)
    await back_up(place.child("new"), eu)
    await bucket.delete("k")
    await restore(place.child(order[0]), eu)
    assert len((await bucket.get("k")).siblings) == {"old": 2, "new": 3}[order[0]]
    if change == "expire":
        await bucket.expire("k", 600)
    await trio.sleep(20)
    await restore(place.child(order[1]), eu)
    if order == ("new", "old") and change == "newest expires":  # The merge keeps all siblings.
        assert len((await bucket.get("k")).siblings) == 2
    assert (UNORDERED in caplog.text) == ("old" in order)


@pytest.mark.parametrize("resolver", ["last_write_wins", "fields"])
@pytest.mark.parametrize("race", ["none", "put", "put and delete"])
@in_two_regions
async def test_readers_backups_and_merges_warn_of_a_restore_that_has_raced_with_two_writes(
    sim, eu, us, place, resolver, race, caplog
):
    await eu.admin.set_bucket("b", resolver=resolver)
    for number in (1, 2):
        await eu.bucket("b").put("k", b'{"n":%d}' % number)
    await back_up(place.child("old"), eu)
    await caught_up(sim)
    sim.cut("us")
    await eu.bucket("b").delete("k")
    await trio.sleep(1)
    if race != "none":
        await us.bucket("b").overwrite("k", b'{"n":3}')
    await trio.sleep(1)
    if race == "put and delete":
        await eu.bucket("b").put("k", b"{}")
        await eu.bucket("b").delete("k")
    await restore(place.child("old"), eu)
    await heal(sim)
    if race == "none":
        await eu.bucket("b").put("k", b'{"n":4}')  # A later sibling is no race.
    for call in (
        lambda: eu.bucket("b").get("k"),
        lambda: back_up(place.child("new"), eu),
        lambda: survey(place.child("old"), eu),
    ):
        caplog.clear()
        undone_deletes._logged.clear()
        await call()
        assert ("being deleted or restored" in caplog.text) == (race == "put and delete")


@pytest.mark.parametrize(("is_raced", "updates"), [(True, 1), (True, 5), (False, 1), (False, 10)])
@in_two_regions
async def test_readers_warn_of_a_raced_restore_whose_value_was_updated(
    sim, eu, us, place, updates, is_raced, caplog
):
    near, far = (store.bucket("b", codec="json", resolver="fields") for store in (eu, us))
    await near.overwrite("k", {"n": 0})
    await back_up(place, eu)
    await caught_up(sim)
    if is_raced:
        sim.cut("us")
        await far.overwrite("k", {"deleted": 1})
    await trio.sleep(1)
    await near.delete("k")
    await restore(place, eu)
    for _ in range(updates):
        await near.update("k", lambda old: {"n": old["n"] + 1})
    if not is_raced:  # A conflict of two later updates has nothing to do with the restore.
        await caught_up(sim)
        sim.cut("us")
        await far.update("k", lambda old: old | {"far": 1})
        for number in range(updates):
            await near.update("k", lambda old, near=number: old | {"near": near})
    await heal(sim)
    undone_deletes._logged.clear()
    await near.get("k")
    assert ("being deleted or restored" in caplog.text) == is_raced


@in_two_regions
async def test_a_loser_stays_hidden_if_the_winner_expires_during_a_restore(sim, eu, us, place):
    await eu.admin.set_bucket("b", resolver="last_write_wins")
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b").put("k", b"loser")
    await trio.sleep(1)
    await eu.bucket("b").put("k", b"winner", ttl=30)
    await heal(sim)
    await back_up(place, eu)
    await eu.bucket("b").delete("k")
    async with restoration(place, eu) as run:
        await run.survey()
        await trio.sleep(30)
        await run.write()
    assert (await eu.bucket("b").get("k")).values == ()


@in_two_regions
async def test_a_removed_field_stays_removed_through_repeated_backups(sim, eu, us, place):
    await eu.admin.set_bucket("b", resolver="fields")
    await caught_up(sim)
    sim.cut("us")
    await us.bucket("b", codec="json", resolver="fields").update("k", lambda _: {"n": 0})
    for value in (b'{"n":1,"removed":1}', b'{"n":2}'):
        await trio.sleep(1)
        await eu.bucket("b").put("k", value)
    for name in "123":
        await back_up(place.child(name), eu)
        assert await survey(place.child(name), eu) == {comparing.KeyStatus.SAME: 1}
        await eu.bucket("b").delete("k")
        await restore(place.child(name), eu)
        await heal(sim)
        assert (await eu.bucket("b", codec="json").get("k")).one() == {"n": 2}
