"""Changes of settings and users stay ordered, possible and durable when nodes fail."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from dynamo_py.client.bucket import Store
from dynamo_py.client.transport.retries import Retrier
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import DeadlineExceeded, QuorumNotMet, WrongState
from dynamo_py.server.access import authentication
from dynamo_py.server.admin import user_copies, user_requests
from dynamo_py.server.admin.change_order import TURN_S
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.buckets import BucketProperties
from dynamo_py.wire.client.users import CHANGE, ChangeUser
from dynamo_py.wire.levels import LEVEL
from simulated_regions import eventually

pytestmark = pytest.mark.slow

PROPERTIES = ("r", "w", "dw", "pr", "pw")


def admin_on(sim, k):
    return Store(EmbeddedRequests(sim.nodes[k])).admin


def arbiter_first(sim):
    return sorted(sim.nodes, key=lambda k: sim.nodes[k].view.me)


async def check_concurrent_changes_all_last(sim, numbers, buckets=1):
    async with trio.open_nursery() as nursery:
        for bucket in range(buckets):
            for k, name in zip(numbers, PROPERTIES, strict=False):
                nursery.start_soon(partial(admin_on(sim, k).set_bucket, f"b{bucket}", **{name: 1}))
    await eventually(lambda: len({sim.nodes[k].view.buckets.digest for k in numbers}) == 1)
    for bucket in range(buckets):
        found = sim.nodes[numbers[0]].view.buckets.properties_of(f"b{bucket}")
        assert all(getattr(found, name) for name in PROPERTIES[: len(numbers)])


def test_a_burst_of_changes_in_two_regions_loses_none():
    async def main(sim):
        await check_concurrent_changes_all_last(sim, list(sim.nodes), buckets=50)

    Simulation(regions={"eu": 2, "us": 2}, replicas=2, partitions=4).run(main)


def test_changes_are_ordered_in_a_cluster_that_relays_its_announcements():
    async def main(sim):
        assert sim.nodes[1].membership.is_large
        await check_concurrent_changes_all_last(sim, arbiter_first(sim)[::4], buckets=3)

    Simulation(nodes=20, partitions=32, is_formed=True).run(main)


def test_the_next_member_orders_changes_as_soon_as_the_arbiter_has_crashed():
    async def main(sim):
        arbiter, *others = arbiter_first(sim)
        sim.crash(arbiter)
        await check_concurrent_changes_all_last(sim, others)

    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("silent", range(3))
def test_changes_stay_ordered_while_any_one_machine_is_silent(silent):
    async def main(sim):
        machines = sorted("abc", key=lambda m: min(sim.nodes[k].view.me for k in sim.numbers_on(m)))
        for k in sim.numbers_on(machines.pop(silent)):
            sim.pause(k)
        await check_concurrent_changes_all_last(sim, sim.numbers_on(*machines)[1:], buckets=3)

    Simulation(machines={"a": 2, "b": 2, "c": 2}, partitions=8).run(main)


@pytest.mark.parametrize("after", ["nothing", "detection", "restart"])
def test_changes_on_both_sides_of_a_split_are_merged(after):
    async def main(sim):
        await admin_on(sim, 1).set_bucket("b", r=1, ttl=60)
        sim.split([1], [2, 3])
        if after == "restart":
            await trio.sleep(5)
            sim.crash(1)
            sim.restart(1)
        if after != "nothing":
            await eventually(lambda: 1 in sim.nodes and len(sim.nodes[1].view.up) == 1)
        for ttl in 1, 2, 3, None:
            await admin_on(sim, 1).set_bucket("b", ttl=ttl)
        await admin_on(sim, 2).set_bucket("b", w=3)
        await admin_on(sim, 3).set_bucket("b", r=2)
        sim.heal()
        await sim.wait_converged()
        for node in sim.nodes.values():
            assert node.view.buckets.properties_of("b") == BucketProperties(r=2, w=3)

    Simulation(nodes=3, partitions=4).run(main)


def test_a_paused_arbiter_neither_prevents_a_change_nor_repeats_it_later():
    async def main(sim):
        arbiter, other, _ = arbiter_first(sim)
        sim.pause(arbiter)
        await admin_on(sim, other).set_bucket("b", r=1)
        await admin_on(sim, other).set_bucket("b", r=2)
        sim.resume(arbiter)
        await sim.wait_converged()
        assert {node.view.buckets.properties_of("b").r for node in sim.nodes.values()} == {2}

    Simulation(nodes=3, partitions=4).run(main)


def test_a_node_that_crashes_in_its_turn_delays_the_others_only_briefly():
    async def main(sim):
        _, holder, other = arbiter_first(sim)
        async with sim.nodes[holder].client_service.change_order.turn(5):
            sim.crash(holder)
            began_s = sim.now
            await admin_on(sim, other).set_bucket("b", r=1)
            assert TURN_S / 2 < sim.now - began_s < 2 * TURN_S

    Simulation(nodes=3, partitions=4).run(main)


def test_an_arbiter_that_has_missed_a_change_does_not_undo_it():
    async def main(sim):
        arbiter, *others = arbiter_first(sim)
        await admin_on(sim, arbiter).set_bucket("b", r=1)
        buckets = sim.nodes[arbiter].view.buckets
        missed = buckets.get("b")._replace(version=9)
        for k in others:
            entry = missed._replace(properties=missed.properties._replace(w=3))
            sim.nodes[k].membership.state.merge((), (), [entry])
        found = await admin_on(sim, arbiter).set_bucket("b", ttl=60)
        assert (found.r, found.w, found.ttl) == (1, 3, 60)

    Simulation(nodes=3, partitions=4).run(main)


# --- users ----------------------------------------------------------------------------------------


def secure(**options):
    return Simulation(**{"nodes": 3, "partitions": 4, "is_encrypted": True, **options})


async def add_reader(sim):
    await sim.store.admin.add_user("app")
    await sim.store.admin.grant("app", "read", bucket="b")
    await sim.wait_converged()


def readers(sim):
    return [k for k, node in sim.nodes.items() if node.view.access.rights("app").read]


def test_an_acknowledged_revocation_survives_a_power_cut_that_destroys_its_machine():
    async def main(sim):
        await add_reader(sim)
        for k in sim.numbers_on("b", "c"):
            sim.slow(k, delay_s=0.4)
        await admin_on(sim, sim.numbers_on("a")[0]).revoke("app", "read", bucket="b")
        sim.wipe("a")
        sim.power_off("b", "c")
        sim.heal()
        sim.power_on("b", "c")
        await eventually(lambda: len(sim.nodes) == 2 and not readers(sim), 30)

    secure(machines={"a": 2, "b": 1, "c": 1}).run(main)


@pytest.mark.parametrize("is_detected", [False, True])
def test_a_revocation_that_reaches_no_other_machine_fails_but_is_in_force(is_detected, caplog):
    async def main(sim):
        await add_reader(sim)
        alone, others = sim.numbers_on("a"), sim.numbers_on("b", "c")
        admin = admin_on(sim, alone[0])
        sim.split(alone, others)
        if is_detected:
            await eventually(lambda: len(sim.nodes[alone[0]].view.up) == 2)
        with pytest.raises(QuorumNotMet, match="in force on") as failed:
            await admin.revoke("app", "read", bucket="b")
        assert (failed.value.outcome, readers(sim)) == ("unknown", others)
        assert await admin.add_token("app")
        assert "only one machine has stored it" in caplog.text
        sim.heal()
        await eventually(lambda: not readers(sim))

    secure(machines={"a": 2, "b": 1, "c": 1}).run(main)


def test_a_client_takes_a_revocation_past_a_node_that_is_cut_off():
    async def main(sim):
        admin = sim.store.admin
        await add_reader(sim)
        for _ in sim.nodes:
            await admin.add_token("app")
        tokens = (await admin.users())["app"].tokens
        sim.split([1], [2, 3])
        for token in tokens:  # Each call starts at another node.
            await admin.remove_token("app", token)
        assert not any(sim.nodes[k].view.access.given("app", "token") for k in (2, 3))

    secure().run(main)


@pytest.mark.parametrize(
    "change",
    [
        lambda admin: admin.remove_token("app", "deadbeef"),
        lambda admin: admin.remove_user("ap"),
        lambda admin: admin.add_user("app"),
        lambda admin: admin.revoke("app", "read", bucket="c"),
    ],
)
def test_a_mistaken_change_fails_even_if_it_is_retried(change):
    async def main(sim):
        await add_reader(sim)
        await sim.store.admin.add_token("app")
        for k in list(sim.nodes):
            sim.pause(k)
            for _ in range(3):  # Each call starts at another node.
                with pytest.raises(WrongState):
                    await change(sim.store.admin)
            sim.resume(k)
            await sim.wait_converged()

    secure().run(main)


def test_retries_do_not_raise_the_version_of_a_new_password(monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))

    async def main(sim):
        await sim.store.admin.add_user("app", password="password one")
        versions = set()
        for attempt in range(3):
            change = ChangeUser(CHANGE, "app", password="password two", attempt=attempt)
            await EmbeddedRequests(sim.nodes[1]).ask(change, timeout_s=5)
            versions.add(sim.nodes[1].view.access.password("app").version)
        assert len(versions) == 1

    secure().run(main)


def test_the_nodes_of_a_single_machine_acknowledge_a_revocation():
    async def main(sim):
        await add_reader(sim)
        await sim.store.admin.revoke("app", "read", bucket="b")
        assert not readers(sim)

    secure(machines={"a": 3}).run(main)


def test_members_of_an_earlier_release_count_as_other_machines(monkeypatch):
    # A simulated earlier release cannot use TLS, so raise the required level instead.
    monkeypatch.setattr(user_copies, "LEVEL_WITH_ORDERED_CHANGES", LEVEL + 1)

    async def main(sim):
        await add_reader(sim)
        await admin_on(sim, 1).revoke("app", "read", bucket="b")
        assert not readers(sim)

    secure().run(main)


def test_users_get_the_reply_to_their_own_new_password_although_a_member_is_silent(monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))

    async def main(sim):
        await sim.store.admin.add_user("app", password="password one")
        silent = arbiter_first(sim)[-1]
        sim.access = sim.access._replace(credential="app:password one")
        async with sim.client("app") as store:
            sim.slow(silent, delay_s=5)
            await admin_on(sim, arbiter_first(sim)[0]).add_user("other")  # It starts a timer too.
            await trio.sleep(0.1)
            await store.admin.set_password("app", "password two")

    secure().run(main)


async def on_one_side(change):
    """Make a change whose node may reach no other machine, and let some time pass."""
    with suppress(QuorumNotMet):
        await change
    await trio.sleep(0.1)


async def heal_users(sim):
    sim.heal()
    await eventually(lambda: len({node.view.access.digest for node in sim.nodes.values()}) == 1)
    return sim.nodes[1].view.access


@pytest.mark.parametrize(("busy", "later"), [(1, 2), (2, 1)])
@pytest.mark.parametrize(
    ("remove", "add"),
    [
        (
            lambda a: a.revoke("app", "read", bucket="b"),
            lambda a: a.grant("app", "read", bucket="b"),
        ),
        (lambda a: a.remove_user("app"), lambda a: a.add_user("app")),
    ],
    ids=["right", "user"],
)
def test_a_later_revocation_beats_the_other_side_of_a_split(remove, add, busy, later):
    async def main(sim):
        await add_reader(sim)
        sim.split([1], [2, 3])
        await on_one_side(remove(admin_on(sim, busy)))
        await on_one_side(add(admin_on(sim, busy)))
        await on_one_side(admin_on(sim, busy).grant("app", "read", bucket="b"))
        await on_one_side(remove(admin_on(sim, later)))
        await heal_users(sim)
        assert not readers(sim)

    secure().run(main)


@pytest.mark.parametrize(("busy", "later"), [(1, 2), (2, 1)])
def test_the_later_password_wins_after_a_split(busy, later, monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))

    async def main(sim):
        await sim.store.admin.add_user("app", password="password one")
        await sim.wait_converged()
        sim.split([1], [2, 3])
        for k, password in (busy, "password two"), (busy, "leaked password"), (later, "the newest"):
            await on_one_side(admin_on(sim, k).set_password("app", password))
        newest = sim.nodes[later].view.access.password("app")
        assert (await heal_users(sim)).password("app") == newest

    secure().run(main)


def test_a_user_who_is_added_again_after_a_removal_on_both_sides_stays():
    async def main(sim):
        await add_reader(sim)
        sim.split([1], [2, 3])
        for k in 2, 1:
            await on_one_side(admin_on(sim, k).remove_user("app"))
        await admin_on(sim, 2).add_user("app")
        await admin_on(sim, 2).grant("app", "read", bucket="b")
        assert (await heal_users(sim)).rights("app").read

    secure().run(main)


def test_the_later_of_two_users_with_one_name_wins_after_a_split():
    async def main(sim):
        await add_reader(sim)
        sim.split([1], [2, 3])
        await on_one_side(admin_on(sim, 1).remove_user("app"))
        for k, bucket in (1, "earlier"), (2, "later"):
            await on_one_side(admin_on(sim, k).add_user("bob"))
            await on_one_side(admin_on(sim, k).grant("bob", "write", bucket=bucket))
        assert (await heal_users(sim)).rights("bob").write == (b"later\0",)

    secure().run(main)


UNCONFIRMED = "some members have not confirmed this change"


@pytest.mark.parametrize("is_detected", [False, True])
def test_each_side_of_a_split_is_warned_that_its_change_may_be_overridden(is_detected, caplog):
    async def main(sim):
        await add_reader(sim)
        sim.split([1, 2], [3, 4])
        if is_detected:
            await eventually(lambda: all(len(node.view.up) == 2 for node in sim.nodes.values()))
        await admin_on(sim, 1).add_user("bob")
        await admin_on(sim, 2).grant("app", "read", bucket="b")  # It changes nothing here.
        await admin_on(sim, 3).remove_user("app")
        assert caplog.text.count(UNCONFIRMED) == 3

    secure(nodes=4).run(main)


def test_a_distant_member_causes_no_warning(caplog):
    async def main(sim):
        sim.slow(3, delay_s=0.3)
        await admin_on(sim, 1).add_user("app")
        await admin_on(sim, 1).grant("app", "read", bucket="b")
        await admin_on(sim, 1).revoke("app", "read", bucket="b")
        await admin_on(sim, 1).remove_user("app")
        assert UNCONFIRMED not in caplog.text

    secure().run(main)


def test_a_new_user_is_not_the_role_that_was_assigned_during_its_removal():
    async def main(sim):
        await add_reader(sim)
        await sim.store.admin.add_user("editors")
        await sim.wait_converged()
        sim.split([1], [2, 3])
        await on_one_side(admin_on(sim, 1).give_role("app", "editors"))
        await on_one_side(admin_on(sim, 2).remove_user("editors"))
        await heal_users(sim)
        admin = admin_on(sim, 2)
        await admin.add_user("editors")
        await admin.grant("editors", "write", bucket="pages")
        assert not (await heal_users(sim)).rights("app").write
        await admin.give_role("app", "editors")
        assert (await heal_users(sim)).rights("app").write

    secure().run(main)


def test_versions_count_changes_while_a_member_runs_an_earlier_release(monkeypatch):
    monkeypatch.setattr(user_requests, "LEVEL_WITH_ORDERED_CHANGES", LEVEL + 1)

    async def main(sim):
        await add_reader(sim)
        assert max(entry.version for entry in sim.nodes[1].view.access.entries) == 5

    secure().run(main)


def test_a_grant_needs_no_download_of_the_ring():
    async def main(sim):
        await add_reader(sim)
        for number in range(50):
            await sim.store.admin.set_bucket(f"{number:0100}", r=1)
        await sim.wait_converged()
        async with sim.client("far") as far:
            sim.network.throttle([(sim.host(k).machine, "far") for k in sim.nodes], 1000)
            await far.admin.grant("app", "write", bucket="b")

    secure().run(main)


CONTRARY_CHANGES = {
    "grant": (
        lambda admin: admin.grant("app", "write", bucket="b"),
        lambda admin: admin.revoke("app", "write", bucket="b"),
    ),
    "password": (
        lambda admin: admin.set_password("app", "password one"),
        lambda admin: admin.set_password("app", "password two"),
    ),
    "bucket": (
        lambda admin: admin.set_bucket("b", ttl=1),
        lambda admin: admin.set_bucket("b", ttl=None),
    ),
}


def settings_of(node):
    return node.view.access.digest, node.view.buckets.digest


@pytest.mark.parametrize("idle_s", [0, 60])
@pytest.mark.parametrize("kind", CONTRARY_CHANGES)
def test_a_node_that_has_hung_does_not_replay_a_change(kind, idle_s, monkeypatch):
    monkeypatch.setattr(authentication, "SCRYPT", (1, 1, 1))
    first, second = CONTRARY_CHANGES[kind]

    async def main(sim):
        await add_reader(sim)
        for hung, other in (1, 2), (2, 3), (3, 1):
            for _ in sim.nodes:  # Each call starts at another node.
                await trio.sleep(idle_s)
                sim.pause(hung)
                await first(sim.store.admin)
                await second(admin_on(sim, other))
                wanted = settings_of(sim.nodes[other])
                sim.resume(hung)
                await trio.sleep(3)
                assert settings_of(sim.nodes[other]) == wanted

    secure().run(main)


@pytest.mark.parametrize("lead_s", [0.01, 0.03], ids=["unread", "awaiting its turn"])
def test_a_node_that_hangs_just_after_the_probe_does_not_replay_a_change(lead_s):
    async def main(sim):
        await add_reader(sim)
        other, _, hung = arbiter_first(sim)
        async with sim.client("app") as store:
            others = ["app", *(host.machine for host in sim.hosts)]
            sim.network.slow({(sim.host(hung).machine, each): 0.02 for each in others})
            for _ in sim.nodes:  # Each call starts at another node.
                await trio.sleep(3)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(partial(store.admin.set_bucket, "b", ttl=1, timeout=120))
                    await trio.sleep(lead_s)
                    sim.pause(hung)
                await admin_on(sim, other).set_bucket("b", ttl=None)
                sim.resume(hung)
                await trio.sleep(1)
                assert not sim.nodes[other].view.buckets.properties_of("b").ttl_ms

    secure().run(main)


@pytest.mark.parametrize("kind", ["grant", "bucket"])
def test_a_client_warns_if_a_node_hangs_between_its_probe_and_its_change(kind, caplog, monkeypatch):
    first, _ = CONTRARY_CHANGES[kind]
    ask_first = Retrier._ask_first

    async def main(sim):
        async def hang_after_probe(self, address, *arguments):
            await ask_first(self, address, *arguments)
            if not any(host.is_paused for host in sim.hosts):
                sim.pause(next(k for k in sim.nodes if address.startswith(f"n{k}")))

        await add_reader(sim)
        assert "earlier attempt" not in caplog.text
        monkeypatch.setattr(Retrier, "_ask_first", hang_after_probe)
        await first(sim.store.admin)
        assert caplog.text.count("earlier attempt may still undo") == 1

    secure().run(main)


def test_a_node_that_hangs_while_it_waits_for_its_turn_drops_the_change():
    async def main(sim):
        await add_reader(sim)
        hung = arbiter_first(sim)[-1]

        async def grant():
            with pytest.raises(DeadlineExceeded):
                await admin_on(sim, hung).grant("app", "write", bucket="b")

        sim.slow(hung, delay_s=0.1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(grant)
            await trio.sleep(0.05)
            sim.pause(hung)
            await trio.sleep(10)
            sim.resume(hung)
        assert not (await heal_users(sim)).rights("app").write

    secure().run(main)
