"""`Store.admin`: the state of the cluster, its members and its buckets."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hashlib import sha256

import msgspec

from dynamo_py.client import strong
from dynamo_py.client.properties import (
    KEEP,
    BucketProperties,
    Keep,
    QuorumLike,
    TtlLike,
    change_of,
    properties_from,
)
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.client.scans.partition_walk import OnProgress
from dynamo_py.client.scans.whole_buckets import BucketSizes, count_buckets, delete_keys
from dynamo_py.client.users import User, scope_of, user_from
from dynamo_py.config import NAME_CHARACTERS_MAX
from dynamo_py.config.values import written
from dynamo_py.errors import InvalidRequest
from dynamo_py.runtime.loop.real_clock import new_token
from dynamo_py.wire.client import cluster as wire
from dynamo_py.wire.client.activity import Activity, GetActivity
from dynamo_py.wire.client.buckets import NO_PROPERTIES, GetBuckets, SetBucket, is_strong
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
    ChangeMember,
    ClearChanges,
    CommitChanges,
    Drained,
    DrainNode,
    GetLoss,
    GetPlan,
    Loss,
    Plan,
)
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig
from dynamo_py.wire.client.users import ADD, CHANGE, ChangeGrant, ChangeUser, GetUsers
from dynamo_py.wire.client.users import REMOVE as REMOVE_USER
from dynamo_py.wire.keys import bucket_prefix, routing_key
from dynamo_py.wire.rights import ROLE

PLAN_S = 20.0
"""The timeout of calls for which the node asks all others first."""


class Admin:
    """Shows the cluster, and changes its members and the properties of its buckets.

    A change of members is committed at once or, if it is ``staged``, with the next `commit`; until
    then every node shows it in its `plan`. A change that may lose data raises `WrongState` with the
    reason, unless ``force`` is set. Nodes are given by name. Any node can answer all of this.
    """

    def __init__(self, requests: Requests) -> None:
        self._requests = requests

    async def status(self, *, timeout: float = TIMEOUT_S) -> wire.Status:
        """The members with their stats, whether they agree, and what the cluster waits for."""
        return await ask_for(self._requests, wire.GetStatus(), timeout_s=timeout)

    async def sync(
        self, *, compare: bool = False, hurry: bool = False, timeout: float = TIMEOUT_S
    ) -> Sync:
        """Whether the copies of each pair of nodes agree; ``compare`` has them compared again now.

        ``hurry`` is an earlier name of ``compare``.
        """
        return await ask_for(self._requests, GetSync(compare or hurry), timeout_s=timeout)

    async def ring(self, *, timeout: float = TIMEOUT_S) -> wire.Ring:
        """The ring by which clients route: which node owns which token."""
        return await ask_for(self._requests, wire.GetRing(), timeout_s=timeout)

    async def hints(self, *, timeout: float = TIMEOUT_S) -> HintFigures:
        """The hints that each node keeps for others, and how their delivery goes."""
        return await ask_for(self._requests, GetHints(), timeout_s=timeout)

    async def activity(self, *, timeout: float = TIMEOUT_S) -> Activity:
        """Clients' requests on each node: rates, latencies, errors, busy and large keys.

        Nodes measure latencies and busy keys from the first call on, until half a minute after the
        last one. Names of keys are those that the user may read.
        """
        return await ask_for(self._requests, GetActivity(), timeout_s=timeout)

    async def join(self, node: str, *, staged: bool = False, timeout: float = PLAN_S) -> Changed:
        """Let a node join that was started with ``stage``, or keep a node that is leaving."""
        return await self._change(ChangeMember(JOIN, node, is_staged=staged), timeout)

    async def leave(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Have a node transfer all its partitions to others, then end."""
        return await self._change(ChangeMember(LEAVE, node, "", force, staged), timeout)

    async def remove(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Declare a node dead, for good. The others rebuild its copies from their own."""
        return await self._change(ChangeMember(REMOVE, node, "", force, staged), timeout)

    async def replace(
        self,
        node: str,
        successor: str,
        *,
        staged: bool = False,
        force: bool = False,
        timeout: float = PLAN_S,
    ) -> Changed:
        """Declare a node dead, for good, and give its tokens to ``successor``."""
        message = ChangeMember(REPLACE, node, successor, force, staged)
        return await self._change(message, timeout)

    async def drain(
        self,
        node: str,
        *,
        force: bool = False,
        on_progress: Callable[[int], object] | None = None,
        timeout: float = PLAN_S,
    ) -> Drained:
        """Take a node out of service until it is restarted, so that it may be stopped unnoticed.

        Returns once it has delivered its hints; ``left`` has those whose targets do not take them.
        ``on_progress`` gets the number of those that are on their way; ``timeout`` is for each of
        several requests. Raises `WrongState` if the others would be too few, unless ``force`` is
        set.
        """
        message = DrainNode(node, force)
        first = last = await ask_for(self._requests, message, timeout_s=timeout)
        while last.delivering:
            if on_progress is not None:
                on_progress(last.delivering)
            last = await ask_for(self._requests, message, timeout_s=timeout)
        return msgspec.structs.replace(last, already=first.already)

    async def commit(self, *, force: bool = False, timeout: float = PLAN_S) -> Changed:
        """Commit all staged changes; raises `WrongState` if there are none."""
        return await self._change(CommitChanges(force), timeout)

    async def clear(self, *, timeout: float = PLAN_S) -> Changed:
        """Drop all staged changes. A node that waits to join is removed from the cluster."""
        return await self._change(ClearChanges(), timeout)

    async def _change(
        self, message: ChangeMember | CommitChanges | ClearChanges, timeout_s: float
    ) -> Changed:
        return await ask_for(self._requests, message, timeout_s=timeout_s)

    async def plan(self, *, sized: bool = True, timeout: float = PLAN_S) -> Plan:
        """What the staged changes would move or, without any, what a committed one has yet to move.

        If ``sized`` is False no other node is asked, and the sizes are unknown.
        """
        return await ask_for(self._requests, GetPlan(sized), timeout_s=timeout)

    async def loss(self, *nodes: str, timeout: float = TIMEOUT_S) -> Loss:
        """What may be lost if these nodes are removed; without any, those staged for removal."""
        return await ask_for(self._requests, GetLoss(list(nodes)), timeout_s=timeout)

    async def transfers(self, *, timeout: float = TIMEOUT_S) -> Transfers:
        """The partitions that are being transferred between nodes."""
        return await ask_for(self._requests, GetTransfers(), timeout_s=timeout)

    async def fencing_token_bound(self, *, timeout: float = PLAN_S) -> int:
        """Return an upper bound of all fencing tokens that the cluster has issued so far.

        Raises `QuorumNotMet` unless a majority of every partition's primaries answers.
        """
        return (await ask_for(self._requests, GetTokenBound(), timeout_s=timeout)).bound

    async def raise_fencing_tokens(
        self, above: int, *, force: bool = False, timeout: float = PLAN_S
    ) -> None:
        """Make all future fencing tokens greater than ``above``. This cannot be undone.

        Raises `WrongState` for 2^52 or more unless ``force`` is set, and `InvalidRequest` for 2^62
        or more. Raises `QuorumNotMet` unless a majority of every partition's primaries answers.
        Some partitions may have been raised then, and it is safe to repeat the call.
        """
        if not 0 <= above < 1 << 63:
            raise InvalidRequest(f"above: a fencing token, not {above!r}")
        await ask_for(self._requests, RaiseTokens(above, force), timeout_s=timeout)

    async def explain(
        self, bucket: str, key: str | bytes, *, timeout: float = TIMEOUT_S
    ) -> wire.Explanation:
        """Which nodes are responsible for a key, and what each of them holds."""
        message = wire.Explain(routing_key(bucket, key))
        return await ask_for(self._requests, message, timeout_s=timeout)

    async def config(self, node: str = "", *, timeout: float = TIMEOUT_S) -> Config:
        """The settings of a running node, by default of the one that is asked."""
        return await ask_for(self._requests, GetConfig(node), timeout_s=timeout)

    async def set_config(
        self, node: str, changes: Mapping[str, object], *, timeout: float = TIMEOUT_S
    ) -> Config:
        """Change settings of a running node until it restarts, all of them or none.

        Raises `InvalidRequest` for a wrong name or value, and `WrongState` for a setting that
        cannot be changed while a node runs.
        """
        texts = [(n, v if isinstance(v, str) else written(v)) for n, v in changes.items()]
        return await ask_for(self._requests, SetConfig(node, texts), timeout_s=timeout)

    async def buckets(self, *, timeout: float = TIMEOUT_S) -> dict[str, BucketProperties]:
        """The properties of each bucket that has any, by name, and of some that had."""
        found = await ask_for(self._requests, GetBuckets(), timeout_s=timeout)
        return {entry.bucket: properties_from(entry.properties) for entry in found.entries}

    async def bucket(self, bucket: str, *, timeout: float = TIMEOUT_S) -> BucketProperties:
        """The properties of one bucket."""
        bucket_prefix(bucket)  # Raises for a wrong name.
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
        timeout: float = TIMEOUT_S,
    ) -> BucketProperties:
        """Change the given properties of a bucket, and return all it has now. None unsets one.

        This store applies the change at once, other nodes and clients soon after. Of two changes
        made through two nodes at the same moment one wins, the same on all nodes. Set the codec
        before the first put: stored values are not converted. The fields that ``index`` names are
        those of `Bucket.find`; what is stored is indexed in the background. Raises `InvalidRequest`
        for a wrong value, and `WrongState` if too many buckets have properties.
        """
        quorums = {"r": r, "w": w, "dw": dw, "pr": pr, "pw": pw}
        names = {"resolver": resolver, "codec": codec, "ttl": ttl, "index": index}
        message = change_of(bucket, {**quorums, **names})
        if is_strong(bucket_prefix(bucket)):
            strong.refuse_quorums(**{name: getattr(message, name) or None for name in quorums})
            strong.refuse_resolver(message.resolver or None)
        done = await ask_for(self._requests, message, timeout_s=timeout)
        (entry,) = done.entries
        self._requests.bucket_set(entry)
        return properties_from(entry.properties)

    async def bucket_sizes(
        self, *, on_progress: OnProgress | None = None, timeout: float = TIMEOUT_S
    ) -> BucketSizes:
        """The ``keys`` and ``bytes`` of every bucket that has keys, in ``by_bucket``.

        The nodes read one copy of everything, as background work: some 10 s of CPU for a million
        keys. Writes that happen meanwhile are counted or not. ``timeout`` is for each of many
        requests.
        """
        return await count_buckets(
            self._requests, timeout_s=timeout, names_only=False, on_progress=on_progress
        )

    async def bucket_names(self, *, timeout: float = TIMEOUT_S) -> list[str]:
        """The names of the buckets that have keys, sorted. Skips nearly all keys."""
        found = await count_buckets(
            self._requests, timeout_s=timeout, names_only=True, on_progress=None
        )
        return sorted(found.by_bucket)

    async def drop_bucket(
        self, bucket: str, *, on_progress: OnProgress | None = None, timeout: float = TIMEOUT_S
    ) -> int:
        """Delete all keys of a bucket, then its properties; return how many keys were deleted.

        A value that is written meanwhile survives if the call has not seen it. After an error some
        keys are left: call it again. ``timeout`` is for each of many requests.
        """
        deleted = await delete_keys(
            self._requests, bucket_prefix(bucket), timeout_s=timeout, on_progress=on_progress
        )
        known = await ask_for(self._requests, GetBuckets(), timeout_s=timeout)
        if any(e.bucket == bucket and e.properties != NO_PROPERTIES for e in known.entries):
            message = SetBucket(bucket, **NO_PROPERTIES._asdict())
            await ask_for(self._requests, message, timeout_s=timeout)
        return deleted

    async def users(self, *, timeout: float = TIMEOUT_S) -> dict[str, User]:
        """The users and roles by name: all for an admin of everything, else the one who asks."""
        found = await ask_for(self._requests, GetUsers(), timeout_s=timeout)
        return {each.name: user_from(each) for each in found.users}

    async def add_user(self, user: str, *, password: str = "", timeout: float = TIMEOUT_S) -> None:
        """Add a user, who may do nothing yet.

        Without a password the user logs in by a certificate or a token, or is a role. Raises
        `WrongState` if there is such a user.
        """
        await self._change_user(ChangeUser(ADD, user, password), timeout)

    async def remove_user(self, user: str, *, timeout: float = TIMEOUT_S) -> None:
        """Remove a user, with all credentials and rights, and end the user's connections."""
        await self._change_user(ChangeUser(REMOVE_USER, user), timeout)

    async def set_password(self, user: str, password: str, *, timeout: float = TIMEOUT_S) -> None:
        """Set a password, in place of the former one."""
        await self._change_user(ChangeUser(CHANGE, user, password), timeout)

    async def add_token(self, user: str, *, timeout: float = TIMEOUT_S) -> str:
        """Make a further token for a user, and return it: the cluster keeps only its hash.

        The user's credential is ``token:`` and this.
        """
        token = new_token()
        digest = sha256(token.encode()).hexdigest()
        await self._change_user(ChangeUser(CHANGE, user, token=digest), timeout)
        return token

    async def remove_token(self, user: str, token: str, *, timeout: float = TIMEOUT_S) -> None:
        """Withdraw the token with this id, or with an id that begins so (`User.tokens`)."""
        await self._change_user(ChangeUser(REMOVE_USER, user, token=token), timeout)

    async def _change_user(self, message: ChangeUser | ChangeGrant, timeout_s: float) -> None:
        # A node takes such a message for one that is broken, and closes the connection.
        if not 0 < len(message.user) <= NAME_CHARACTERS_MAX:
            raise InvalidRequest(f"a user's name has 1 to {NAME_CHARACTERS_MAX} characters")
        if isinstance(message, ChangeGrant) and not 0 < len(message.right) <= NAME_CHARACTERS_MAX:
            raise InvalidRequest(f"right: read, write or admin, not {message.right!r}")
        await ask_for(self._requests, message, timeout_s=timeout_s)

    async def grant(
        self,
        user: str,
        right: str,
        *,
        bucket: str | None = None,
        prefix: str | bytes = "",
        everything: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Let a user ``read``, ``write`` or ``admin`` a bucket, keys that begin so, or everything.

        Each right includes those before it. All nodes that can be reached apply it within seconds.
        """
        scope = scope_of(bucket, prefix, everything=everything)
        await self._change_user(ChangeGrant(user, right, scope), timeout)

    async def revoke(
        self,
        user: str,
        right: str,
        *,
        bucket: str | None = None,
        prefix: str | bytes = "",
        everything: bool = False,
        timeout: float = TIMEOUT_S,
    ) -> None:
        """Withdraw what `grant` gave, with the same arguments."""
        scope = scope_of(bucket, prefix, everything=everything)
        await self._change_user(ChangeGrant(user, right, scope, is_withdrawn=True), timeout)

    async def give_role(self, user: str, role: str, *, timeout: float = TIMEOUT_S) -> None:
        """Let a user do what ``role``, another user, may do."""
        await self._change_user(ChangeGrant(user, ROLE, role.encode()), timeout)

    async def take_role(self, user: str, role: str, *, timeout: float = TIMEOUT_S) -> None:
        """Withdraw what `give_role` gave."""
        message = ChangeGrant(user, ROLE, role.encode(), is_withdrawn=True)
        await self._change_user(message, timeout)
