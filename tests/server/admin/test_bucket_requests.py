"""Clients set and read the properties of buckets on one node."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import trio

from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.maps.regions import ONE_REGION
from dynamo_py.cluster.membership import StateAgreement
from dynamo_py.errors import InvalidRequest, StorageError
from dynamo_py.server.admin.bucket_requests import BucketRequests
from dynamo_py.wire.client.buckets import (
    BucketEntry,
    BucketProperties,
    Buckets,
    GetBuckets,
    SetBucket,
)


class FakeState:
    """A `ClusterState` whose decisions take a moment, and can fail."""

    placement = SimpleNamespace(ring=SimpleNamespace(machines_left=0, replicas_in_force=3))

    def __init__(self) -> None:
        self.buckets = BucketMap()
        self.decided = 0
        self.error: StorageError | None = None

    async def decide(self, *, buckets: list[BucketEntry]) -> None:
        await trio.sleep(0.01)
        if self.error is not None:
            raise self.error
        self.decided += 1
        self.buckets = self.buckets.merged(buckets)

    def bucket_message(self, entry: BucketEntry) -> BucketEntry:
        return entry

    def member_message(self, entries: list[object]) -> list[object]:
        return entries


@pytest.fixture
def state() -> FakeState:
    return FakeState()


@pytest.fixture
async def requests(state, autojump_clock) -> BucketRequests:
    view = SimpleNamespace(
        members_that_may_lack=lambda level: [],
        regions=ONE_REGION,
        standalone_replicas=0,
        remote={},
        me=b"me",
        nodes={b"me": SimpleNamespace(region="")},
        units=FailureUnits({b"me": ""}, replicas=3),
        is_reachable=lambda region: True,
        up={b"me"},
        local_up={b"me"},
        placement_in=lambda region: state.placement,
    )
    membership = SimpleNamespace(
        state=state,
        view=view,
        is_converged=True,
        agreement=AsyncMock(return_value=StateAgreement(True, True, True)),
        purge_deleted=trio.lowlevel.checkpoint,
    )
    return BucketRequests(cast(Any, membership), cast(Any, None), lambda: 0)


async def test_two_changes_at_once_both_last(requests, state, autojump_clock):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(requests.set, SetBucket("carts", r=1))
        nursery.start_soon(requests.set, SetBucket("carts", codec="json"))
    entry = BucketEntry("carts", 2, BucketProperties(r=1, codec="json"))
    assert await requests.get(GetBuckets()) == Buckets([entry])


async def test_a_change_is_answered_with_all_properties_of_the_bucket(requests, autojump_clock):
    await requests.set(SetBucket("carts", r=1))
    done = await requests.set(SetBucket("carts", w=2))
    assert done == Buckets([BucketEntry("carts", 2, BucketProperties(r=1, w=2))])


async def test_a_change_that_changes_nothing_makes_no_new_version(requests, state, autojump_clock):
    await requests.set(SetBucket("carts", r=1))
    await requests.set(SetBucket("carts", r=1))
    done = await requests.set(SetBucket("other", r=0))
    assert state.decided == 1
    assert done.entries[0].properties == BucketProperties()


async def test_a_change_that_is_not_allowed_or_not_stored_is_not_made(
    requests, state, autojump_clock
):
    with pytest.raises(InvalidRequest):
        await requests.set(SetBucket("carts", r=4))
    state.error = StorageError("the disk is gone")
    with pytest.raises(StorageError):
        await requests.set(SetBucket("carts", r=1))
    assert await requests.get(GetBuckets()) == Buckets([])
    state.error = None
    await requests.set(SetBucket("carts", r=1))
    assert len((await requests.get(GetBuckets())).entries) == 1
