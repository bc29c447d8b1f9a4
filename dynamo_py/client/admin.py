"""`Store.admin`: inspect the cluster, and manage its members, buckets and users."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from hashlib import sha256

from dynamo_py.client import draining, strong
from dynamo_py.client.problems.degraded import log_degraded
from dynamo_py.client.properties import (
    KEEP,
    BucketProperties,
    Keep,
    QuorumLike,
    TtlLike,
    change_of,
    check_inherits_no_ttl,
    properties_from,
)
from dynamo_py.client.routing.requests import Countdown, M, Requests, ask_for
from dynamo_py.client.routing.steps import as_one_call
from dynamo_py.client.scans.partition_walk import OnProgress
from dynamo_py.client.scans.whole_buckets import BucketSizes, count_buckets, delete_bucket
from dynamo_py.client.timeouts import DEFAULT_S, Omitted, Patience
from dynamo_py.client.users import WHOLE_BUCKET, User, has_wildcard, scope_of, user_from
from dynamo_py.client.values.markers import NEVER
from dynamo_py.config import NAME_CHARACTERS_MAX, REPLICAS_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.loop.real_clock import new_token
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.runtime.setting_values import written
from dynamo_py.wire.client import cluster as wire
from dynamo_py.wire.client.activity import Activity, GetActivity
from dynamo_py.wire.client.buckets import GetBuckets, is_strong
from dynamo_py.wire.client.cluster import (
    GetHints,
    GetSync,
    GetTransfers,
    HintFigures,
    Sync,
    Transfers,
)
from dynamo_py.wire.client.fencing import GetTokenBound, RaiseTokens
from dynamo_py.wire.client.members import (
    JOIN,
    LEAVE,
    REMOVE,
    REPLACE,
    Changed,
    ChangeMachine,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    Drained,
    DrainNode,
    GetLoss,
    GetPlan,
    Loss,
    Plan,
    ReplicasPlan,
    SetReplicas,
)
from dynamo_py.wire.client.regions import AddRegion, GetRegions, Region, RemoveRegion, SetHome
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig
from dynamo_py.wire.client.users import ADD, CHANGE, ChangeGrant, ChangeUser, GetUsers
from dynamo_py.wire.client.users import REMOVE as REMOVE_USER
from dynamo_py.wire.keys import bucket_prefix, routing_key
from dynamo_py.wire.messages import Request
from dynamo_py.wire.rights import ROLE

PLAN_S = Omitted(20.0)
"""Default timeout of calls for which the node must first query all other nodes."""
COMPARE_AGE_S_MAX = 86400
"""A greater ``compare_age`` is lowered to this, which only makes the comparison stricter."""

log = get_logger("dynamo_py.client.admin")


def _region_name(name: object) -> str:
    if isinstance(name, str) and name.isprintable() and 0 < len(name) <= NAME_CHARACTERS_MAX:
        return name
    raise InvalidRequest(
        f"region: a name of 1 to {NAME_CHARACTERS_MAX} characters, not {excerpt(name)}"
    )


def _node_name(name: object) -> str:
    # In some messages, an empty name stands for the node that happens to receive the request.
    if isinstance(name, str) and 0 < len(name) <= NAME_CHARACTERS_MAX:
        return name
    raise InvalidRequest(
        f"node: a name of 1 to {NAME_CHARACTERS_MAX} characters, not {excerpt(name)}"
    )


def _is_text(given: object) -> bool:
    return isinstance(given, str)


def _is_by_name(given: object) -> bool:
    return isinstance(given, Mapping) and all(map(_is_text, given))


def _role_name(name: object) -> bytes:
    if isinstance(name, str):
        return name.encode()
    raise InvalidRequest(f"role: the name of a role, not {excerpt(name)}")


def _machine_name(name: object) -> str:
    if isinstance(name, str) and name and name.isprintable():
        return name
    raise InvalidRequest(f"machine: the name of a machine, not {excerpt(name)}")


def _replica_count(count: object) -> int:
    if type(count) is int and 0 < count <= REPLICAS_MAX:
        return count
    raise InvalidRequest(f"replicas: a number from 1 to {REPLICAS_MAX}, not {excerpt(count)}")


class Admin:
    """Inspects the cluster, and manages its members, buckets and users. Available as
    ``store.admin``.

    You refer to nodes by name. Any node can serve these calls, and each ``timeout`` is in seconds.

    A membership change (`join`, `leave`, `remove` or `replace`) is committed immediately by
    default. With ``staged=True``, it waits for the next `commit`, and you can review it with `plan`
    on any node. A change that may lose data raises `WrongState` with the reason, unless you pass
    ``force=True``.

    The calls that end in ``_machine`` act on all nodes of a machine together, and are safe to
    repeat. A machine's name is its ``machine`` setting, which defaults to the name of its first
    node. Write ``REGION/NAME`` if several regions have a machine of that name.

    A change of users or rights returns once two machines have stored it. If no second machine can
    be reached, the change still takes effect on the nodes that this store reaches. A call that
    takes access away, or replaces a password, then raises `QuorumNotMet`. Other calls only log a
    warning.

    A call that changes something raises `InvalidRequest` for an empty name or token id, instead of
    taking it to mean "all" or "any". An empty ``prefix`` covers the whole bucket, with a warning.
    """

    def __init__(self, requests: Requests) -> None:
        self._requests = requests

    def __repr__(self) -> str:
        return f"<Admin {self._requests.description}>"

    def _seconds(self, timeout: float) -> float:
        return self._requests.default_timeout.unless_given(timeout)

    async def _ask(self, message: Request[M], timeout: float) -> M:
        return await ask_for(self._requests, message, timeout_s=self._seconds(timeout))

    async def status(self, *, timeout: float = DEFAULT_S) -> wire.Status:
        """Return the cluster's status.

        The status lists the members with their stats, whether they agree on the state of the
        cluster, and any work that the cluster is still waiting for.
        """
        return await self._ask(wire.GetStatus(), timeout)

    async def sync(
        self, *, compare: bool = False, hurry: bool = False, timeout: float = DEFAULT_S
    ) -> Sync:
        """Report, for each pair of nodes, whether the replicas that they share hold the same data.

        Pass ``compare=True`` to make the nodes compare their replicas again now.

        ``hurry`` is an earlier name of ``compare``.
        """
        return await self._ask(GetSync(compare or hurry), timeout)

    async def ring(self, *, timeout: float = DEFAULT_S) -> wire.Ring:
        """Return the hash ring that clients use to route requests. It maps each token to a node."""
        return await self._ask(wire.GetRing(), timeout)

    async def hints(self, *, timeout: float = DEFAULT_S) -> HintFigures:
        """Return stats on hinted handoff: the writes that each node holds for other nodes, and the
        progress of their delivery."""
        return await self._ask(GetHints(), timeout)

    async def activity(self, *, timeout: float = DEFAULT_S) -> Activity:
        """Return each node's request stats: rates, latencies, errors, hot keys and large keys.

        Nodes start to measure latencies and hot keys at the first call, and stop half a minute
        after the last call. The result names only keys that your user may read.
        """
        return await self._ask(GetActivity(), timeout)

    async def join(self, node: str, *, staged: bool = False, timeout: float = PLAN_S) -> Changed:
        """Admit a node that was started with the ``stage`` setting and is waiting to join.

        If the node is a member that is currently leaving, this cancels its departure.
        """
        return await self._ask(ChangeMember(JOIN, _node_name(node), is_staged=staged), timeout)

    async def leave(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Decommission a node: it transfers all of its partitions to other nodes, and then
        exits."""
        message = ChangeMember(LEAVE, _node_name(node), "", force, staged)
        return await self._ask(message, timeout)

    async def remove(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Permanently remove a dead node. The other nodes rebuild its data from their own
        replicas."""
        message = ChangeMember(REMOVE, _node_name(node), "", force, staged)
        return await self._ask(message, timeout)

    async def replace(
        self,
        node: str,
        successor: str,
        *,
        staged: bool = False,
        force: bool = False,
        timeout: float = PLAN_S,
    ) -> Changed:
        """Permanently remove a dead node, and give its tokens on the ring to the node
        ``successor``."""
        message = ChangeMember(REPLACE, _node_name(node), _node_name(successor), force, staged)
        return await self._ask(message, timeout)

    async def drain(
        self,
        node: str,
        *,
        force: bool = False,
        on_progress: Callable[[int], object] | None = None,
        timeout: float = PLAN_S,
    ) -> Drained:
        """Take a node out of service until it is restarted, so that stopping it disturbs no client.

        The call returns once the node has delivered its hints (the writes that it holds for other
        nodes). The result's ``left`` lists any hints that their target nodes do not accept.

        While the call waits, it calls ``on_progress`` with the number of hints that are still being
        delivered. ``timeout`` applies to each request, not to the whole call.

        Raises `WrongState` if too few nodes would remain for quorums, unless ``force`` is set.
        """
        message = DrainNode(_node_name(node), force)
        # If a poll fails, its error must say that the drain may have started.
        timeout = self._seconds(timeout)
        with as_one_call(self._requests) as requests:
            return await draining.drain_node(requests, message, on_progress or ignore, timeout)

    async def leave_machine(
        self, machine: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Decommission all nodes of a machine in one change. See `leave`."""
        message = ChangeMachine(LEAVE, _machine_name(machine), "", force, staged)
        return await self._ask(message, timeout)

    async def remove_machine(
        self, machine: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Permanently remove all nodes of a dead machine in one change. See `remove`."""
        message = ChangeMachine(REMOVE, _machine_name(machine), "", force, staged)
        return await self._ask(message, timeout)

    async def replace_machine(
        self,
        machine: str,
        successor: str,
        *,
        staged: bool = False,
        force: bool = False,
        timeout: float = PLAN_S,
    ) -> Changed:
        """Permanently remove a dead machine, and give its tokens to the machine ``successor``.

        Start ``successor`` with the ``stage`` setting. It may have a different number of nodes.
        The call raises `WrongState` until all its ``processes`` are waiting to join.
        """
        old, new = _machine_name(machine), _machine_name(successor)
        return await self._ask(ChangeMachine(REPLACE, old, new, force, staged), timeout)

    async def drain_machine(
        self,
        machine: str,
        *,
        force: bool = False,
        on_progress: Callable[[int], object] | None = None,
        timeout: float = PLAN_S,
    ) -> dict[str, Drained | None]:
        """Drain all nodes of a machine together. See `drain`.

        Returns the result for each node's name, or None for a node that is down.

        Raises `WrongState`, and drains no node, if the other machines could not form quorums,
        unless ``force`` is set. If a node fails during the call, the machine may be partly drained,
        and the error's outcome is ``unknown``.
        """
        timeout = self._seconds(timeout)
        with as_one_call(self._requests) as requests:
            return await draining.drain_machine(
                requests, _machine_name(machine), on_progress or ignore, timeout, is_forced=force
            )

    async def commit(self, *, force: bool = False, timeout: float = PLAN_S) -> Changed:
        """Commit all staged membership changes. Raises `WrongState` if there are none."""
        return await self._ask(CommitChanges(force), timeout)

    async def clear(self, *, timeout: float = PLAN_S) -> Changed:
        """Discard all staged membership changes. Any node that is waiting to join is removed."""
        return await self._ask(ClearChanges(), timeout)

    async def regions(
        self, *, compare_age: float | None = None, timeout: float = PLAN_S
    ) -> list[Region]:
        """Return the regions, oldest first, with their nodes and how far behind each region is.

        To check that the regions have caught up, pass a number of seconds as ``compare_age``. The
        regions then compare their data, and a region's ``waiting_for`` is empty only if that region
        has all writes that were acknowledged at least that long ago.
        """
        asked = GetRegions()
        if compare_age is not None:
            if type(compare_age) not in (int, float) or not compare_age >= 0:
                raise InvalidRequest(f"compare_age: 0 or more seconds, not {excerpt(compare_age)}")
            asked = GetRegions(int(min(compare_age, COMPARE_AGE_S_MAX) * 1000))
        return (await self._ask(asked, timeout)).regions

    async def add_region(
        self, name: str, *, replicas: int | None = None, timeout: float = PLAN_S
    ) -> Changed:
        """Create a region from the nodes that are waiting to form it.

        The new region copies the data in the background. ``replicas`` is its number of replicas per
        key, by default the same as in this store's region. The call is safe to repeat. Raises
        `WrongState` if fewer nodes than replicas are waiting, or a member runs an older release.
        """
        asked = AddRegion(_region_name(name), 0 if replicas is None else _replica_count(replicas))
        return await self._ask(asked, timeout)

    async def remove_region(
        self, name: str, *, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Close a region to clients. Its nodes exit once the other regions have all its data.

        ``force`` removes a lost region immediately. Any write that no other region has received is
        then lost. Raises `WrongState` for the last region, and for the home region without
        ``force``.
        """
        asked = RemoveRegion(_region_name(name), bool(force))
        return await self._ask(asked, timeout)

    async def set_home(self, name: str, *, timeout: float = PLAN_S) -> Changed:
        """Start handing the strong buckets over to another region, without losing any write.

        The handover is complete when `regions` shows ``is_home`` for that region.
        """
        return await self._ask(SetHome(_region_name(name)), timeout)

    async def set_replicas(
        self,
        replicas: int,
        region: str | None = None,
        *,
        force: bool = False,
        dry_run: bool = False,
        timeout: float = PLAN_S,
    ) -> ReplicasPlan:
        """Start changing the number of replicas (N), and return the disk space that this needs.

        The nodes move to the new N in the background, in steps of one. ``region`` is required if
        the cluster has several. ``force`` allows a single replica, or an N with which a bucket's
        read and write quorums no longer overlap, so that a read may miss a write. ``dry_run`` only
        returns the `ReplicasPlan`, and changes nothing.

        Raises `InvalidRequest` or `WrongState`, and changes nothing, if the region has too few
        nodes or a bucket's quorum needs more replicas.
        """
        name = "" if region is None else _region_name(region)
        asked = SetReplicas(_replica_count(replicas), name, bool(force), bool(dry_run))
        return await self._ask(asked, timeout)

    async def plan(self, *, sized: bool = True, timeout: float = PLAN_S) -> Plan:
        """Return the data transfers that the staged membership changes would cause.

        If nothing is staged, return the transfers that a committed change has yet to complete. With
        ``sized=False``, the node does not query the other nodes, so the sizes are unknown.
        """
        return await self._ask(GetPlan(sized), timeout)

    async def loss(self, *nodes: str, timeout: float = DEFAULT_S) -> Loss:
        """Estimate how much data may be lost if the given nodes are removed.

        Without arguments, the estimate is for the nodes that are staged for removal.
        """
        message = GetLoss([_node_name(node) for node in nodes])
        return await self._ask(message, timeout)

    async def transfers(self, *, timeout: float = DEFAULT_S) -> Transfers:
        """Return the partitions that are currently being transferred between nodes."""
        return await self._ask(GetTransfers(), timeout)

    async def fencing_token_bound(self, *, timeout: float = PLAN_S) -> int:
        """Return an upper bound of all fencing tokens that the cluster has issued so far.

        Raises `QuorumNotMet` unless a majority of every partition's primaries answers.
        """
        return (await self._ask(GetTokenBound(), timeout)).bound

    async def raise_fencing_tokens(
        self, above: int, *, force: bool = False, timeout: float = PLAN_S
    ) -> None:
        """Make all future fencing tokens greater than ``above``. This cannot be undone.

        To keep a typing error from using up the range of tokens, the call raises `WrongState` if
        ``above`` is 2^52 or more and ``force`` is not set. It always raises `InvalidRequest` for
        2^62 or more.

        Raises `QuorumNotMet` unless a majority of every partition's primaries replies. The call may
        then have taken effect for some partitions only, and it is safe to retry.
        """
        # This only ensures that the number can be sent. The node checks the lower limits.
        if not 0 <= above < 1 << 63:
            raise InvalidRequest(f"above: a fencing token, not {excerpt(above)}")
        await self._ask(RaiseTokens(above, force), timeout)

    async def explain(
        self, bucket: str, key: str | bytes, *, timeout: float = DEFAULT_S
    ) -> wire.Explanation:
        """Return the nodes that are responsible for a key, and the data that each holds for it."""
        message = wire.Explain(routing_key(bucket, key))
        return await self._ask(message, timeout)

    async def config(self, node: str = "", *, timeout: float = DEFAULT_S) -> Config:
        """Return the settings of a running node, by default of the node that serves this
        request."""
        node = "" if node == "" else _node_name(node)
        return await self._ask(GetConfig(node), timeout)

    async def set_config(
        self, node: str, changes: Mapping[str, object], *, timeout: float = DEFAULT_S
    ) -> Config:
        """Change settings of a running node. The changes last until the node restarts.

        ``changes`` maps setting names to new values. Either all changes are applied, or none.
        Raises `InvalidRequest` for an invalid name or value, and `WrongState` for a setting that
        cannot be changed at runtime.
        """
        if not _is_by_name(changes):
            raise InvalidRequest(f"changes: values by setting name, not {excerpt(changes)}")
        texts = [(n, v if isinstance(v, str) else written(v)) for n, v in changes.items()]
        return await self._ask(SetConfig(_node_name(node), texts), timeout)

    async def buckets(self, *, timeout: float = DEFAULT_S) -> dict[str, BucketProperties]:
        """Return the properties of all buckets that have any, by bucket name.

        The result may also include buckets whose properties have all been unset again.
        """
        found = await self._ask(GetBuckets(), timeout)
        return {entry.bucket: properties_from(entry.properties) for entry in found.entries}

    async def bucket(self, bucket: str, *, timeout: float = DEFAULT_S) -> BucketProperties:
        """Return the properties of one bucket. A property that is not set is None."""
        bucket_prefix(bucket)  # Validates the name.
        return (await self.buckets(timeout=timeout)).get(bucket, BucketProperties())

    async def set_bucket(
        self,
        bucket: str,
        *,
        r: QuorumLike | Keep = KEEP,
        w: QuorumLike | Keep = KEEP,
        dw: QuorumLike | Keep = KEEP,
        pr: QuorumLike | Keep = KEEP,
        pw: QuorumLike | Keep = KEEP,
        resolver: str | Keep | None = KEEP,
        codec: str | Keep | None = KEEP,
        ttl: TtlLike | Keep = KEEP,
        index: str | Keep | None = KEEP,
        timeout: float = DEFAULT_S,
    ) -> BucketProperties:
        """Change properties of a bucket, and return all of its properties after the change.

        Properties that you omit stay as they are. Pass None to unset a property. `BucketProperties`
        describes each of them. ``ttl=NEVER`` removes the bucket's TTL, as None does, but is
        rejected if the bucket would then inherit a TTL from its type.

        When the call returns, this store and the nodes of its region use the new properties. The
        call waits at most a second for each node, or less if ``timeout`` is short, so a slow node
        may still use the old ones. Other regions and clients use the new properties shortly
        afterwards. Concurrent changes are applied one after the other. If members are unreachable,
        the call warns, because their change may later win on all nodes.

        Set ``codec`` before the first put, because stored values are not converted. ``index`` lists
        the fields that `Bucket.find` can query. Existing values are indexed in the background. The
        list replaces the previous list, but the indexes of `Bucket.ensure_index` stay.

        Raises `InvalidRequest` for an invalid value, and `WrongState` if too many buckets have
        properties.
        """
        quorums = {"r": r, "w": w, "dw": dw, "pr": pr, "pw": pw}
        names = {"resolver": resolver, "codec": codec, "ttl": ttl, "index": index}
        message = change_of(bucket, {**quorums, **names})
        if is_strong(bucket_prefix(bucket)):
            # In the message, 0 and "" unset a property, which a strong bucket allows too.
            strong.refuse_quorums(**{name: getattr(message, name) or None for name in quorums})
            strong.refuse_resolver(message.resolver or None)
        if ttl is NEVER:
            left = Countdown(self._requests, timeout)
            check_inherits_no_ttl(bucket, await self.buckets(timeout=timeout))
            timeout = left()
        done = await self._ask(message, timeout)
        for warning in done.warnings:
            log.warning(warning, bucket=bucket)
        # Use the new properties in this store now, without waiting for its next fetch of the ring.
        (entry,) = done.entries
        self._requests.bucket_set(entry)
        return properties_from(entry.properties)

    async def bucket_sizes(
        self, *, on_progress: OnProgress | None = None, timeout: float = DEFAULT_S
    ) -> BucketSizes:
        """Count the keys and bytes in every bucket that has keys.

        The result's ``by_bucket`` maps each bucket name to its ``keys`` and ``bytes``. To count
        them, the nodes read one replica of all data at background priority, which takes about 10 s
        of CPU per million keys. Concurrent writes may or may not be counted.

        ``on_progress`` is called after each partition. ``timeout`` applies to each request, not to
        the whole call.
        """
        return await count_buckets(
            self._requests,
            timeout_s=self._seconds(timeout),
            names_only=False,
            on_progress=on_progress,
        )

    async def bucket_names(self, *, timeout: float = DEFAULT_S) -> list[str]:
        """Return the sorted names of all buckets that have keys.

        This is much cheaper than `bucket_sizes`, because the nodes skip nearly all keys.
        """
        found = await count_buckets(
            self._requests, timeout_s=self._seconds(timeout), names_only=True, on_progress=None
        )
        if found.uncounted_partitions:
            log_degraded("bucket names", b"", self._requests.monotonic())
        return sorted(found.by_bucket)

    async def drop_bucket(
        self, bucket: str, *, on_progress: OnProgress | None = None, timeout: float = DEFAULT_S
    ) -> int:
        """Delete all keys of a bucket and then its properties. Return the number of deleted keys.

        The call is not atomic. A concurrently written value may survive, and still get the bucket's
        TTL. Two concurrent drops may both count a key that is being written. If the call fails,
        some keys may remain, so call it again.

        ``on_progress`` is called after each partition. ``timeout`` applies to each request, not to
        the whole call.
        """
        timeout_s = Patience(self._seconds(timeout)) if timeout is DEFAULT_S else timeout
        return await delete_bucket(
            self._requests, bucket, timeout_s=timeout_s, on_progress=on_progress
        )

    async def users(self, *, timeout: float = DEFAULT_S) -> dict[str, User]:
        """Return users and roles by name.

        If you have the admin right for everything, you get all of them. Otherwise, you get only
        your own user.
        """
        found = await self._ask(GetUsers(), timeout)
        return {each.name: user_from(each) for each in found.users}

    async def add_user(self, user: str, *, password: str = "", timeout: float = DEFAULT_S) -> None:
        """Create a user. The new user has no rights until you `grant` some.

        Omit ``password`` for a user who logs in with a certificate or an access token, or to create
        a role. Raises `WrongState` if the user already exists.
        """
        await self._change_user(ChangeUser(ADD, user, password), timeout)

    async def remove_user(self, user: str, *, timeout: float = DEFAULT_S) -> None:
        """Remove a user with all credentials and rights, and close the user's connections."""
        await self._change_user(ChangeUser(REMOVE_USER, user), timeout)

    async def set_password(self, user: str, password: str, *, timeout: float = DEFAULT_S) -> None:
        """Set a user's password, replacing any previous password."""
        if not password:
            raise InvalidRequest("password: it is empty")
        await self._change_user(ChangeUser(CHANGE, user, password), timeout)

    async def add_token(self, user: str, *, timeout: float = DEFAULT_S) -> str:
        """Create an additional access token for a user, and return it.

        You cannot retrieve the token later, because the cluster stores only its hash. To log in
        with it, pass ``credential="token:" + token`` to `connect`.
        """
        token = new_token()
        digest = sha256(token.encode()).hexdigest()
        await self._change_user(ChangeUser(CHANGE, user, token=digest), timeout)
        return token

    async def remove_token(self, user: str, token: str, *, timeout: float = DEFAULT_S) -> None:
        """Revoke an access token. ``token`` is its id, or a prefix of that id. `users` lists the
        ids in the ``tokens`` of each user."""
        # Without a token, the message would remove the user.
        if not _is_text(token) or not token:
            raise InvalidRequest(f"token: the id of an access token, not {excerpt(token)}")
        await self._change_user(ChangeUser(REMOVE_USER, user, token=token), timeout)

    async def _change_user(self, message: ChangeUser | ChangeGrant, timeout_s: float) -> None:
        # Validate here, because a node would treat such a message as malformed and disconnect.
        if not _is_text(message.user) or not 0 < len(message.user) <= NAME_CHARACTERS_MAX:
            raise InvalidRequest(f"a user's name has 1 to {NAME_CHARACTERS_MAX} characters")
        if isinstance(message, ChangeUser) and not isinstance(message.password, str):
            raise InvalidRequest(f"password: a text, not a {type(message.password).__name__}")
        if isinstance(message, ChangeGrant) and not 0 < len(message.right) <= NAME_CHARACTERS_MAX:
            raise InvalidRequest(f"right: read, write or admin, not {excerpt(message.right)}")
        if isinstance(message, ChangeGrant) and message.right == ROLE and not message.scope:
            raise InvalidRequest("role: it is empty")
        for warning in (await self._ask(message, timeout_s)).warnings:
            log.warning(warning, user=message.user)

    async def grant(
        self,
        user: str,
        right: str,
        *,
        bucket: str | None = None,
        prefix: str | bytes = WHOLE_BUCKET,
        everything: bool = False,
        timeout: float = DEFAULT_S,
    ) -> None:
        """Give a user the right ``"read"``, ``"write"`` or ``"admin"``.

        ``"write"`` includes ``"read"``, and ``"admin"`` includes both. Pass either ``bucket``,
        optionally with a key ``prefix``, or ``everything=True``. All reachable nodes apply the
        change within seconds.

        There are no wildcards, so a ``*`` causes a warning. ``bucket="strong/"`` covers all
        buckets of a type.
        """
        scope = scope_of(bucket, prefix, everything=everything)
        if has_wildcard(bucket, prefix):
            warnings.warn(
                'a * in a right is no wildcard: use prefix="a/" for keys, bucket="strong/" for all'
                " buckets of a type, or everything=True",
                stacklevel=2,
            )
        await self._change_user(ChangeGrant(user, right, scope), timeout)

    async def revoke(
        self,
        user: str,
        right: str,
        *,
        bucket: str | None = None,
        prefix: str | bytes = WHOLE_BUCKET,
        everything: bool = False,
        timeout: float = DEFAULT_S,
    ) -> None:
        """Revoke a right. Pass the same arguments that you passed to `grant`."""
        scope = scope_of(bucket, prefix, everything=everything)
        await self._change_user(ChangeGrant(user, right, scope, is_withdrawn=True), timeout)

    async def give_role(self, user: str, role: str, *, timeout: float = DEFAULT_S) -> None:
        """Give a user all rights of ``role``. A role is itself a user."""
        await self._change_user(ChangeGrant(user, ROLE, _role_name(role)), timeout)

    async def take_role(self, user: str, role: str, *, timeout: float = DEFAULT_S) -> None:
        """Take away a role that `give_role` gave to a user."""
        message = ChangeGrant(user, ROLE, _role_name(role), is_withdrawn=True)
        await self._change_user(message, timeout)
