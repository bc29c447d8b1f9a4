"""Sorts a batch of gets and puts by the way in which each request has to be executed. Does no I/O.

The requests are first grouped by bucket, so that a bucket's name, kind and properties are examined
once per batch. Unusual requests are split off here, and the later steps never see them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias, cast

import msgspec

from dynamo_py.causality.attempts import LANE_KEPT_MS
from dynamo_py.causality.data_types import DATA_TYPES, END, EXPIRE
from dynamo_py.causality.field_times import is_undated
from dynamo_py.causality.siblings import TIMES_FIELD
from dynamo_py.causality.write_ids import MARKER, original_timestamp_of
from dynamo_py.cluster.maps.buckets import (
    apply_put_defaults,
    apply_read_defaults,
    is_edit,
    is_last_write_wins,
)
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, InvalidRequest, without_frames
from dynamo_py.requests.coordinator.bucket_kinds import check_put, check_sorted, check_strong
from dynamo_py.requests.coordinator.consensus import Consensus
from dynamo_py.requests.coordinator.forwarding import arbiter_of, has_missed_arbiter
from dynamo_py.requests.coordinator.get import GetRequest
from dynamo_py.requests.coordinator.put import PutRequest
from dynamo_py.ring import is_sorted
from dynamo_py.storage.replica.data_types import ENDS_EXPIRY
from dynamo_py.storage.replica.writes import Write
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketProperties, is_strong
from dynamo_py.wire.client.values import EVERYWHERE, Get, Put
from dynamo_py.wire.keys import group_by_bucket, split_routing_key
from dynamo_py.wire.levels import LEVEL_WITH_LANES
from dynamo_py.wire.peer.transactions import CommitStep
from dynamo_py.wire.reasons.overruled import overruled_by_property

GetOrPut: TypeAlias = Get | Put
"""Defined here because `isinstance(x, Get | Put)` would build the union again for each request."""


class BatchPlan(msgspec.Struct, gc=False):
    """The requests of one batch, sorted. Each request's number is its index in the batch."""

    errors: dict[int, DynamoError]
    """The requests that are rejected."""
    gets: list[GetRequest] = []
    """The gets that read a quorum."""
    puts: list[PutRequest] = []
    """The puts that this node can coordinate immediately."""
    changes: list[PutRequest] = []
    """Like `puts`, for the changes of counters, sets and maps."""
    strong: list[tuple[int, int, bytes, Write | None]] = []
    """The number, partition, key and write of each request that needs consensus."""
    gets_at: list[tuple[GetRequest, bytes]] = []
    """The gets that read a single replica, each with that replica's node."""
    unbatched: list[int] = []
    """The requests that have to wait for something first, and therefore need a task."""
    has_raw_strong_gets: bool = False
    """Whether `gets` or `gets_at` has a strong key, whose record may have an intent or a mark."""
    bare_strong_gets: set[int] = set()
    """The requests in `strong` whose replies should leave large values out."""


