"""Saves and restores the settings of a cluster: bucket properties, users and rights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from dynamo_py.backup.format import BucketSettings, Manifest, SavedSettings, Scope
from dynamo_py.backup.regions import other_regions
from dynamo_py.backup.restore.bucket_plans import BucketPlan, Planner, change_message, listed, title
from dynamo_py.backup.restore.users import all_left_out, has_security, restore_users
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.client.scans.whole_buckets import count_buckets
from dynamo_py.errors import InvalidRequest, PermissionDenied, ProtocolError, WrongState
from dynamo_py.wire.client.backups import GetAccess
from dynamo_py.wire.client.buckets import (
    INDEX,
    INITIAL_PROPERTIES,
    NO_PROPERTIES,
    BucketEntry,
    BucketProperties,
    GetBuckets,
    SetBucket,
    type_of,
)
from dynamo_py.wire.client.cluster import GetRing

SPREAD_S = 5.0
"""Maximum time to wait until the codec of a restored bucket type has reached another node."""
SPREAD_PAUSE_S = 0.1

_REJECTIONS = (InvalidRequest, WrongState, ProtocolError)


class Selection(NamedTuple):
    """The part of a backup that is restored."""

    buckets: Mapping[str, str]
    """Maps a bucket's name in the backup to its name in the cluster. It includes each bucket that
    has selected keys or was named with ``--bucket``."""
    is_everything: bool
    """Whether this is a full restore of a full backup, with no bucket or prefix filter on
    either."""
    replaces: bool


class SettingsReport(NamedTuple):
    """The result of `apply_settings`, as messages to show to the user."""

    changes: list[str]
    """The changes that were made, or that a dry run would make."""
    failures: list[str]
    """The settings that should have been restored but could not be."""
    notes: list[str]
    """The settings that were skipped deliberately, or because the user lacks permission or the
    cluster has too few replicas."""
    differences: list[str]
    """The bucket properties that still differ from the backup afterwards, and that ``--replace``
    would set."""
    has_changed_resolver: bool = False
    """Whether the resolver of a bucket or bucket type was changed. Always false in a dry run."""


async def saved_settings(requests: Requests, scope: Scope) -> tuple[SavedSettings, bool]:
    """Read the settings to include in a backup of ``scope`` from the cluster.

    These are the properties of the selected buckets and their bucket types. A full backup also
    includes the users and their rights. Returns the settings, and a flag that is true if the users
    were omitted because the caller may not read them.
    """
    known = await _properties(requests)
    named = {*scope.buckets, *map(type_of, scope.buckets)}
    wanted = [
        BucketSettings(name, {key: value for key, value in each._asdict().items() if value})
        for name, each in known.items()
        if each != INITIAL_PROPERTIES.get(name, NO_PROPERTIES) and (not named or name in named)
    ]
    if scope.buckets or scope.prefix:
        return SavedSettings(wanted), False
    try:
        access = await ask_for(requests, GetAccess(), timeout_s=TIMEOUT_S)
    except PermissionDenied:
        return SavedSettings(wanted), True
    return SavedSettings(wanted, access.entries), False


async def apply_settings(
    requests: Requests,
    saved: SavedSettings,
    manifest: Manifest,
    selection: Selection,
    *,
    is_dry_run: bool,
) -> SettingsReport:
    """Restore the properties of the selected buckets. A full restore also restores the users.

    If the cluster rejects a setting, this is reported and the other settings are still applied.
    Raises `DynamoError` if the cluster does not respond. It is then safe to call this function
    again.
    """
    report = SettingsReport([], [], [], [])
    properties = _PropertyRestore(requests, saved, selection, report)
    await properties.run(is_dry_run=is_dry_run)
    if saved.access and selection.is_everything:
        users = await restore_users(requests, saved.access, manifest, is_dry_run=is_dry_run)
        report.changes.extend(users.changes)
        report.failures.extend(users.failures)
        report.notes.extend(users.notes)
    elif saved.access:
        report.notes.append(all_left_out(saved.access, "only a restore of everything adds users"))
    elif selection.is_everything and await has_security(requests):
        report.notes.append(
            "this backup has no users: either its cluster had none apart from the first admin,"
            " who needs no restore, or it was not taken by an admin of everything"
        )
        if manifest.increment:
            report.notes.append("an earlier state of the chain may have them: select it with --at")
    return report._replace(has_changed_resolver=properties.has_changed_resolver)


class _PropertyRestore:
    """Applies the plans of a `Planner`, and adds the results to a report."""

    def __init__(
        self, requests: Requests, saved: SavedSettings, selection: Selection, report: SettingsReport
    ) -> None:
        self._requests = requests
        self._saved = saved
        self._selection = selection
        self._report = report
        self._written: dict[str, BucketEntry] = {}
        """The bucket entries that nodes returned in reply to this restore's changes, by bucket."""
        self.has_changed_resolver = False

    async def run(self, *, is_dry_run: bool) -> None:
        """Apply the properties, then read them back and report any that differ from the backup."""
        report, selection = self._report, self._selection
        planner = await self._planner()
        own_types = set() if selection.is_everything else await self._own_types(planner)

        def plans(planner: Planner, replaces: bool) -> list[BucketPlan]:
            if selection.is_everything:
                return planner.everything(replaces=replaces)
            return planner.selected(selection.buckets, own_types, replaces=replaces)

        for plan in plans(planner, selection.replaces):
            report.failures.extend(each for each in plan.failures if each not in report.failures)
            report.notes.extend(each for each in plan.notes if each not in report.notes)
            names = plan.changed if is_dry_run else await self._apply(plan)
            if names:
                report.changes.append(
                    f"{title(plan.bucket)}: set {listed(plan.after, names)}"
                    f" (before: {listed(plan.before, names)})"
                )
        # Plan again as if with --replace. Any change in that plan is a remaining difference.
        report.differences.extend(
            f"{title(plan.bucket)} has {listed(plan.before, plan.changed)}, but the backup has"
            f" {listed(plan.after, plan.changed)}"
            for plan in plans(await self._planner(), replaces=True)
            if plan.changed
        )

    async def _planner(self) -> Planner:
        """Return a `Planner` for the cluster's current properties and its number of replicas."""
        ring = await ask_for(self._requests, GetRing(), timeout_s=TIMEOUT_S)
        entries = {each.bucket: each for each in ring.buckets}
        # The node that answers may not have received the latest changes yet.
        for name, written in self._written.items():
            if name not in entries or entries[name].version < written.version:
                entries[name] = written
        current = {name: each.properties for name, each in entries.items()}
        # A region keeps at most one replica per node. Properties belong to the whole cluster, so a
        # quorum must fit the smallest region.
        replicas = min(ring.replicas, len(set(ring.owners)))
        smallest = "this cluster"
        if ring.has_other_regions:
            others = await other_regions(self._requests) or []
            counts = {ring.region: replicas} | {each.name: each.replicas for each in others}
            region = min(counts, key=counts.__getitem__)
            replicas, smallest = counts[region], f"region {region}"
        return Planner(self._saved, current, replicas=replicas, smallest=smallest)

    async def _own_types(self, planner: Planner) -> set[str]:
        """Return the bucket types that a partial restore can safely restore too, because they have
        no properties in the cluster and only the restored buckets use them."""
        missing = planner.missing_types(self._selection.buckets)
        if not missing:
            return missing
        sizes = await count_buckets(
            self._requests, timeout_s=TIMEOUT_S, names_only=True, on_progress=None
        )
        # An uncounted partition may hold another bucket of these types.
        if sizes.uncounted_partitions:
            return set()
        known = await _properties(self._requests)
        used = {*sizes.by_bucket, *(name for name in known if known[name] != NO_PROPERTIES)}
        other_buckets = used - set(self._selection.buckets.values())
        return missing - {type_of(name) for name in other_buckets}

    async def _apply(self, plan: BucketPlan) -> list[str]:
        """Apply the plan for one bucket, and return the names of the properties that were
        changed."""
        if not plan.changed:
            return []
        try:
            # Try to set all properties in one request. Otherwise, an interrupted restore could
            # leave only some of them, and a rerun without --replace would skip the bucket.
            await self._set(change_message(plan.bucket, plan.after, plan.changed), plan)
        except PermissionDenied:
            self._report.notes.append(
                f"{title(plan.bucket)}: the properties {listed(plan.after, plan.changed)} are not"
                " restored: that needs an admin of the bucket"
            )
            return []
        except _REJECTIONS:
            return await self._apply_singly(plan)
        return plan.changed

    async def _apply_singly(self, plan: BucketPlan) -> list[str]:
        """Set each property with its own request, and return the names of the accepted ones."""
        applied: list[str] = []
        properties = plan.before
        for name in plan.changed:
            after = {key: value for key, value in properties.items() if key != name}
            if name in plan.after:
                after[name] = plan.after[name]
            try:
                await self._set(change_message(plan.bucket, after, [name]), plan)
            except (*_REJECTIONS, PermissionDenied) as error:
                self._report.failures.append(
                    f"{title(plan.bucket)}: {listed(after, [name])} is not restored:"
                    f" {error.message}"
                )
            else:
                applied.append(name)
                properties = after
        return applied

    async def _set(self, change: SetBucket, plan: BucketPlan) -> None:
        """Send one change of properties, and record the bucket's new entry."""
        requests = self._requests
        # Each request may go to a different node, and a node rejects an index until it has learned
        # the codec of the bucket's type. Releases before 0.5 confirm a change before it has spread.
        needs_type = INDEX in plan.after and type_of(plan.bucket) in self._written
        deadline_s = requests.monotonic() + SPREAD_S
        while True:
            try:
                (entry,) = (await ask_for(requests, change, timeout_s=TIMEOUT_S)).entries
            except InvalidRequest:
                if not needs_type or requests.monotonic() > deadline_s:
                    raise
                await requests.pause(SPREAD_PAUSE_S)
            else:
                self._written[entry.bucket] = entry
                self.has_changed_resolver |= change.resolver is not None
                requests.bucket_set(entry)
                return


async def _properties(requests: Requests) -> dict[str, BucketProperties]:
    known = await ask_for(requests, GetBuckets(), timeout_s=TIMEOUT_S)
    return {each.bucket: each.properties for each in known.entries}
