"""Tells a selection that was empty at the time of a backup from a misspelled one.

If the backup has no keys of the selected bucket or prefix, a restore with ``--replace`` deletes all
such keys from the cluster. That is right for a queue that was empty, but wrong if the user has
named the wrong backup. So the bucket or prefix must occur in at least one state.

A *state* is a full backup or one of its increments.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dynamo_py.backup.chains.chain import ChainLink
from dynamo_py.backup.format import BackupError, Scope
from dynamo_py.backup.reading import DamagedBackupFile, rows_of, settings_of
from dynamo_py.wire.locks import LOCKS

NAMED_BUCKETS_MAX = 20
"""Maximum number of buckets in an error message."""


def check_buckets(wanted: Scope, chosen: ChainLink, states: Sequence[ChainLink]) -> None:
    """Raise `BackupError` unless the ``chosen`` state covers each wanted bucket, and knows it.

    A bucket is known if the backup names it or has its properties, or if any of the ``states`` of
    the cluster has keys of it.
    """
    with_keys = {bucket for link in states for bucket in link.manifest.keys}
    if named := chosen.manifest.scope.buckets:
        known = set(named)
    else:
        known = set(with_keys)
        if not known.issuperset(wanted.buckets):
            # An unreadable settings file only means that it cannot vouch for a bucket.
            with suppress(DamagedBackupFile, OSError):
                settings = settings_of(chosen.place, chosen.manifest)
                known |= {each.bucket for each in settings.buckets}
        known.discard(LOCKS)  # Only a backup that names this bucket has its keys.
    if missing := [bucket for bucket in wanted.buckets if bucket not in known]:
        names = ", ".join(sorted(known & with_keys)[:NAMED_BUCKETS_MAX]) or "nothing"
        raise BackupError(f"this backup has no keys of bucket {missing[0]}: it has {names}")


def is_known_prefix(scope: Scope, chosen: ChainLink, states: Sequence[ChainLink]) -> bool:
    """Return whether the backup names the prefix of ``scope``, or any state has a key in it."""
    if scope.prefix == chosen.manifest.scope.prefix:
        return True
    for link in states:
        for file in link.manifest.records:
            if not scope.buckets or not file.keys.keys().isdisjoint(scope.buckets):
                with suppress(DamagedBackupFile, OSError):
                    if any(scope.has(row.routing_key) for row in rows_of(link.place, file)):
                        return True
    return False