class BatchPlanner:
    """Validates gets and puts, applies their buckets' properties, and sorts them into a plan."""

    def __init__(
        self, strong: Consensus, *, wall_ms: Callable[[], int], latest_ms: Callable[[], int]
    ) -> None:
        """The expiry time of a value with a ``ttl`` is counted from ``latest_ms()``."""
        self._strong = strong
        self._wall_ms = wall_ms
        self._latest_ms = latest_ms

    def plan(self, view: ClusterView, requests: Sequence[GetOrPut]) -> BatchPlan:
        """Return a plan that lists each of ``requests`` exactly once."""
        keys = [request.key for request in requests]
        buckets, invalid = group_by_bucket(keys)
        plan = BatchPlan(errors=dict(invalid))
        partitions = view.partitions_of_keys(keys)
        for numbers in buckets.values():
            self._plan_bucket(plan, view, requests, partitions, numbers)
        return plan

    def _plan_bucket(
        self,
        plan: BatchPlan,
        view: ClusterView,
        requests: Sequence[GetOrPut],
        partitions: Sequence[int],
        numbers: Sequence[int],
    ) -> None:
        """Add the requests with these ``numbers``, which all belong to one bucket."""
        first_key = requests[numbers[0]].key
        bucket = view.buckets.properties_of_key(first_key)
        has_properties = bucket is not NO_PROPERTIES
        is_strong_bucket, is_sorted_bucket = is_strong(first_key), is_sorted(first_key)
        for number in numbers:
            request, partition = requests[number], partitions[number]
            try:
                # A get of a single replica needs no consensus (`is_decided`), even in a strong
                # bucket. It returns the raw record, like an ordinary get.
                if is_strong_bucket and request.is_decided:
                    self._plan_strong(plan, view, number, partition, request)
                elif isinstance(request, Get):
                    if is_strong_bucket:
                        plan.has_raw_strong_gets = True
                    if is_sorted_bucket:
                        check_sorted(request.key, view)
                    quorum = request.quorum
                    if has_properties:
                        quorum = apply_read_defaults(bucket, quorum)
                    get = GetRequest(number, partition, request.key, quorum, request.bare)
                    if request.only is None:
                        plan.gets.append(get)
                    else:
                        plan.gets_at.append((get, view.member_named(request.only).node))
                elif _has_to_wait(view, partition, request):
                    plan.unbatched.append(number)
                else:
                    check_put(request, view)
                    puts = plan.changes if request.data_type in DATA_TYPES else plan.puts
                    puts.append(self.put_request(view, bucket, number, partition, request))
            except DynamoError as error:
                plan.errors[number] = without_frames(error)

    def _plan_strong(
        self, plan: BatchPlan, view: ClusterView, number: int, partition: int, request: GetOrPut
    ) -> None:
        """Add a strong request to the batch if it can start now, and otherwise to ``unbatched``.

        It can start if this node coordinates the partition and already holds its Paxos ballot. A
        write with ``w="everywhere"`` always needs a task, because it has to wait. So does a
        read-only hold while holds are exclusive, because two in one batch could not queue.
        """
        is_exclusive = not view.members.has_shared_holds and is_read_hold(request)
        if request.quorum.answers == EVERYWHERE or is_exclusive:
            plan.unbatched.append(number)
        elif is_first_primary_up(view, partition) and self._strong.can_begin(view, partition):
            write = self.strong_write(view, partition, request)
            plan.strong.append((number, partition, request.key, write))
            if write is None and cast(Get, request).bare:
                plan.bare_strong_gets.add(number)
        else:
            plan.unbatched.append(number)

    def strong_write(self, view: ClusterView, partition: int, request: GetOrPut) -> Write | None:
        """Validate a request for a strong bucket. Return its write, or None if it is a get."""
        check_strong(request, view)
        if isinstance(request, Get):
            return None
        check_put(request, view)
        bucket = view.buckets.properties_of_key(request.key)
        # Only the write is used, so the request's number (0) does not matter.
        write = self.put_request(view, bucket, 0, partition, request).write
        if type(request) is not CommitStep:
            return write
        # The request is a step of a transaction, whose outcome is decided on one key, the *anchor*.
        # The three steps below run on the other keys, and name the anchor in `related`.
        if request.kind in ("hold", "apply", "drop") and len(request.related) != 1:
            raise InvalidRequest("related: this step needs exactly one anchor")
        # A write is rejected if it arrives long after the time in its write id. All steps share the
        # commit's id, so judge a step by the time at which the commit began.
        began_ms = self._wall_ms() - request.age_ms
        return msgspec.structs.replace(write, step=request, first_attempt_ms=began_ms)

    def put_request(
        self, view: ClusterView, bucket: BucketProperties, number: int, partition: int, put: Put
    ) -> PutRequest:
        """Build the `PutRequest` for ``put``, with the defaults of its ``bucket`` applied."""
        replaces_all = put.replaces_all
        if bucket is not NO_PROPERTIES:
            put = apply_put_defaults(bucket, put)
            # Under last-write-wins, a put replaces all values. A strong put (`is_decided`) ignores
            # that resolver, which may be left from a release in which `strong/` had no special
            # meaning.
            if is_last_write_wins(bucket) and not put.is_decided:
                if put.fields and _is_edit_by_field(put):  # Its client may not know the property.
                    raise overruled_by_property(split_routing_key(put.key)[0])
                replaces_all = True
        expires_ms, ttl_ms = put.expires_ms, 0
        # An edit leaves a permanent value permanent, so the replica must know the TTL's origin.
        needs_ttl = expires_ms is None and not put.ttl_ms and put.value is not None
        has_default_ttl = bucket.ttl_ms > 0 and needs_ttl and is_edit(put)
        # Without an absolute expiry time, derive it from the ttl. 0 means that it never expires.
        if expires_ms is None:
            ttl_ms = bucket.ttl_ms if has_default_ttl else put.ttl_ms
            expires_ms = self._latest_ms() + ttl_ms if ttl_ms else 0
        elif not expires_ms and put.data_type in DATA_TYPES:
            expires_ms = ENDS_EXPIRY
        is_retry = put.attempt > 0
        first_attempt_ms = self._wall_ms() - put.age_ms if is_retry else 0
        is_overwrite = put.replaces_all and _is_plain_and_unread(put)
        write = Write(
            put.context,
            put.value,
            put.write_id,
            is_retry,
            expires_ms,
            first_attempt_ms,
            replaces_all,
            put.fields,
            put.data_type,
            put.if_unchanged,
            (),  # No further siblings.
            is_retry and _is_in_lane(put, view),
            put.bounds,
            put.expiry_seen,
            put.repeats_delete,
            is_overwrite,
            (is_overwrite or put.data_type != "") and view.has_one_replica(partition),
            has_default_ttl=has_default_ttl,
            replaces_states=put.replaces_all,
            inherited_expiry=put.inherited_expiry,
        )
        return PutRequest(number, partition, put.key, write, put.quorum, ttl_ms)

    def current_write(self, put: PutRequest) -> Write:
        """Return the write of a put that has waited, with its TTL counted from now."""
        if not put.ttl_ms:
            return put.write
        return msgspec.structs.replace(put.write, expires_ms=self._latest_ms() + put.ttl_ms)


