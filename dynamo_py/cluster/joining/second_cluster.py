"""Stops a node that has accidentally founded a second cluster after losing its disk.

1. A member loses its disk, and is restarted without seeds. It therefore founds a new cluster. The
   other nodes of its machine have lost the same disk, and join that cluster.
2. A member of the original cluster connects to it, and names the member that it expects there.
3. The node records this on its disk, and exits with an error. Later starts fail immediately with
   the same error.

If the node kept running, its clients would not find older keys, and the original cluster would not
see their writes. Any data that they have already written stays in the data directory. A node
without a peer port may still serve that directory, because clients of the original cluster cannot
mistake such a node for a member.

A founder whose directory is rolled back to before the first join acts as a second cluster too,
because it knows no member that it could ask about a rollback. It stops in the same way as soon as a
member connects. It must not rejoin, because it counts its outdated replicas as in sync, has
forgotten its Paxos promises, and may hold values that the cluster has deleted. The same holds for
all nodes of a machine that is rolled back to a time when it was the only machine (`strangers`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import trio

from dynamo_py.cluster.joining.strangers import Strangers
from dynamo_py.cluster.state import save_row
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.shell import command, quoted
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.levels import Terms, decode_terms
from dynamo_py.wire.messages import Hello
from dynamo_py.wire.reasons.advice import advised

_WIPED = b"second_cluster"
_ROLLED_BACK = b"predates_members"
"""These two are the keys of the rows that mark a store, one for each cause."""
REPORTED_MAX = 100
"""Maximum number of members of other clusters that are reported in the log."""

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[str, str])

log = get_logger("dynamo_py.cluster.joining.second_cluster")


class SecondCluster:
    """Watches handshakes for a sign that this node was a member of another cluster of the same
    name."""

    def __init__(
        self,
        config: NodeConfig,
        store: RowStore,
        view: Callable[[], ClusterView],
        watermark_of: Callable[[bytes], int],
        strangers: Strangers,
    ) -> None:
        self.watermark_of = watermark_of
        """Returns a member's watermark. A rolled-back founder before release 0.7 checks its own."""
        self._config = config
        self._store = store
        self._view = view
        self._strangers = strangers
        self._evidence: tuple[bytes, str, str] | None = None
        """The cause, and the name and peer address of the member that has revealed it."""
        self._detected = trio.Event()
        self._reported: set[str] = set()
        """The members of other clusters that were already logged, because each keeps
        reconnecting."""

    def on_hello(self, hello: Hello) -> None:
        """Check whether a handshake shows that this node has accidentally founded a second cluster.

        This only applies to a cluster that is still on one machine. If other machines have joined,
        either the two clusters have the same name on purpose, or an operator has to decide what to
        do. The same holds if the sender is a sister, which may itself be in the second cluster.
        """
        if hello.cluster != self._config.cluster or hello.cluster_id is None:
            return
        # `terms.member` is the name of the member that the sender expects at this node's address.
        view, terms = self._view(), decode_terms(hello.proof)
        is_expected = terms.member == self._config.name
        if hello.cluster_id == view.cluster_id or not is_expected or self._detected.is_set():
            return
        members = view.members.entries
        machines = {(each.region, each.machine or each.name) for each in members}
        if len(machines) > 1 or any(each.name == hello.name for each in members):
            if hello.name not in self._reported and len(self._reported) < REPORTED_MAX:
                self._reported.add(hello.name)
                log.error(
                    "two clusters have one name, and this node is a member of both",
                    cluster=view.cluster,
                    other_member=hello.name,
                    address=terms.peer_address,
                )
            return
        self._stop(_WIPED, hello.name, terms.peer_address)

    def on_member_hello(self, node: bytes, name: str, terms: Terms) -> None:
        """Check a `Hello` with this node's cluster id. Raises `DynamoError` to reject it.

        If this node knows no other member, the `Hello` shows that its directory was rolled back.
        """
        view = self._view()
        # A sender without terms, such as release 0.1, names neither its process nor a member.
        is_meant_for_me = terms.member == view.name_of(view.me) or not terms.process
        if self._predates_members() and is_meant_for_me:
            self._stop(_ROLLED_BACK, name, terms.peer_address)
            raise _error(self._config, _ROLLED_BACK, name, terms.peer_address)
        self.on_member_welcome()
        self._strangers.on_hello(node, name, terms)

    def on_member_welcome(self) -> None:
        """Check a `Welcome` with this node's cluster id. Raises `NodeUnavailable` to reject it."""
        if self._predates_members():
            raise NodeUnavailable("this directory predates all other members")

    def _predates_members(self) -> bool:
        """Return whether this node's state dates from before any other member joined."""
        # Only the founder can admit the second member, and it stores that before it replies.
        return len(self._view().members.entries) == 1

    async def watch_strangers(self, finds_rollback: Callable[[], Awaitable[bool]]) -> None:
        """Make `run` stop this node once `Strangers.wait_for_evidence` has returned."""
        self._stop(_ROLLED_BACK, *await self._strangers.wait_for_evidence(finds_rollback))

    def _stop(self, cause: bytes, name: str, address: str) -> None:
        self._evidence = self._evidence or (cause, name, address)
        self._detected.set()

    async def run(self) -> None:
        """Wait until a second cluster is detected. Then record that on disk, and raise an error."""
        await self._detected.wait()
        assert self._evidence is not None
        cause, name, address = self._evidence
        await save_row(self._store, cause, _encode((name, address)))
        error = _error(self._config, cause, name, address)
        event = "second cluster founded" if cause == _WIPED else "rolled back to before all joins"
        log.error(event, reason=error.message)
        raise error


def refuse_second_cluster(config: NodeConfig, store: RowStore) -> None:
    """Raise `WrongState` if the store is marked as an accidental second cluster.

    A node without a peer port is allowed to start anyway.
    """
    if config.peer_listen is None:
        return
    for cause in (_WIPED, _ROLLED_BACK):
        if (row := store.get(Space.META, 0, cause)) is not None:
            raise _error(config, cause, *_decoder.decode(row))


def _error(config: NodeConfig, cause: bytes, name: str, address: str) -> WrongState:
    if cause == _ROLLED_BACK:
        member, remedy = config.name, "it on an empty directory"
        if config.machine or config.processes > 1:
            member = f"machine {config.machine or config.name}"
            remedy = "all nodes of the machine on empty directories"
        return _with_old_data(
            config,
            f"{config.data_dir} is from a time when {member} was the only member, but {name}"
            " has joined since, so it is an old copy."
            f" Start {remedy} with --seed {quoted(address)}. You can still"
            " read this one by ",
        )
    return _with_old_data(
        config,
        f"{config.data_dir} holds a second cluster {config.cluster!r}, founded without a seed:"
        f" {config.name} is a member of the first one, as is {name} at {address}. Start it on an"
        f" empty directory with --seed {quoted(address)}. What was written to the second cluster"
        " stays in this one. To put it into the first one, read it by ",
    )


def _with_old_data(config: NodeConfig, message: str) -> WrongState:
    """Return an error whose ``message`` ends with the way to read the node's directory."""
    return advised(
        WrongState(message),
        python="dynamo_py.open_node(data_dir=...), without seeds",
        shell=command("export", "FILE.jsonl", bucket="BUCKET", data=config.data_dir),
    )
