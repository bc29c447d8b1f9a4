"""Handles client requests that read or change bucket properties. Any node can change them.

The *map* holds one versioned *entry* for each bucket. An entry of version 0 has never been stored.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from typing import Literal

import trio

from dynamo_py.cluster.changes.replica_count import check_releases, highest_quorum
from dynamo_py.cluster.maps.buckets import BucketMap
from dynamo_py.cluster.maps.index_history import public_entry
from dynamo_py.cluster.membership import Membership
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import BY_FIELD
from dynamo_py.requests.coordinator.replicas.peers import PeerAsking
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.server.admin.all_members import ask_members
from dynamo_py.server.admin.change_order import InTurn
from dynamo_py.server.dispatch import ClientHandlers
from dynamo_py.wire.client.buckets import NO_PROPERTIES, BucketEntry, Buckets, GetBuckets, SetBucket
from dynamo_py.wire.client.values import EVERYWHERE
from dynamo_py.wire.levels import (
    LEVEL_WITH_CONDITIONS,
    LEVEL_WITH_FIELD_MERGE,
    LEVEL_WITH_FIELDS,
    LEVEL_WITH_INDEX,
    LEVEL_WITH_PROPERTY_VERSIONS,
    LEVEL_WITH_QUOTED_STEPS,
)
from dynamo_py.wire.rights import ADMIN_OF_ALL, Scopes
from dynamo_py.wire.terms import has_quoted_step, is_top_level

_UNCONFIRMED = (
    "some members have not confirmed these properties, and a change that they have accepted may"
    " override them: check the properties when all members are reachable"
)

log = get_logger("dynamo_py.server.admin.bucket_requests")


class BucketRequests:
    """Handles `GetBuckets` and `SetBucket` on one node."""

    def __init__(
        self, membership: Membership, peers: PeerAsking, wall_ms: Callable[[], int]
    ) -> None:
        self._peers = peers
        self._wall_ms = wall_ms
        self._membership = membership
        self._state = membership.state
        self._lock = trio.Lock()
        self.handlers: ClientHandlers = {GetBuckets: self.get, SetBucket: self.set}

    async def get(self, asked: GetBuckets) -> Buckets:
        """Return the entry of every bucket that has ever had properties."""
        return Buckets(self._state.buckets.public_entries)

    async def set(
        self,
        change: SetBucket,
        within: Scopes = ADMIN_OF_ALL,
        timeout_s: float = math.inf,
        turn: InTurn | None = None,
    ) -> Buckets:
        """Change a bucket's properties. This node stores the change, and replies once the live
        members of its region use it. A change of indexes also waits for the other regions.

        ``within`` contains the scopes on which the requesting user is an admin, and ``timeout_s``
        is how long the client waits. ``turn`` orders the change among those of other nodes. Raises
        `InvalidRequest` or `WrongState` if it is not allowed, and `StorageError` if storing fails.
        """
        # Each wait below gets only a fraction of the timeout. The client must get its reply even if
        # a member is silent, because the change is stored.
        deadline_s = trio.current_time() + timeout_s
        membership = self._membership
        if not membership.is_converged or (change.index_change and membership.is_gossip_direct):
            # On an outdated map, the change could seem to be unnecessary. Direct gossip, which
            # reaches only a few partners, cannot rule that out, because it shows no digests just
            # after a start or a network split.
            await membership.catch_up(timeout_s / 4)
        self._check_releases(change)
        await membership.purge_deleted()  # Purging old entries may free space for this one.
        # Ask whether the other members have the same map. The answer applies only to this map.
        compared = self._state.buckets
        agreement = await membership.agreement(timeout_s / 8)
        # Serialize changes, because only one of two changes with the same version would survive.
        async with turn or nullcontext(), self._lock:
            known = self._state.buckets
            view = membership.view
            now_ms = self._wall_ms()
            is_compared = known is compared  # Otherwise `agreement` is about an older map.
            entry = known.changed(
                change,
                replicas=view.standalone_replicas or highest_quorum(view),
                within=within,
                now_ms=now_ms,
                # The time serves as the version, so that after a split the later change wins, and
                # not the side that has made more changes.
                version_min=now_ms if view.remote or len(view.up) < len(view.nodes) else 0,
                is_settled=agreement.is_known_to_all and is_compared,
                by_property=len(view.nodes) > 1
                and not view.members_last_seen_below(LEVEL_WITH_PROPERTY_VERSIONS),
                renews=_is_cut_off(view) and not change.keeps_indexes,
            )
            if entry != known.get(change.bucket) and entry.version:
                await self._state.decide(buckets=[entry])
                log.info("properties of a bucket set", bucket=entry.bucket, version=entry.version)
            elif change.index_change and agreement.is_converged and is_compared:
                # Nothing has changed, and the members that are up already have the entry.
                return Buckets([public_entry(entry)])
        warnings = _codec_warnings(change.bucket, known, self._state.buckets)
        # Spread even an unchanged entry, because this may be a retry.
        if not await self._spread(change, entry, (deadline_s - trio.current_time()) / 2):
            warnings.append(_UNCONFIRMED)
        for warning in warnings:  # Only the Python client logs the reply's warnings.
            log.warning(warning, bucket=change.bucket)
        return Buckets([public_entry(entry)], warnings)

    def _check_releases(self, change: SetBucket) -> None:
        """Raise an error if a member's release does not support the change."""
        view = self._membership.view
        one_index = change.index_change
        if change.w == EVERYWHERE:
            check_releases(view, 'buckets with w="everywhere"')
        # Collect the indexes that the change adds. It can replace the whole list (`indexed`), or
        # add or remove one index (`index_change`).
        added = set(change.indexed.split(",") if change.indexed else ())
        if_unknown: Literal["allow_if_down", "reject"] = "reject"
        if one_index and one_index.exists:  # The index is being added, not removed.
            added.add(one_index.name)
            # A member that has been down since this node started must not stop an application.
            if_unknown = "allow_if_down"
        added.difference_update(self._state.buckets.properties_of(change.bucket).indexes)
        # Release 0.3 would answer queries on such an index with an empty result.
        is_nested = not all(map(is_top_level, added))
        # Each row has a feature that the change may use, the protocol level that all members need
        # for it, and its name in the error.
        for is_asked, level, what in (
            (change.http, LEVEL_WITH_FIELDS, "these properties"),
            (change.resolver == BY_FIELD, LEVEL_WITH_FIELD_MERGE, "these properties"),
            (change.indexed or added, LEVEL_WITH_INDEX, "these properties"),
            (any(map(has_quoted_step, added)), LEVEL_WITH_QUOTED_STEPS, "quoted names in indexes"),
            (is_nested, LEVEL_WITH_CONDITIONS, "nested and compound indexes"),
        ):
            if is_asked:
                view.require_support(level, what, if_unknown=if_unknown)

    async def _spread(self, change: SetBucket, entry: BucketEntry, wait_s: float) -> bool:
        """Send ``entry`` to other members. Return False if any member is down or silent.

        The client's next request may go to any member of this region. A member that does not reply
        in time fetches the entry later, so that it cannot prevent a change.
        """
        view = self._membership.view
        has_indexes = change.index_change or change.indexed is not None
        members = set(view.up if has_indexes else view.local_up)
        # One member of each region shows whether the link to that region works.
        members.update({view.nodes[node].region: node for node in sorted(view.up)}.values())
        members.discard(view.me)
        # An entry that was never stored is not sent, so the message is then empty.
        state = self._state
        news = state.bucket_message(entry) if entry.version else state.member_message([])
        with trio.move_on_after(max(0.0, wait_s)):
            members.difference_update(await ask_members(self._peers, view, members, news))
        return not members and len(view.up) == len(view.nodes)


def _codec_warnings(bucket: str, before: BucketMap, after: BucketMap) -> list[str]:
    """Return a warning if a codec was replaced. For example, the JSON 7 is -24 as CBOR."""
    old = before.properties_of(bucket).codec
    new = after.properties_of(bucket)
    if old in ("", new.codec) or new == NO_PROPERTIES:  # A drop of the bucket unsets everything.
        return []
    return [
        f"the codec was {old}: stored values are not converted, and running clients use {old} for"
        " their next requests, so readers may get errors or wrong values: restart the clients, and"
        " rewrite the values"
    ]


def _is_cut_off(view: ClusterView) -> bool:
    """Return whether this node misses a whole region, or the majority of its own region."""
    return not view.units.is_majority(view.up) or not all(map(view.is_reachable, view.remote))