def is_read_hold(request: GetOrPut) -> bool:
    """Return whether this is the hold of a key that a commit only reads, which may have to wait."""
    return type(request) is CommitStep and request.kind == "hold" and not request.writes


def is_first_primary_up(view: ClusterView, partition: int) -> bool:
    """Return whether this node is the partition's first primary that is up."""
    return view.me == arbiter_of(view, partition)


def may_coordinate(view: ClusterView, partition: int, put: Put) -> bool:
    """Return whether this node may coordinate ``put`` itself, which any primary usually may.

    Puts with ``needs_arbiter`` must all go to the first primary that is up, so that one replica
    determines their order.
    """
    if put.needs_arbiter:
        return is_first_primary_up(view, partition)
    return view.me in view.route(partition).primaries


def _has_to_wait(view: ClusterView, partition: int, put: Put) -> bool:
    """Return whether ``put`` needs a task, for a read of its own or to be forwarded."""
    if put.attempt or put.if_absent:
        return True
    if view.is_single_node:  # The only node has all values of the key in its own replica.
        return False
    if put.data_type and (
        put.data_type in (END, EXPIRE) or has_missed_arbiter(view, partition, put)
    ):
        return True
    return not may_coordinate(view, partition, put)


def _is_plain_and_unread(put: Put) -> bool:
    """Return whether ``put`` has only a value, and does not depend on an earlier read."""
    depends_on_read = put.context or put.if_unchanged or put.expiry_seen is not None
    return not (depends_on_read or put.fields or put.data_type)


def _is_edit_by_field(put: Put) -> bool:
    """Return whether ``put`` changes single fields, and relies on concurrent values being kept."""
    is_restore = put.expiry_seen is not None or bool(original_timestamp_of(put.write_id))
    return is_undated(put.fields.get(TIMES_FIELD, b"")) and not (put.if_unchanged or is_restore)


def _is_in_lane(put: Put, view: ClusterView) -> bool:
    """Return whether records still remember the lane of a retried put.

    A *lane* is a numbered sequence of one client's writes. The id of such a write starts with
    `MARKER`, and a record remembers the lane's last write for `LANE_KEPT_MS`.
    """
    is_recent = put.age_ms < LANE_KEPT_MS
    if not (is_recent and put.write_id.startswith(MARKER)):
        return False
    return not view.members_known_to_lack(LEVEL_WITH_LANES)
