"""What a node says of itself in handshakes, and what it learns there about addresses.

- The address at which others see this node, which it publishes if it listens on all its addresses.
- The new address of a member that has moved: this node connects to it there from now on.
- Two running processes of one member: one of them has a copy of the other's data directory. The one
  that came later is refused.
"""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.cluster.joining.joining import refuse_older_seed
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import Removal
from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.cluster.membership import Membership
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.links.links import Links
from dynamo_py.observability.log import get_logger
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.wire.handshake import PEER, Identity, hello_from_peer
from dynamo_py.wire.levels import (
    LEVEL_WITH_ACCESS,
    LEVEL_WITH_FIELDS,
    LEVEL_WITH_MACHINES,
    LEVEL_WITH_ZONE_SPREAD,
    Terms,
    decode_terms,
)
from dynamo_py.wire.messages import Hello, Welcome

log = get_logger(__name__)


class Handshakes:
    """One node's handshakes with others. What it raises is the reason why another is refused."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        removal: Removal,
        ports: Ports,
        process: str,
    ) -> None:
        """``process`` differs for each start of this node."""
        self._config = config
        self._storage = storage
        self._removal = removal
        self._ports = ports
        self._process = process
        self.clusters: dict[str, bytes | None] = {}
        """The cluster of the node at each address, None if it had none at the last handshake."""
        self._processes: dict[str, tuple[bytes, str]] = {}
        """The node that answered last at each address, and which of its processes."""
        self._taken_over: set[str] = set()
        """Addresses at which another member than the expected one has just answered. The link ends
        then, but what was learned by it holds."""
        self._is_member = False
        self._membership: Membership
        self._links: Links
        self._second_cluster: SecondCluster

    def join(self, membership: Membership, links: Links, second_cluster: SecondCluster) -> None:
        """Go on as a member of a cluster. Before, only this node's own address is learned."""
        self._is_member = True
        self._membership, self._links = membership, links
        self._second_cluster = second_cluster

    def keep(self, addresses: Collection[str]) -> None:
        """Drop what is known of other ``addresses`` than those to which there are links."""
        self.clusters = {at: found for at, found in self.clusters.items() if at in addresses}
        self._processes = {at: found for at, found in self._processes.items() if at in addresses}

    def on_link_made(self, address: str) -> None:
        """There is a link to the node at ``address``."""
        if self._is_member:
            self._membership.link_made(address)

    def on_link_lost(self, address: str) -> None:
        """The link to the node at ``address`` is lost, or cannot be made."""
        if self._is_member:
            has_moved_there = address in self._taken_over
            self._taken_over.discard(address)
            self._membership.link_lost(address, has_moved_there=has_moved_there)

    # --- this node's side -----------------------------------------------------------------------

    def identity(self) -> Identity:
        """What this node says of itself to whoever connects."""
        config, storage = self._config, self._storage
        return Identity(
            storage.node_id,
            config.name,
            config.cluster,
            storage.cluster_id,
            self._peer_level_min,
            self._ports.advertised.get("peer", ""),
            self._process,
            self._removal.standing,
        )

    @property
    def _peer_level_min(self) -> int:
        """The lowest level of messages with which this node accepts other nodes."""
        has_users = self._is_member and self._membership.view.access.entries
        has_machines = self._is_member and self._membership.view.members.machines
        is_spread = self._is_member and self._membership.view.members.spreads_over_zones
        return max(
            LEVEL_WITH_ACCESS if has_users else 0,
            LEVEL_WITH_FIELDS if self._storage.has_fields else 0,
            LEVEL_WITH_MACHINES if has_machines else 0,
            LEVEL_WITH_ZONE_SPREAD if is_spread else 0,
        )

    def hello(self, address: str) -> Hello:
        """What this node says to the one at ``address``, to which it connects."""
        member = self.node_at(address)
        name = "" if member is None else self._membership.view.name_of(member)
        return hello_from_peer(self.identity(), address, name, self._removal.standing_for(address))

    def node_at(self, address: str) -> bytes | None:
        """The member that has to answer at ``address``, if it is known."""
        return self._membership.view.node_at(address) if self._is_member else None

    def answering_at(self, address: str) -> bytes | None:
        """The node to which there is a link at ``address``, if there is one."""
        node, _ = self._processes.get(address, (None, ""))
        return node if self._links.is_connected(address) else None

    # --- the other side -------------------------------------------------------------------------

    def on_hello(self, hello: Hello) -> None:
        """Another node or a client has connected to this one."""
        if hello.role != PEER:
            return
        terms = decode_terms(hello.proof)
        if terms.process == self._process:
            self._ports.reached_itself_at(terms.address)
            raise NodeUnavailable("this node has reached itself")
        self._note_own_address(terms)
        if hello.cluster_id is not None and self._storage.cluster_id is None:
            raise NodeUnavailable("this node has no cluster yet: members have to wait")
        if not self._is_member:
            return
        self._second_cluster.on_hello(hello)
        if hello.cluster_id != self._storage.cluster_id:
            return
        node = hello.node or b""
        self._removal.on_hello(node, terms.standing)
        if node in self._membership.view.nodes:
            self._check_address(node, hello.name, terms.process, terms.peer_address)
            self._links.dial_again(self._membership.view.address_of(node))

    def on_welcome(self, address: str, welcome: Welcome) -> None:
        """The node at ``address`` has answered this node's hello."""
        if self._config.machine and self._storage.cluster_id is None:
            refuse_older_seed(welcome)
        terms = decode_terms(welcome.challenge)
        self.clusters[address] = welcome.cluster_id
        self._processes[address] = (welcome.node, terms.process)
        self._note_own_address(terms)
        if self._is_member and welcome.cluster_id == self._storage.cluster_id:
            view = self._membership.view
            expected = view.node_at(address)
            if expected not in (None, welcome.node) and welcome.node in view.nodes:
                self._check_address(welcome.node, welcome.name, terms.process, address)
                self._taken_over.add(address)

    def _check_address(self, node: bytes, name: str, its_process: str, address: str) -> None:
        """Take over a member's new address.

        Raises `WrongState` if another process of the member still answers at the one before.
        """
        view = self._membership.view
        known = view.address_of(node)
        if address in ("", known) or node == view.me:
            return
        is_running = self.answering_at(known) == node
        if is_running and self._processes[known][1] not in ("", its_process):
            raise WrongState(
                f"node {name} runs already, at {known}: the data directory of the one at"
                f" {address} is a copy of its directory. Stop one of them; a new node"
                " needs an empty directory"
            )
        if known:
            log.info("member has another address", node=name, address=address, before=known)
        self._membership.note_address(node, address)

    def _note_own_address(self, terms: Terms) -> None:
        """Publish this node's addresses again if another node has shown what they are."""
        if self._ports.reached_at(terms.address) and self._is_member:
            self._membership.set_addresses(self._ports.published)
