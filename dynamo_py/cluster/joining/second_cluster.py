"""Ends a node that has founded a second cluster because it had lost its disk.

    1. a member loses its disk, and is started without a seed: it founds another cluster
    2. a member of the first cluster connects to it, and names the member that it knows there
    3. the node notes this on its disk, and ends with an error; later starts end with it at once

If it went on, its clients would not find older keys, and the first cluster would not find what they
write. What they have written by then stays in the directory. A node without a port for peers may
serve it, since no client of the first cluster can take it for a member.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from dynamo_py.cluster.state import save_row
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.errors import WrongState
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.store import RowStore
from dynamo_py.storage.engine import Space
from dynamo_py.wire.levels import decode_terms
from dynamo_py.wire.messages import Hello

_KEY = b"second_cluster"
REPORTED_MAX = 100
"""Members of other clusters that are logged."""

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(tuple[str, str])

log = get_logger(__name__)


class SecondCluster:
    """Watches handshakes for a node of the first cluster."""

    def __init__(
        self, config: NodeConfig, store: RowStore, view: Callable[[], ClusterView]
    ) -> None:
        self._config = config
        self._store = store
        self._view = view
        self._first: tuple[str, str] | None = None
        """The name and the peer address of the member of the first cluster that has called."""
        self._found = trio.Event()
        self._reported: set[str] = set()
        """Names of other clusters' members that were logged: each connects again and again."""

    def on_hello(self, hello: Hello) -> None:
        """Notice a handshake that shows this cluster to be the second one.

        Only a founder that is still alone can be in this state: where others have joined it, two
        clusters have the same name on purpose, or an operator has to decide.
        """
        if hello.cluster != self._config.cluster or hello.cluster_id is None:
            return
        view, terms = self._view(), decode_terms(hello.proof)
        is_expected = terms.member == self._config.name
        if hello.cluster_id == view.cluster_id or not is_expected or self._found.is_set():
            return
        if len(view.members.entries) > 1:
            if hello.name not in self._reported and len(self._reported) < REPORTED_MAX:
                self._reported.add(hello.name)
                log.error(
                    "two clusters have one name, and this node is a member of both",
                    cluster=view.cluster,
                    other_member=hello.name,
                    address=terms.peer_address,
                )
            return
        self._first = (hello.name, terms.peer_address)
        self._found.set()

    async def run(self) -> None:
        """Wait until this cluster is known to be the second one; note that, and raise it."""
        await self._found.wait()
        assert self._first is not None
        await save_row(self._store, _KEY, _encode(self._first))
        error = _error(self._config, *self._first)
        log.error("second cluster founded", reason=error.message)
        raise error


def refuse_second_cluster(config: NodeConfig, store: RowStore) -> None:
    """Raise `WrongState` if the store was found to hold a second cluster, and peers can connect."""
    row = store.get(Space.META, 0, _KEY)
    if row is not None and config.peer_listen is not None:
        raise _error(config, *_decoder.decode(row))


def _error(config: NodeConfig, name: str, address: str) -> WrongState:
    return WrongState(
        f"{config.data_dir} holds a second cluster {config.cluster!r}, founded without a seed:"
        f" {config.name} is a member of the first one, as is {name} at {address}. Start it on an"
        f" empty directory with --seed {address}. What was written to the second cluster stays in"
        " this one: a program can read it by dynamo_py.open_node(data_dir=...), without seeds, and"
        " put it into the first one"
    )
