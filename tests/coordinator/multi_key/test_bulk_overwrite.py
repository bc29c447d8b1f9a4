"""Many values at once: each replaces what a quorum has, and none depends on another."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio

from dynamo_py.errors import DynamoError, InvalidRequest, Overloaded, StorageError
from dynamo_py.requests.coordinator.multi_key.bulk_overwrite import BulkOverwrite
from dynamo_py.wire.client.values import VALUES_MAX, NewValue, OverwriteMany, StoredMany
from dynamo_py.wire.failures import to_error
from dynamo_py.wire.peer.replicas import OtherPlacement, ReplicaPut


async def overwrite(world, values: dict[bytes, bytes], *, attempt: int = 0, first=0) -> StoredMany:
    new = [
        NewValue(key, value, number.to_bytes(16, "big"))
        for number, (key, value) in enumerate(values.items(), first)
    ]
    deadline = trio.current_time() + 5
    return await BulkOverwrite(world.coordinator, OverwriteMany(new, attempt, 0), deadline).run()


async def values_of(world, key: bytes) -> list[bytes | None]:
    partition = world.view.partition_of(key)
    return world.values_of(world.replica.get(partition, key))


def errors_of(done: StoredMany) -> list[DynamoError]:
    return [to_error(failure) for failure in done.failures]


async def test_a_value_replaces_what_only_another_replica_has(world, key, autojump_clock):
    world[0].record = None
    world[1].record = world.record(b"theirs", 7)
    done = await overwrite(world, {key: b"mine"})
    assert len(done.stored[0].acked) == 2
    await world.settle()
    assert world.values_of(world[1].record) == await values_of(world, key) == [b"mine"]


async def test_a_value_replaces_what_this_node_and_another_replica_have(world, key, autojump_clock):
    await overwrite(world, {key: b"first"})
    await world.settle()
    world[1].record = world.merged(world[1].record, world.record(b"theirs", 7))
    await overwrite(world, {key: b"second"}, first=1)
    await world.settle()
    assert world.values_of(world[1].record) == await values_of(world, key) == [b"second"]


async def test_a_record_that_only_this_node_has_is_replaced_too(world, key, autojump_clock):
    for number, value in enumerate((b"first", b"second")):
        for k in range(3):
            world[k].record = None
        await overwrite(world, {key: value}, first=number)
        await world.settle()
    assert await values_of(world, key) == [b"second"]


async def test_the_writes_start_before_the_task_of_the_request_resumes(world, key, autojump_clock):
    """Otherwise they would miss the commit of the event loop's current iteration."""
    reply, writes_asked = world.peers._later, []

    async def reply_and_look(*arguments) -> None:
        await reply(*arguments)
        writes_asked.append(len(world.peers.of(ReplicaPut)))

    with patch.object(type(world.peers), "_later", staticmethod(reply_and_look)):
        await overwrite(world, {key: b"v"})
    assert writes_asked[0] == 2


async def test_a_request_that_is_cancelled_during_its_read_writes_nothing(
    world, key, autojump_clock
):
    world[1].delay_s = world[2].delay_s = 0.01
    with trio.move_on_after(0.005):
        await overwrite(world, {key: b"v"})
    await world.settle()
    assert await values_of(world, key) == []
    assert not world.peers.of(ReplicaPut)


async def test_an_error_after_the_read_is_raised_in_the_task_of_the_request(
    world, key, autojump_clock
):
    with (
        patch.object(world.coordinator, "own_records", side_effect=StorageError("unreadable")),
        pytest.raises(StorageError, match="unreadable"),
    ):
        await overwrite(world, {key: b"v"})
    assert not world.peers.of(ReplicaPut)


async def test_a_node_whose_own_copy_suffices_asks_nobody(make_world, autojump_clock):
    world = make_world(nodes=1, n=1)
    keys = [b"b\0%d" % number for number in range(VALUES_MAX)]
    for round_ in range(2):
        values = {key: b"%d of %d" % (number, round_) for number, key in enumerate(keys)}
        done = await overwrite(world, values, first=round_ * VALUES_MAX)
        assert {stored.siblings for stored in done.stored} == {1}
        assert [await values_of(world, key) for key in keys] == [[v] for v in values.values()]
    assert world.peers.asked == []


async def test_a_repeated_message_writes_nothing_twice(make_world, autojump_clock):
    world = make_world(nodes=1, n=1)
    first = await overwrite(world, {b"b\0a": b"1", b"b\0b": b"2"})
    held = world.replica.get(world.view.partition_of(b"b\0a"), b"b\0a")
    again = await overwrite(world, {b"b\0a": b"1", b"b\0b": b"2"}, attempt=1)
    assert world.replica.get(world.view.partition_of(b"b\0a"), b"b\0a") == held
    assert None not in (*first.stored, *again.stored)


async def test_a_value_that_is_refused_keeps_no_other_from_being_stored(make_world, autojump_clock):
    world = make_world(nodes=1, n=1)
    done = await overwrite(world, {b"b\0a": b"1", b"no bucket": b"2", b"b\0c": b"3"})
    assert [stored is None for stored in done.stored] == [False, True, False]
    assert [type(error) for error in errors_of(done)] == [InvalidRequest]


async def test_where_the_disk_fails_every_value_gets_the_error(make_world, autojump_clock):
    world = make_world(nodes=1, n=1)
    world.commit_error = StorageError("the disk is gone")
    done = await overwrite(world, {b"b\0a": b"1", b"b\0b": b"2"})
    assert done.stored == [None, None]
    assert len(done.failures) == 2


async def test_values_that_are_all_refused_for_overload_are_refused_as_one(
    make_world, autojump_clock
):
    world = make_world(nodes=1, n=1)
    world.committer._bytes_max = 0
    with pytest.raises(Overloaded):
        await overwrite(world, {b"b\0a": b"1", b"b\0b": b"2"})


async def test_values_whose_placement_has_changed_are_written_by_the_new_one(
    world, key, autojump_clock
):
    newer = OtherPlacement([])
    world[1].other_placements = [newer]  # For the read.
    world[2].other_placements = [newer]  # For the write.
    done = await overwrite(world, {key: b"v"})
    assert done.stored[0] is not None
    assert await values_of(world, key) == [b"v"]
    assert len({asked.message.record for asked in world.peers.of(ReplicaPut)}) == 1


async def test_a_key_that_is_named_twice_keeps_one_of_the_values(make_world, autojump_clock):
    world = make_world(nodes=1, n=1)
    new = [NewValue(b"b\0a", b"%d" % number, bytes([number]) * 16) for number in (1, 2)]
    await BulkOverwrite(world.coordinator, OverwriteMany(new, 0, 0), trio.current_time() + 5).run()
    assert (await values_of(world, b"b\0a"))[-1:] == [b"2"]


async def test_too_many_values_are_refused(world, autojump_clock):
    with pytest.raises(InvalidRequest, match="at most"):
        await overwrite(world, {b"b\0%d" % number: b"" for number in range(VALUES_MAX + 1)})
