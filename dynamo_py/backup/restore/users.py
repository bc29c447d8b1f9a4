"""Asks a node to restore the users in a backup, and turns its reply into messages.

The node decides which entries to add (see `dynamo_py.server.admin.restored_users`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from dynamo_py.backup.chains.chain import ChainLink
from dynamo_py.backup.format import Manifest
from dynamo_py.backup.reading import DamagedBackupFile, settings_of
from dynamo_py.backup.restore.bucket_plans import shown
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.cluster.maps.access import PASSWORD, TOKEN, USER
from dynamo_py.config import NAME_CHARACTERS_MAX
from dynamo_py.errors import NodeUnavailable, PermissionDenied, ProtocolError, WrongState
from dynamo_py.wire.client.backups import AccessOutcome, GetAccess, RestoreUsers
from dynamo_py.wire.client.users import TOKEN_ID_CHARACTERS, GetUsers
from dynamo_py.wire.keys import SEPARATOR
from dynamo_py.wire.peer.membership import AccessEntry
from dynamo_py.wire.rights import ROLE

NAMES_MAX = 20
"""Maximum number of user names in one message."""


class UsersReport(NamedTuple):
    """The messages that result from restoring users. See
    `dynamo_py.backup.restore.settings.SettingsReport` for the fields."""

    changes: list[str]
    failures: list[str]
    notes: list[str]


async def has_security(requests: Requests) -> bool:
    """Return whether the cluster runs with security enabled, and therefore has users."""
    try:
        await ask_for(requests, GetUsers(), timeout_s=TIMEOUT_S)
    except WrongState, ProtocolError:
        return False
    except PermissionDenied:
        pass  # Only a cluster with security denies access.
    return True


async def restore_users(
    requests: Requests, saved: list[AccessEntry], manifest: Manifest, *, is_dry_run: bool
) -> UsersReport:
    """Add the users, credentials and rights in ``saved`` to the cluster, except any that the
    cluster has removed or revoked."""
    if not await has_security(requests):
        reason = "this cluster runs without security; turn it on, then restore again with --merge"
        return UsersReport([], [], [all_left_out(saved, reason)])
    source = manifest.cluster_id[:NAME_CHARACTERS_MAX] or None
    message = RestoreUsers(saved, source, _ms(manifest.began), _ms(manifest.ended), is_dry_run)
    try:
        try:
            outcomes = (await ask_for(requests, message, timeout_s=TIMEOUT_S)).outcomes
        except ProtocolError:
            # The node runs release 0.3, which does not know `RestoreUsers`.
            outcomes = await _missing_in_older_cluster(requests, saved, manifest)
    except PermissionDenied:
        return UsersReport([], [], [all_left_out(saved, "that needs an admin of everything")])
    except (WrongState, NodeUnavailable) as error:
        return UsersReport([], [all_left_out(saved, error.message)], [])
    report = UsersReport([], [], [])
    for each in outcomes:
        if each.reason:
            lines = report.failures if each.is_failure else report.notes
            lines.append(f"{_subject(each)} is not restored: {each.reason}")
        else:
            report.changes.append(f"{_subject(each)}: added")
    return report


def without_revoked(
    saved: list[AccessEntry], later: Sequence[ChainLink], warn: Callable[[str], object]
) -> list[AccessEntry]:
    """Return the entries of a past state that every ``later`` state with users still has.

    ``later`` are the states of the same cluster that may be newer, in any order. The newest alone
    is not enough, because it may have read the users early, or from a node that was out of date.
    The states cannot be merged by version either, because backups omit revoked entries.

    A new cluster cannot apply this rule, because it does not know the old cluster's revocations.
    """
    for link in later:
        try:
            current = set(map(_identity, settings_of(link.place, link.manifest).access))
        except (DamagedBackupFile, OSError) as error:
            warn(f"the revocations in {link.place} cannot be read: {error}")
            continue
        # A state without any entries may not have saved the users, so it proves no revocation.
        if current:
            reason = f"the backup of {link.manifest.time} lacks it, so it counts as revoked"
            for entry in saved:
                if _identity(entry) not in current:
                    warn(f"{_subject(entry)} is not restored: {reason}")
            saved = [entry for entry in saved if _identity(entry) in current]
    return saved


def _identity(entry: AccessEntry) -> AccessEntry:
    # A right that is granted again is the same right, but a new user may be a different person.
    return entry if entry.kind == USER else entry._replace(version=0)


def all_left_out(saved: Iterable[AccessEntry], reason: str) -> str:
    """Return the message that says that none of the backup's users are restored, and why."""
    names = sorted({shown(entry.user) for entry in saved})
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"the backup's users ({', '.join(names[:NAMES_MAX])}{more}) are not restored: {reason}"


async def _missing_in_older_cluster(
    requests: Requests, saved: list[AccessEntry], manifest: Manifest
) -> list[AccessOutcome]:
    """Return a "not restored" outcome for each saved entry that a cluster running release 0.3
    lacks.

    Nodes of that release are never asked to add the entries, because they would also bring back
    revoked entries.
    """
    given = (await ask_for(requests, GetAccess(), timeout_s=TIMEOUT_S)).entries
    here = {(entry.user, entry.kind, entry.scope) for entry in given}
    # In the backup's own cluster, a missing entry was removed on purpose.
    is_failure = manifest.cluster_id != requests.cluster_id
    reason = (
        "that needs a node of release 0.4; upgrade, then restore again with --merge"
        if is_failure
        else "removed from this cluster since the backup"
    )
    return [
        AccessOutcome(entry.user, entry.kind, entry.scope, reason, is_failure)
        for entry in saved
        if (entry.user, entry.kind, entry.scope) not in here
        # Report a missing user once, and not again for each credential and right.
        and (entry.kind == USER or (entry.user, USER, b"") in here)
    ]


def _ms(text: str) -> int:
    """Convert an ISO 8601 time from the manifest to milliseconds since 1970, or to 0 if invalid."""
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        return 0
    return max(0, round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1000))


def _subject(outcome: AccessOutcome | AccessEntry) -> str:
    """Describe an access entry for a message, such as "password of user alice"."""
    user, kind, scope = f"user {shown(outcome.user)}", outcome.kind, outcome.scope
    if kind == USER:
        return user
    if kind == PASSWORD:
        return f"password of {user}"
    if kind == TOKEN:
        return f"token {scope.hex()[:TOKEN_ID_CHARACTERS]} of {user}"
    # The scope of a right is a bucket and a key prefix. That of a role is the role's name.
    bucket, _, prefix = (each.decode(errors="replace") for each in scope.partition(SEPARATOR))
    if kind == ROLE:
        return f"role {shown(bucket)} of {user}"
    where = f"bucket {shown(bucket)}" if scope else "everything"
    if prefix:
        where += f", prefix {shown(prefix)},"
    return f"right {shown(kind)} on {where} of {user}"
