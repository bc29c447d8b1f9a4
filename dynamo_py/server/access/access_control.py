"""Access control for a node: authenticates clients, authorizes their requests, and audits them.

A node without security does not use this module. While security is optional, a client without a
credential may do everything except change users, rights and security settings. That prevents anyone
from making themselves an admin while a running cluster is being secured.

A node that cannot reach half of the members may miss the revocation of a right. It trusts its last
known users and rights for ``trust_s``, and then rejects everyone except the holder of its local
``admin.token``. Half of the node's own region is also enough, so that an isolated region can serve.

A *scope* is a prefix of routing keys, such as one bucket. The empty scope covers everything.
`OWNER` is the user name of a client that has logged in with ``admin.token``, and has all rights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.cluster.maps.access import NOBODY, PASSWORD, AccessMap, first_admin
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig, SecurityConfig
from dynamo_py.errors import (
    DynamoError,
    InvalidRequest,
    NodeUnavailable,
    PermissionDenied,
    StorageError,
)
from dynamo_py.net.links.link import OnReply
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.security.private_files import write_private
from dynamo_py.net.tls.security_files import is_present, read_text
from dynamo_py.runtime.environment import Certificate, Connection, Environment
from dynamo_py.runtime.loop.real_clock import new_token
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.access import authorization
from dynamo_py.server.access.audit import AuditLog
from dynamo_py.server.access.authentication import OWNER, Authentication
from dynamo_py.server.access.authorization import credential_needed, is_own_password, shown
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.wire.client.backups import Access, RestoreAccess, RestoreUsers
from dynamo_py.wire.client.buckets import may_read_any
from dynamo_py.wire.client.changes import AwaitChanges, FollowChanges, ReadChanges
from dynamo_py.wire.client.cuts import RenewCut
from dynamo_py.wire.client.regions import ConfirmEverywhere
from dynamo_py.wire.client.settings import SetConfig
from dynamo_py.wire.client.users import ChangeGrant, ChangeUser
from dynamo_py.wire.client.values import Scan
from dynamo_py.wire.handshake import NODE_TOKEN_PREFIX, Login
from dynamo_py.wire.key_requests import (
    BULK,
    OF_ONE_KEY,
)
from dynamo_py.wire.levels import decode_terms
from dynamo_py.wire.messages import Hello, Message
from dynamo_py.wire.peer.membership import Join
from dynamo_py.wire.reasons.advice import advised
from dynamo_py.wire.rights import ADMIN_OF_ALL, ALL_RIGHTS, EVERYTHING, Rights, Scopes

FIRST_ADMIN = "first-admin"
"""The file in the certificate directory that contains the name of the first admin."""
REMOTE: ContextVar[str] = ContextVar("remote", default="")
"""The client address of the HTTP request being handled, for the audit log and statistics."""

_NOT_AUDITED: tuple[type, ...] = (
    *OF_ONE_KEY,
    *BULK,
    ConfirmEverywhere,
    ReadChanges,
    AwaitChanges,
    RenewCut,
)
"""Requests that are not recorded in the audit log, and whose replies are never filtered."""
_CHANGES_USERS = (ChangeUser, ChangeGrant, RestoreAccess, RestoreUsers)

log = get_logger("dynamo_py.server.access.access_control")


class KnownUsers:
    """The users and rights that this node currently knows."""

    def __init__(self, first: str) -> None:
        """``first`` is the name of the admin of a cluster that has no users yet, or "" for none.

        Every node derives the same entries for that admin. They are stored with the first change to
        the users.
        """
        self._first = AccessMap(first_admin(first) if first else ())
        self.now = self._first

    def on_view(self, view: ClusterView) -> bool:
        """Update the users from a new cluster view, and return whether the access map changed."""
        before = self.now
        self.now = view.access if view.access.entries else self._first
        return self.now is not before


class AccessControl:
    """Decides which clients may connect to this node, and which requests they may send."""

    def __init__(
        self,
        users: KnownUsers,
        authentication: Authentication,
        audit: AuditLog,
        *,
        node: str,
        monotonic: Callable[[], float],
        is_required: Callable[[], bool],
        trust_s: Callable[[], float],
    ) -> None:
        """``is_required`` returns whether clients without a credential must be rejected."""
        self.users = users
        self.authentication = authentication
        self.audit = audit
        self._node = node
        self._monotonic = monotonic
        self._is_required = is_required
        self._trust_s = trust_s
        self._isolated_since_s: float | None = monotonic()
        """The time since which this node has reached fewer than half of the members, or None."""
        self._allowed: dict[tuple[str | None, type[Message]], Scopes] = {}
        """Caches the scopes in which a user may send each request type. Each new view clears it."""

    def on_view(self, view: ClusterView) -> bool:
        """Apply a new cluster view, and return whether the users or rights have changed.

        If they have, the caller should check its open connections with `is_valid`.
        """
        # The node is isolated unless half of the cluster, or half of its own region, is up.
        if view.units.is_at_least_half(view.up) or (view.remote and _is_half_of_cluster_up(view)):
            self._isolated_since_s = None
        elif self._isolated_since_s is None:
            self._isolated_since_s = self._monotonic()
        self._allowed.clear()
        return self.users.on_view(view)

    # --- connections --------------------------------------------------------------------------

    async def log_in(self, connection: Connection, hello: Hello) -> Login | None:
        """Authenticate a new connection, and return its login, or None for an anonymous client.

        Raises a `DynamoError` if the connection is rejected.
        """
        credential = decode_terms(hello.proof).credential
        if credential and not connection.is_encrypted:
            raise PermissionDenied(
                "a credential came over a plain connection, where others can read it: change it,"
                " and connect with tls"
            )
        if credential:
            return await self.authentication.log_in(credential, connection.remote)
        if connection.certificate is not None:
            return self.authentication.of_certificate(connection.certificate, connection.remote)
        if self._is_required():
            raise credential_needed()
        return None

    def is_valid(self, login: Login | None) -> bool:
        """Return whether a connection with this login may stay open."""
        if login is None:
            return not self._is_required()
        return self.authentication.is_valid(login)

    def record_join(self, link: Link, join: Join) -> None:
        """Record in the audit log that a node has joined the cluster through this node."""
        certificate = link.connection.certificate
        user = None if certificate is None else certificate.name
        self.audit.joined(join.name, user, link.connection.remote)

    # --- requests -----------------------------------------------------------------------------

    def needing_check(self, user: str | None, messages: Sequence[Any]) -> Sequence[int]:
        """Return the indices of the requests that must be passed to `admit`.

        All ``messages`` must have the same type. An earlier check has already shown that the user
        may send the remaining requests, and that they need no auditing.
        """
        scopes = self._allowed.get((user, type(messages[0])), ())
        # Only a request about a single key can be decided from the cached scopes.
        if not isinstance(messages[0], OF_ONE_KEY):
            return range(len(messages))
        return [at for at, message in enumerate(messages) if not message.key.startswith(scopes)]

    def admit(
        self,
        user: str | None,
        remote: str,
        message: Message,
        on_reply: OnReply,
        login: Login | None = None,
    ) -> OnReply:
        """Authorize a request, or raise the error that rejects it.

        Returns the reply callback to use instead of ``on_reply``, which audits and filters the
        reply if necessary. ``user`` is None for a client without a credential. ``login`` is the
        connection's login, if it has one.
        """
        if not self.needing_check(user, (message,)):
            return on_reply
        try:
            allowed = self.check(user, message, login)
        except DynamoError as error:
            self._record(user, remote, message, type(error).__name__)
            raise
        if self._isolated_since_s is None:
            # An isolated node caches nothing, so that `check` notices when `trust_s` runs out.
            self._allowed[user, type(message)] = allowed
        # This long poll may wait for a long time, so its right is checked again at the reply.
        if type(message) is FollowChanges:
            return partial(self._answer_if_allowed, user, remote, message, on_reply)
        # A scan is audited only if it is a bulk delete.
        if isinstance(message, _NOT_AUDITED) or (isinstance(message, Scan) and not message.deletes):
            return on_reply
        return partial(self._answer, user, remote, message, on_reply)

    def _answer_if_allowed(
        self,
        user: str | None,
        remote: str,
        message: Message,
        on_reply: OnReply,
        reply: Message | DynamoError,
    ) -> None:
        """Authorize a request again, because its right may have been revoked while it waited."""
        try:
            self.check(user, message)
        except DynamoError as error:
            self._record(user, remote, message, type(error).__name__)
            on_reply(error)
        else:
            on_reply(reply)

    def check(self, user: str | None, message: Message, login: Login | None = None) -> Scopes:
        """Raise an error if ``user`` may not send ``message``.

        Returns the scopes in which the user may send other requests of the same type. The caller
        may cache them until the next view.
        """
        if user is None:
            changes_security = isinstance(message, _CHANGES_USERS) or (
                isinstance(message, SetConfig) and message.is_about_security
            )
            if self._is_required() or changes_security:
                raise credential_needed()
            return ()  # Allowed, but with no scopes to cache, so the next request is checked too.
        if user == OWNER:
            return ADMIN_OF_ALL
        if self._isolated_since_s is not None and (reason := self.why_closed):
            log.warning("clients are refused", reason=reason)
            raise NodeUnavailable(reason, outcome="not_applied")
        known = self.users.now
        if not known.is_user(user):  # The user was removed, so the connection is about to close.
            raise PermissionDenied(f"login refused: there is no user {user} any more")
        if isinstance(message, ChangeUser) and is_own_password(user, message):
            self._check_own_password(user, login)
            return ()
        return authorization.check(user, known.rights(user), message)

    def _check_own_password(self, user: str, login: Login | None) -> None:
        """Raise `PermissionDenied` unless the user logged in with their current password.

        This prevents someone who has stolen an access token from setting a password, which would
        still work after the token was revoked. Cluster admins are exempt from this check.
        """
        # The proof is the stored entry of the credential with which the user has logged in.
        proof = None if login is None else login.proof
        used_password = proof is not None and proof.kind == PASSWORD and self.users.now.holds(proof)
        if not used_password and EVERYTHING not in self.users.now.rights(user).admin:
            raise advised(
                PermissionDenied(f"to change the password of {user}, log in by the present one: "),
                python=f"credential={user + ':…'!r} (DYN_CREDENTIAL for dyn-cli). An admin can set"
                " it too",
                shell=f"DYN_CREDENTIAL={quoted(user + ':PASSWORD')}. An admin can set it too",
            )

    def check_bucket(self, user: str | None, bucket: str) -> None:
        """Raise `PermissionDenied` unless the user may read part of a bucket or bucket type."""
        if user is None or user == OWNER:
            return
        if not may_read_any(self.users.now.rights(user), bucket):
            raise PermissionDenied(f"{user} may read nothing in bucket {bucket!r}")

    def rights_of(self, user: str | None) -> Rights:
        """Return the user's rights.

        An anonymous client, which is possible only while security is optional, has all rights.
        """
        return ALL_RIGHTS if user is None or user == OWNER else self.users.now.rights(user)

    def administers(self, user: str | None) -> Scopes:
        """Return the scopes on which the user is an admin."""
        return self.rights_of(user).admin

    @property
    def why_closed(self) -> str:
        """The reason why this node rejects all users, or "" if it accepts them.

        It rejects them when it has been cut off from the cluster for too long to trust their
        rights.
        """
        trust_s = self._trust_s()
        if self._isolated_since_s is None or self._monotonic() - self._isolated_since_s <= trust_s:
            return ""
        return (
            f"node {self._node} has not reached most of the cluster for {trust_s:g} s"
            " (security.trust_s), so it does not know the present rights: ask another node"
        )

    def _record(self, user: str | None, remote: str, message: Message, outcome: str) -> None:
        is_admin = user == OWNER or (
            user is not None and EVERYTHING in self.users.now.rights(user).admin
        )
        self.audit.changed(user, remote, message, outcome, is_admin=is_admin)

    def _answer(
        self,
        user: str | None,
        remote: str,
        message: Message,
        on_reply: OnReply,
        answer: Message | DynamoError,
    ) -> None:
        """Record the outcome in the audit log, and pass on the part of the reply the user may
        see."""
        outcome = type(answer).__name__ if isinstance(answer, DynamoError) else "done"
        self._record(user, remote, message, outcome)
        # A restore also gets a line for each entry that it has added. A dry run adds none.
        is_trial = isinstance(message, RestoreUsers) and message.is_trial
        if isinstance(answer, Access) and not is_trial:
            self.audit.restored(user, remote, answer.outcomes)
        if user is not None and not isinstance(answer, DynamoError):
            rights = ALL_RIGHTS if user == OWNER else self.users.now.rights(user)
            answer = shown(user, rights, message, answer)
        on_reply(answer)


def access_control_of(
    config: NodeConfig,
    environment: Environment,
    storage: NodeStorage,
    security: Callable[[], SecurityConfig],
    why_refused: Callable[[Certificate], str],
) -> AccessControl | None:
    """Create the access control for a node, or return None if the node has no certificates.

    The node's data directory receives the audit log and ``admin.token``, the local admin credential
    for this process. ``security`` returns the current security settings.

    Raises `InvalidRequest` if the first admin's name cannot be read, and `StorageError` if the
    token cannot be written.
    """
    if not config.security.directory:
        return None
    clock = environment.clock
    users = KnownUsers(read_first_admin(config))
    own_token = ""
    directory = storage.own_directory
    if directory is not None:
        own_token = NODE_TOKEN_PREFIX + new_token()
        with writing_own_token(directory) as path:
            write_private(path, f"{own_token}\n".encode())
    audit = AuditLog(directory, config.name, clock, environment.offload)
    return AccessControl(
        users,
        Authentication(
            lambda: users.now,
            environment.offload,
            Random(environment.random.getrandbits(128)),
            monotonic=clock.monotonic,
            failures_max=lambda: security().failed_logins_max,
            own_token=own_token,
            on_failure=audit.login_failed,
            on_login=audit.logged_in,
            why_refused=why_refused,
        ),
        audit,
        node=config.name,
        monotonic=clock.monotonic,
        is_required=lambda: security().mode_in_force == "required",
        trust_s=lambda: security().trust_s,
    )


@contextmanager
def writing_own_token(directory: Path) -> Iterator[Path]:
    """Yield the path of ``admin.token``, and turn an `OSError` into a `StorageError`."""
    try:
        yield directory / OWNER
    except OSError as error:
        raise StorageError(f"{directory / OWNER} cannot be written ({error.strerror})") from error


def read_first_admin(config: NodeConfig) -> str:
    """Return the admin's name from ``dyn-cli security init``, or "" if it was not used."""
    # Imported here because it is slow to load, and nodes without certificates do not need it.
    from dynamo_py.net.security.node_keys import files_in

    file = files_in(Path(config.security.directory or "")) / FIRST_ADMIN
    if not is_present(file):
        return ""
    name = read_text(file)
    try:
        # Adding the name to an empty map of users only serves to validate it.
        NOBODY.added(name)
    except InvalidRequest as error:
        raise InvalidRequest(f"{file} does not hold a user's name: {error.message}") from error
    return name


def _is_half_of_cluster_up(view: ClusterView) -> bool:
    machines = {node: seen.machine_id for node, seen in view.nodes.items()}
    return FailureUnits(machines, view.ring.replicas).is_at_least_half(view.up)
