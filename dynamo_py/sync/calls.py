"""The calls of `dynamo_py.sync`: those of the trio client, without `await`.

Written by tools/sync_calls.py. Change the original, and run that again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any

from dynamo_py.client.admin import PLAN_S
from dynamo_py.client.admin import Admin as AsyncAdmin
from dynamo_py.client.backends.on_threads import Runner, original
from dynamo_py.client.bucket import Bucket as AsyncBucket
from dynamo_py.client.bucket import Key, Values
from dynamo_py.client.bucket import Store as AsyncStore
from dynamo_py.client.data_types import Counter as AsyncCounter
from dynamo_py.client.data_types import CounterField, Flag, MapField, Member, Register, SetField
from dynamo_py.client.data_types import MapChange as AsyncMapChange
from dynamo_py.client.data_types import MapOf as AsyncMapOf
from dynamo_py.client.data_types import SetOf as AsyncSetOf
from dynamo_py.client.foreign_names import (
    OF_A_BUCKET,
    OF_A_STORE,
    SCANNING,
    WRITING,
    answers,
    answers_to,
)
from dynamo_py.client.locks import Lease as AsyncLease
from dynamo_py.client.low_level import NO_FIELDS
from dynamo_py.client.low_level import LowLevelClient as AsyncLowLevelClient
from dynamo_py.client.properties import KEEP, BucketProperties, Keep, QuorumLike, TtlLike
from dynamo_py.client.results import ContextLike, Fetched, Stored
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests
from dynamo_py.client.scans.finding import ANY
from dynamo_py.client.scans.partition_walk import OnProgress
from dynamo_py.client.scans.scanned import Scanned as AsyncScanned
from dynamo_py.client.scans.whole_buckets import BucketSizes
from dynamo_py.client.users import User
from dynamo_py.errors import DynamoError
from dynamo_py.resolve import Resolver
from dynamo_py.wire.client import cluster as wire
from dynamo_py.wire.client import values as messages
from dynamo_py.wire.client.activity import Activity
from dynamo_py.wire.client.cluster import HintFigures, Sync, Transfers
from dynamo_py.wire.client.members import Changed, Drained, Loss, Plan
from dynamo_py.wire.client.settings import Config


class Admin:
    """Shows the cluster, and changes its members and the properties of its buckets.

    A change of members is committed at once or, if it is ``staged``, with the next `commit`; until
    then every node shows it in its `plan`. A change that may lose data raises `WrongState` with the
    reason, unless ``force`` is set. Nodes are given by name. Any node can answer all of this.
    """

    def __init__(self, calls: AsyncAdmin, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    def status(self, *, timeout: float = TIMEOUT_S) -> wire.Status:
        """The members with their stats, whether they agree, and what the cluster waits for."""
        return self._runner.run(self._calls.status(timeout=timeout))

    def sync(
        self, *, compare: bool = False, hurry: bool = False, timeout: float = TIMEOUT_S
    ) -> Sync:
        """Whether the copies of each pair of nodes agree; ``compare`` has them compared again now.

        ``hurry`` is an earlier name of ``compare``.
        """
        return self._runner.run(self._calls.sync(compare=compare, hurry=hurry, timeout=timeout))

    def ring(self, *, timeout: float = TIMEOUT_S) -> wire.Ring:
        """The ring by which clients route: which node owns which token."""
        return self._runner.run(self._calls.ring(timeout=timeout))

    def hints(self, *, timeout: float = TIMEOUT_S) -> HintFigures:
        """The hints that each node keeps for others, and how their delivery goes."""
        return self._runner.run(self._calls.hints(timeout=timeout))

    def activity(self, *, timeout: float = TIMEOUT_S) -> Activity:
        """Clients' requests on each node: rates, latencies, errors, busy and large keys.

        Nodes measure latencies and busy keys from the first call on, until half a minute after the
        last one. Names of keys are those that the user may read.
        """
        return self._runner.run(self._calls.activity(timeout=timeout))

    def join(self, node: str, *, staged: bool = False, timeout: float = PLAN_S) -> Changed:
        """Let a node join that was started with ``stage``, or keep a node that is leaving."""
        return self._runner.run(self._calls.join(node, staged=staged, timeout=timeout))

    def leave(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Have a node transfer all its partitions to others, then end."""
        return self._runner.run(
            self._calls.leave(node, staged=staged, force=force, timeout=timeout)
        )

    def remove(
        self, node: str, *, staged: bool = False, force: bool = False, timeout: float = PLAN_S
    ) -> Changed:
        """Declare a node dead, for good. The others rebuild its copies from their own."""
        return self._runner.run(
            self._calls.remove(node, staged=staged, force=force, timeout=timeout)
        )

    def replace(
        self,
        node: str,
        successor: str,
        *,
        staged: bool = False,
        force: bool = False,
        timeout: float = PLAN_S,
    ) -> Changed:
        """Declare a node dead, for good, and give its tokens to ``successor``."""
        return self._runner.run(
            self._calls.replace(node, successor, staged=staged, force=force, timeout=timeout)
        )

    def drain(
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
        return self._runner.run(
            self._calls.drain(node, force=force, on_progress=on_progress, timeout=timeout)
        )

    def commit(self, *, force: bool = False, timeout: float = PLAN_S) -> Changed:
        """Commit all staged changes; raises `WrongState` if there are none."""
        return self._runner.run(self._calls.commit(force=force, timeout=timeout))

    def clear(self, *, timeout: float = PLAN_S) -> Changed:
        """Drop all staged changes. A node that waits to join is removed from the cluster."""
        return self._runner.run(self._calls.clear(timeout=timeout))

    def plan(self, *, sized: bool = True, timeout: float = PLAN_S) -> Plan:
        """What the staged changes would move or, without any, what a committed one has yet to move.

        If ``sized`` is False no other node is asked, and the sizes are unknown.
        """
        return self._runner.run(self._calls.plan(sized=sized, timeout=timeout))

    def loss(self, *nodes: str, timeout: float = TIMEOUT_S) -> Loss:
        """What may be lost if these nodes are removed; without any, those staged for removal."""
        return self._runner.run(self._calls.loss(*nodes, timeout=timeout))

    def transfers(self, *, timeout: float = TIMEOUT_S) -> Transfers:
        """The partitions that are being transferred between nodes."""
        return self._runner.run(self._calls.transfers(timeout=timeout))

    def fencing_token_bound(self, *, timeout: float = PLAN_S) -> int:
        """Return an upper bound of all fencing tokens that the cluster has issued so far.

        Raises `QuorumNotMet` unless a majority of every partition's primaries answers.
        """
        return self._runner.run(self._calls.fencing_token_bound(timeout=timeout))

    def raise_fencing_tokens(
        self, above: int, *, force: bool = False, timeout: float = PLAN_S
    ) -> None:
        """Make all future fencing tokens greater than ``above``. This cannot be undone.

        Raises `WrongState` for 2^52 or more unless ``force`` is set, and `InvalidRequest` for 2^62
        or more. Raises `QuorumNotMet` unless a majority of every partition's primaries answers.
        Some partitions may have been raised then, and it is safe to repeat the call.
        """
        return self._runner.run(
            self._calls.raise_fencing_tokens(above, force=force, timeout=timeout)
        )

    def explain(
        self, bucket: str, key: str | bytes, *, timeout: float = TIMEOUT_S
    ) -> wire.Explanation:
        """Which nodes are responsible for a key, and what each of them holds."""
        return self._runner.run(self._calls.explain(bucket, key, timeout=timeout))

    def config(self, node: str = "", *, timeout: float = TIMEOUT_S) -> Config:
        """The settings of a running node, by default of the one that is asked."""
        return self._runner.run(self._calls.config(node, timeout=timeout))

    def set_config(
        self, node: str, changes: Mapping[str, object], *, timeout: float = TIMEOUT_S
    ) -> Config:
        """Change settings of a running node until it restarts, all of them or none.

        Raises `InvalidRequest` for a wrong name or value, and `WrongState` for a setting that
        cannot be changed while a node runs.
        """
        return self._runner.run(self._calls.set_config(node, changes, timeout=timeout))

    def buckets(self, *, timeout: float = TIMEOUT_S) -> dict[str, BucketProperties]:
        """The properties of each bucket that has any, by name, and of some that had."""
        return self._runner.run(self._calls.buckets(timeout=timeout))

    def bucket(self, bucket: str, *, timeout: float = TIMEOUT_S) -> BucketProperties:
        """The properties of one bucket."""
        return self._runner.run(self._calls.bucket(bucket, timeout=timeout))

    def set_bucket(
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
        return self._runner.run(
            self._calls.set_bucket(
                bucket,
                r=r,
                w=w,
                dw=dw,
                pr=pr,
                pw=pw,
                resolver=resolver,
                codec=codec,
                ttl=ttl,
                index=index,
                timeout=timeout,
            )
        )

    def bucket_sizes(
        self, *, on_progress: OnProgress | None = None, timeout: float = TIMEOUT_S
    ) -> BucketSizes:
        """The ``keys`` and ``bytes`` of every bucket that has keys, in ``by_bucket``.

        The nodes read one copy of everything, as background work: some 10 s of CPU for a million
        keys. Writes that happen meanwhile are counted or not. ``timeout`` is for each of many
        requests.
        """
        return self._runner.run(self._calls.bucket_sizes(on_progress=on_progress, timeout=timeout))

    def bucket_names(self, *, timeout: float = TIMEOUT_S) -> list[str]:
        """The names of the buckets that have keys, sorted. Skips nearly all keys."""
        return self._runner.run(self._calls.bucket_names(timeout=timeout))

    def drop_bucket(
        self, bucket: str, *, on_progress: OnProgress | None = None, timeout: float = TIMEOUT_S
    ) -> int:
        """Delete all keys of a bucket, then its properties; return how many keys were deleted.

        A value that is written meanwhile survives if the call has not seen it. After an error some
        keys are left: call it again. ``timeout`` is for each of many requests.
        """
        return self._runner.run(
            self._calls.drop_bucket(bucket, on_progress=on_progress, timeout=timeout)
        )

    def users(self, *, timeout: float = TIMEOUT_S) -> dict[str, User]:
        """The users and roles by name: all for an admin of everything, else the one who asks."""
        return self._runner.run(self._calls.users(timeout=timeout))

    def add_user(self, user: str, *, password: str = "", timeout: float = TIMEOUT_S) -> None:
        """Add a user, who may do nothing yet.

        Without a password the user logs in by a certificate or a token, or is a role. Raises
        `WrongState` if there is such a user.
        """
        return self._runner.run(self._calls.add_user(user, password=password, timeout=timeout))

    def remove_user(self, user: str, *, timeout: float = TIMEOUT_S) -> None:
        """Remove a user, with all credentials and rights, and end the user's connections."""
        return self._runner.run(self._calls.remove_user(user, timeout=timeout))

    def set_password(self, user: str, password: str, *, timeout: float = TIMEOUT_S) -> None:
        """Set a password, in place of the former one."""
        return self._runner.run(self._calls.set_password(user, password, timeout=timeout))

    def add_token(self, user: str, *, timeout: float = TIMEOUT_S) -> str:
        """Make a further token for a user, and return it: the cluster keeps only its hash.

        The user's credential is ``token:`` and this.
        """
        return self._runner.run(self._calls.add_token(user, timeout=timeout))

    def remove_token(self, user: str, token: str, *, timeout: float = TIMEOUT_S) -> None:
        """Withdraw the token with this id, or with an id that begins so (`User.tokens`)."""
        return self._runner.run(self._calls.remove_token(user, token, timeout=timeout))

    def grant(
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
        return self._runner.run(
            self._calls.grant(
                user, right, bucket=bucket, prefix=prefix, everything=everything, timeout=timeout
            )
        )

    def revoke(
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
        return self._runner.run(
            self._calls.revoke(
                user, right, bucket=bucket, prefix=prefix, everything=everything, timeout=timeout
            )
        )

    def give_role(self, user: str, role: str, *, timeout: float = TIMEOUT_S) -> None:
        """Let a user do what ``role``, another user, may do."""
        return self._runner.run(self._calls.give_role(user, role, timeout=timeout))

    def take_role(self, user: str, role: str, *, timeout: float = TIMEOUT_S) -> None:
        """Withdraw what `give_role` gave."""
        return self._runner.run(self._calls.take_role(user, role, timeout=timeout))


class Scanned:
    """An iterator over the keys of a bucket, or over what `Bucket.get` returns."""

    def __init__(self, calls: AsyncScanned, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    @property
    def cursor(self) -> str | None:
        """Pass it to a later scan to go on after the last key returned. None when none is left.

        It has letters, digits, ``-`` and ``_`` alone.
        """
        return self._calls.cursor

    @property
    def degraded(self) -> bool:
        """Whether acknowledged keys may be missing in what was read so far: too few replicas have
        answered that have them all.
        """
        return self._calls.degraded

    def __iter__(self) -> Scanned:
        """The scan itself."""
        return self

    def __next__(self) -> Any:
        """The next key, or what `Bucket.get` would return for it."""
        try:
            return self._runner.run(self._calls.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


@answers({"acquire": "with store.lock(name) as lease:", "extend refresh reacquire": "renew()"})
class Lease:
    """A lock that is held while the body of ``with`` runs.

    The lock is lost if it is not renewed within its ``ttl`` and another program takes it. Then
    `renew` raises `LockLost`, and so does the end of the body, unless the body has raised an error.
    """

    def __init__(self, calls: AsyncLease, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    @property
    def token(self) -> int:
        """The fencing token: greater than the token of every earlier holder."""
        return self._calls.token

    @property
    def left(self) -> float:
        """The seconds for which the lock is certainly held. At 0, others may have taken it."""
        return self._calls.left

    def renew(self, *, timeout: float = TIMEOUT_S) -> None:
        """Hold the lock for another ``ttl`` seconds from now.

        Raises `LockLost` if another program has taken it. After any other error it is still held
        for as long as ``left`` says.
        """
        return self._runner.run(self._calls.renew(timeout=timeout))

    def release(self, *, timeout: float = TIMEOUT_S) -> None:
        """Release the lock before the end of the body.

        Raises `LockLost` if another program has taken it. After any other error the lock becomes
        free at the latest when its ``ttl`` ends.
        """
        return self._runner.run(self._calls.release(timeout=timeout))

    def __enter__(self) -> Lease:
        """Take the lock; raises `Locked` if it does not become free in time."""
        return Lease(self._runner.run(self._calls.__aenter__()), self._runner)

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        """Release the lock."""
        return self._runner.run(self._calls.__aexit__(kind, error, traceback))


class Counter:
    """A number to which any number of clients may add at once."""

    def __init__(self, calls: AsyncCounter, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    def add(self, amount: int = 1, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> int:
        """Add ``amount``, which may be negative, and return the new value.

        A counter that does not exist begins at 0. With ``ttl`` it begins again that many seconds
        after its first addition: it counts what comes within one span of time. An addition counts
        once however often it had to be sent; on a `DynamoError` whose ``outcome`` is ``"unknown"``
        it may count or not.
        """
        return self._runner.run(self._calls.add(amount, ttl=ttl, timeout=timeout))

    def value(self, *, timeout: float = TIMEOUT_S) -> int:
        """The value; 0 if there is none."""
        return self._runner.run(self._calls.value(timeout=timeout))


class SetOf:
    """A set whose members any number of clients may add and remove at once.

    What one client adds while another one removes it stays. Members are texts, bytes or whole
    numbers.
    """

    def __init__(self, calls: AsyncSetOf, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    def add(self, *members: Member, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> None:
        """Add members. With ``ttl`` the whole set expires so many seconds from now."""
        return self._runner.run(self._calls.add(*members, ttl=ttl, timeout=timeout))

    def remove(self, *members: Member, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> None:
        """Remove members; those that are not there make no difference."""
        return self._runner.run(self._calls.remove(*members, ttl=ttl, timeout=timeout))

    def value(self, *, timeout: float = TIMEOUT_S) -> frozenset[Member]:
        """The members; none if there is no such set."""
        return self._runner.run(self._calls.value(timeout=timeout))


class MapOf:
    """A map of counters, sets, registers, flags and further maps, which merge one by one."""

    def __init__(self, calls: AsyncMapOf, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    def change(self, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S) -> MapChange:
        """Changes of fields, sent as one at the end of the ``with`` block.

        Nothing is sent if the body raises. With ``ttl`` the whole map expires so many seconds from
        then.
        """
        return MapChange(self._calls.change(ttl=ttl, timeout=timeout), self._runner)

    def value(self, *, timeout: float = TIMEOUT_S) -> dict[str, Any]:
        """The fields: ints, frozensets, bools, dicts, and what was assigned to registers."""
        return self._runner.run(self._calls.value(timeout=timeout))


class MapChange:
    """What the body of ``with`` changes in a map."""

    def __init__(self, calls: AsyncMapChange, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    def __enter__(self) -> MapChange:
        """Begin the change."""
        return MapChange(self._runner.run(self._calls.__aenter__()), self._runner)

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        """Send it, unless the body has raised or has changed nothing."""
        return self._runner.run(self._calls.__aexit__(kind, error, traceback))

    def counter(self, name: str) -> CounterField:
        """The counter ``name``, made if it does not exist."""
        return self._calls.counter(name)

    def set_of(self, name: str) -> SetField:
        """The set ``name``, made if it does not exist."""
        return self._calls.set_of(name)

    def register(self, name: str) -> Register:
        """The register ``name``: one value, the one that was assigned last."""
        return self._calls.register(name)

    def flag(self, name: str) -> Flag:
        """The flag ``name``: True or False. True stays if clients do both at once."""
        return self._calls.flag(name)

    def map(self, name: str) -> MapField:
        """The map ``name``, which is there while it has a field."""
        return self._calls.map(name)

    def remove(self, name: str) -> None:
        """Remove a field of any type."""
        return self._calls.remove(name)


class LowLevelClient:
    """Reads and writes records without codecs or resolvers. Not covered by compatibility."""

    def __init__(self, calls: AsyncLowLevelClient, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    @property
    def requests(self) -> Requests:
        """Sends any message. Partition walks and bulk writes take this object."""
        return self._calls.requests

    def get(self, key: bytes) -> messages.Fetched:
        """Return the encoded record of a routing key, read with the bucket's quorum."""
        return self._runner.run(self._calls.get(key))

    def put(
        self,
        key: bytes,
        value: bytes,
        context: bytes,
        *,
        ttl_ms: int = 0,
        fields: Mapping[str, bytes] = NO_FIELDS,
        data_type: str = "",
        if_absent: bool = False,
        if_unchanged: bool = False,
    ) -> messages.Stored:
        """Write to a routing key. `dynamo_py.wire.client.values.Put` describes the arguments."""
        return self._runner.run(
            self._calls.put(
                key,
                value,
                context,
                ttl_ms=ttl_ms,
                fields=fields,
                data_type=data_type,
                if_absent=if_absent,
                if_unchanged=if_unchanged,
            )
        )

    def pause(self, seconds_max: float) -> None:
        """Wait for a random time of up to ``seconds_max``, to back off after a conflict."""
        return self._runner.run(self._calls.pause(seconds_max))


@answers(OF_A_STORE)
class Store:
    """A connection to a cluster, or an embedded node. `bucket` gives access to its keys."""

    def __init__(self, calls: AsyncStore, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    @property
    def admin(self) -> Admin:
        """The cluster: its nodes and the properties of its buckets."""
        return Admin(self._calls.admin, self._runner)

    @property
    def low_level(self) -> LowLevelClient:
        """Records and wire messages, for the project's own tools. May change with any release."""
        return LowLevelClient(self._calls.low_level, self._runner)

    def bucket(
        self, name: str, *, codec: str | None = None, resolver: str | Resolver | None = None
    ) -> Bucket:
        """The bucket ``name``. Buckets need not be created.

        ``codec`` says what its values are: ``"raw"`` bytes, or what ``"json"`` or ``"cbor"`` can
        hold. Without it the codec of the bucket's properties holds, else the store's, else
        ``"raw"``. ``resolver`` merges the siblings that are read: a function as in
        `dynamo_py.resolve`, or the name of one. Raises `InvalidRequest` for an impossible name, an
        unknown codec or resolver.
        """
        return Bucket(self._calls.bucket(name, codec=codec, resolver=resolver), self._runner)

    def lock(
        self, name: str, *, ttl: TtlLike = 30, wait: float | timedelta = 10, renew: bool = False
    ) -> Lease:
        """A lock that is held while the body of ``with`` runs.

        ``with store.lock("nightly") as lease:`` raises `Locked` if the lock does not become
        free within ``wait`` seconds. Waiters get the lock in the order of their arrival.

        Others may take the lock over if it is not renewed for ``ttl`` seconds, at least 1. Call
        `Lease.renew` in time, or pass ``renew=True`` to renew it in the background.
        """
        return Lease(self._calls.lock(name, ttl=ttl, wait=wait, renew=renew), self._runner)


@answers(OF_A_BUCKET)
class Bucket:
    """Keys and values under one name.

    Where the name begins with ``strong/`` a majority of a key's replicas decides each change, and a
    write raises `ConditionFailed` where other buckets keep a sibling.

    Every call takes a ``timeout`` in seconds for all of its requests and attempts together. Calls
    for many keys may take as long as they need without one: each key, or page of keys, has 5 s. On
    a `DynamoError` whose ``outcome`` is ``"unknown"`` a write may have happened, or may still.
    """

    def __init__(self, calls: AsyncBucket, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner

    @property
    def name(self) -> str:
        """The bucket's name."""
        return self._calls.name

    def get(
        self,
        key: Key,
        *,
        r: QuorumLike = None,
        pr: QuorumLike = None,
        node: str | None = None,
        timeout: float = TIMEOUT_S,
    ) -> Fetched:
        """Read ``key``. A missing key is no error: ``exists`` of the result is False then.

        ``r`` replicas must answer, ``pr`` of them primaries. ``node`` names one node whose own copy
        is read instead. Where the bucket's resolver is ``last_write_wins`` the result has the
        youngest value alone; a resolver given to `Store.bucket` merges the values.
        """
        return self._runner.run(self._calls.get(key, r=r, pr=pr, node=node, timeout=timeout))

    @answers_to(WRITING)
    def put(
        self,
        key: Key,
        value: Any,
        *,
        context: ContextLike = None,
        if_absent: bool = False,
        ttl: TtlLike = None,
        w: QuorumLike = None,
        dw: QuorumLike = None,
        pw: QuorumLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Store ``value`` in place of the values that ``context`` covers.

        Values that it does not cover stay as siblings; without a context all of them do. With
        ``if_absent`` an existing value raises `WrongState`, as far as that is known: of two clients
        at once both may pass. The value expires after ``ttl`` seconds. ``w`` replicas must
        acknowledge, ``dw`` of them after an fsync, ``pw`` of them primaries.
        """
        return self._runner.run(
            self._calls.put(
                key,
                value,
                context=context,
                if_absent=if_absent,
                ttl=ttl,
                w=w,
                dw=dw,
                pw=pw,
                timeout=timeout,
            )
        )

    def delete(
        self,
        key: Key,
        *,
        context: ContextLike = None,
        w: QuorumLike = None,
        dw: QuorumLike = None,
        pw: QuorumLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Delete the values that ``context`` covers; without one, those that a read finds first.

        A value that another client writes at the same time survives. Deleting a missing key writes
        nothing: ``acked`` of the result is empty then.
        """
        return self._runner.run(
            self._calls.delete(key, context=context, w=w, dw=dw, pw=pw, timeout=timeout)
        )

    @answers_to(WRITING)
    def overwrite(
        self, key: Key, value: Any, *, ttl: TtlLike = None, timeout: float = TIMEOUT_S
    ) -> Stored:
        """Store ``value`` in place of all values, as SET does in Redis: a get, then a put.

        Also replaces values that the codec cannot read. Of clients that overwrite a key at the same
        time the last one wins; on two sides of a network split both values stay, as siblings.
        """
        return self._runner.run(self._calls.overwrite(key, value, ttl=ttl, timeout=timeout))

    @answers_to(WRITING)
    def update(
        self,
        key: Key,
        change: Callable[[Any], Any],
        resolve: str | Resolver | None = None,
        *,
        ttl: TtlLike = None,
        timeout: float = TIMEOUT_S,
    ) -> Stored:
        """Read the value, and put ``change(value)`` in its place.

        ``change`` is a plain function; it gets the value, or None, and returns the new one, or
        `DELETE`. It is called again where another client has written the key meanwhile, so that the
        changes of all clients count. The new value expires after ``ttl`` seconds; without it a
        value that expires keeps its expiry time, unless the bucket has a ttl.

        Concurrent updates of one key through the same `Store` take turns, and several of them share
        one read and one write. After a conflict with another client, the call backs off.

        Clients that do not reach the same nodes, as in a network split, still leave siblings.
        ``resolve`` merges them before the change: it gets a list of values, oldest first, and
        returns one; it may also be the name of a resolver of `dynamo_py.resolve`. Without it the
        bucket's resolver is used, and where there is none either, siblings raise `SiblingsFound`.

        Raises `DeadlineExceeded` where others have written the key each time until the time was up.
        """
        return self._runner.run(self._calls.update(key, change, resolve, ttl=ttl, timeout=timeout))

    def counter(self, key: Key) -> Counter:
        """The counter at ``key``."""
        return Counter(self._calls.counter(key), self._runner)

    def set_of(self, key: Key) -> SetOf:
        """The set at ``key``."""
        return SetOf(self._calls.set_of(key), self._runner)

    def map(self, key: Key) -> MapOf:
        """The map at ``key``."""
        return MapOf(self._calls.map(key), self._runner)

    @answers_to(SCANNING)
    def scan(
        self,
        prefix: Key = "",
        *,
        start: Key | None = None,
        stop: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        values: bool = False,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned:
        """The keys that begin with ``prefix``: ``for key in bucket.scan("ann/"):``.

        From ``start`` on and before ``stop``, at most ``limit``. A key is a str if it is UTF-8,
        else bytes; with ``values`` each is a `Fetched`, as from `get`, with its ``key``.

        In a bucket ``sorted/…`` the keys with the same text before their first ``/`` are a group.
        Within one they come in the order of their bytes, or from the last to the first in
        ``reverse``. All others come without order.

        What was acknowledged before the call is found, and what changes meanwhile may be. Pass the
        result's ``cursor`` to a later scan to continue where this one stopped. ``timeout`` is for
        all that it waits for nodes, not for what you do with each key.
        """
        return Scanned(
            self._calls.scan(
                prefix,
                start=start,
                stop=stop,
                reverse=reverse,
                limit=limit,
                values=values,
                cursor=cursor,
                timeout=timeout,
            ),
            self._runner,
        )

    @answers_to(SCANNING)
    def find(
        self,
        field: str,
        value: Any = ANY,
        to: Any = ANY,
        *,
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        timeout: float | None = None,
    ) -> Scanned:
        """The values whose ``field`` has ``value``: ``for person in people.find(...):``.

        With ``to`` all from ``value`` to there, both included; without either all that have the
        field. They come in the order of the field's values, or in ``reverse``. Each is a `Fetched`,
        as from `get`, with its ``key``. Of a list each element counts.

        The bucket's properties name the fields: ``admin.set_bucket(..., index="city,age")``.
        ``limit``, ``cursor`` and ``timeout`` are as in `scan`.
        """
        return Scanned(
            self._calls.find(
                field, value, to, reverse=reverse, limit=limit, cursor=cursor, timeout=timeout
            ),
            self._runner,
        )

    def get_many(
        self, keys: Iterable[Key] | Scanned, *, r: QuorumLike = None, timeout: float | None = None
    ) -> dict[Key, Fetched | DynamoError]:
        """Get many keys at once, also those of a scan; returns the result or the error of each."""
        return self._runner.run(self._calls.get_many(original(keys), r=r, timeout=timeout))

    @answers_to(WRITING)
    def overwrite_many(
        self, values: Values, *, ttl: TtlLike = None, timeout: float | None = None
    ) -> dict[Key, Stored]:
        """Overwrite many keys at once; returns the result of each.

        Many times as fast as `overwrite` for one key after the other. Raises `SomeFailed` with the
        errors if some were not written: the others were.
        """
        return self._runner.run(self._calls.overwrite_many(values, ttl=ttl, timeout=timeout))

    def delete_many(
        self, keys: Iterable[Key] | Scanned, *, timeout: float | None = None
    ) -> dict[Key, Stored]:
        """Delete many keys at once, also those of a scan; returns the result of each.

        Raises `SomeFailed` with the errors if some were not deleted: the others were.
        """
        return self._runner.run(self._calls.delete_many(original(keys), timeout=timeout))
