"""Saves and restores what a cluster has beside its keys."""

from __future__ import annotations

from collections.abc import Mapping

from dynamo_py.backup.format import BucketSettings, Manifest, SavedSettings, Scope
from dynamo_py.backup.places import BackupPlace
from dynamo_py.backup.reading import settings_of
from dynamo_py.client.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.errors import InvalidRequest, PermissionDenied
from dynamo_py.wire.client.backups import GetAccess, RestoreAccess
from dynamo_py.wire.client.buckets import (
    NO_PROPERTIES,
    BucketProperties,
    GetBuckets,
    SetBucket,
    type_of,
)


async def saved_settings(requests: Requests, scope: Scope) -> tuple[SavedSettings, bool]:
    """Properties of the buckets in ``scope``, and of their types; with all also users and rights.

    Also whether the user may not read those.
    """
    known = await _properties(requests)
    named = {*scope.buckets, *map(type_of, scope.buckets)}
    wanted = [
        BucketSettings(name, {key: value for key, value in each._asdict().items() if value})
        for name, each in known.items()
        if each != NO_PROPERTIES and (not named or name in named)
    ]
    if scope.buckets:
        return SavedSettings(wanted), False
    try:
        access = await ask_for(requests, GetAccess(), timeout_s=TIMEOUT_S)
    except PermissionDenied:
        return SavedSettings(wanted), True
    return SavedSettings(wanted, access.entries), False


async def restore_settings(
    requests: Requests,
    place: BackupPlace,
    manifest: Manifest,
    names: Mapping[str, str] | None = None,
    *,
    replaces: bool,
) -> list[str]:
    """Set properties of buckets that have none now, or of all with ``replaces``; add users.

    ``names`` has the buckets that are wanted, and what they are called now; then nothing else is
    restored but their types, and these only where they have no properties: other buckets may have
    the same type. Returns what is left as it was, and why.
    """
    if names is None and manifest.scope.buckets:
        names = {bucket: bucket for bucket in manifest.scope.buckets}
    types = {type_of(name) for name in (names or {}).values()}
    saved = settings_of(place, manifest)
    known = await _properties(requests)
    left = []
    try:
        for each in saved.buckets:
            name = each.bucket if names is None or each.bucket in types else names.get(each.bucket)
            if name is None:
                continue
            now = known.get(name, NO_PROPERTIES)
            wanted = BucketProperties(**each.properties)  # type: ignore[arg-type]
            if now != wanted and (now == NO_PROPERTIES or (replaces and name not in types)):
                try:
                    await _set(requests, name, wanted)
                except InvalidRequest as error:  # There are fewer replicas than there were.
                    without_quorums = wanted._replace(r=0, w=0, dw=0, pr=0, pw=0)
                    await _set(requests, name, without_quorums)
                    left.append(f"the quorums of bucket {name} are left out: {error}")
        if names is None and saved.access:
            await ask_for(requests, RestoreAccess(saved.access), timeout_s=TIMEOUT_S)
    except PermissionDenied:
        left.append("properties of buckets, or users, are left as they are: that needs an admin")
    return left


async def _set(requests: Requests, bucket: str, properties: BucketProperties) -> None:
    change = SetBucket(bucket, **properties._asdict())
    await ask_for(requests, change, timeout_s=TIMEOUT_S)


async def _properties(requests: Requests) -> dict[str, BucketProperties]:
    known = await ask_for(requests, GetBuckets(), timeout_s=TIMEOUT_S)
    return {each.bucket: each.properties for each in known.entries}
