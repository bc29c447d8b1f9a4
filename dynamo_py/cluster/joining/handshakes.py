"""Identifies this node in handshakes with other nodes, and learns addresses from the handshakes.

A handshake can reveal three things:

- The address at which other nodes reach this node. The node publishes this address if it listens on
  all network interfaces.
- The new address of a member that has moved. This node uses the new address from then on.
- Two running processes with the same node id, which means that one of them runs on a duplicate of
  the other's data directory. The process that connected later is rejected.
"""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.cluster.joining.joining import refuse_older_seed, refuse_seed_without_regions
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import Removal
from dynamo_py.cluster.joining.second_cluster import SecondCluster
from dynamo_py.cluster.maps.regions import DEFAULT_NAME
from dynamo_py.cluster.membership import Membership
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable, WrongState
from dynamo_py.net.links.links import OTHER_NODE, Links
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.node_storage import NodeStorage, directory_of
from dynamo_py.wire.client.values import EVERYWHERE
from dynamo_py.wire.handshake import PEER, Identity, hello_from_peer
from dynamo_py.wire.levels import (
    EARLIER_PARTITIONS_MAX,
    LEVEL_WITH_ACCESS,
    LEVEL_WITH_FIELDS,
    LEVEL_WITH_LOST_MACHINES,
    LEVEL_WITH_MACHINES,
    LEVEL_WITH_MANY_PARTITIONS,
    LEVEL_WITH_NEIGHBOURHOODS,
    LEVEL_WITH_REGIONS,
    LEVEL_WITH_SHARED_HOLDS,
    LEVEL_WITH_TRANSACTIONS,
    LEVEL_WITH_ZONE_SPREAD,
    Terms,
    decode_terms,
)
from dynamo_py.wire.messages import Hello, Welcome

log = get_logger("dynamo_py.cluster.joining.handshakes")


class Handshakes:
    """Handles this node's handshakes with other nodes. Its methods raise an error to reject a
    node."""

    def __init__(
        self,
        config: NodeConfig,
        storage: NodeStorage,
        removal: Removal,
        ports: Ports,
        process: str,
    ) -> None:
        """``process`` is an identifier that differs each time that this node starts."""
        self._config = config
        self._storage = storage
        self._removal = removal
        self._ports = ports
        self._process = process
        self.clusters: dict[str, bytes | None] = {}
        """The cluster id of the node at each address; None if it had none at the last handshake."""
        self._processes: dict[str, tuple[bytes, str]] = {}
        """For each address, the node id and process identifier from the last handshake."""
        self._taken_over: set[str] = set()
        """Addresses at which a different member than expected has just answered. The link is then
        closed, but the new address that it revealed stays valid."""
        self._is_member = False
        self._membership: Membership
        self._links: Links
        self._second_cluster: SecondCluster

    def join(self, membership: Membership, links: Links, second_cluster: SecondCluster) -> None:
        """Start acting as a cluster member. Until then, handshakes only reveal this node's
        address."""
        self._is_member = True
        self._membership, self._links = membership, links
        self._second_cluster = second_cluster

    def keep(self, addresses: Collection[str]) -> None:
        """Discard the handshake results for all addresses except ``addresses``, which have
        links."""
        self.clusters = {at: found for at, found in self.clusters.items() if at in addresses}
        self._processes = {at: found for at, found in self._processes.items() if at in addresses}

    def on_link_made(self, address: str) -> None:
        """Handle a new link to the node at ``address``."""
        if self._is_member:
            self._membership.link_made(address)

    def on_link_lost(self, address: str) -> None:
        """Handle a link to ``address`` that was lost or could not be established."""
        if self._is_member:
            has_moved_there = address in self._taken_over
            self._taken_over.discard(address)
            self._membership.link_lost(address, has_moved_there=has_moved_there)

    # --- this node's side -----------------------------------------------------------------------

    def identity(self) -> Identity:
        """Return the identity that this node presents in handshakes."""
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
            self._region_name,
        )

    @property
    def _region_name(self) -> str:
        """The name of this node's region, or an empty string until the node has joined."""
        if not self._is_member:
            return ""
        view = self._membership.view
        return view.regions[view.region].name

    @property
    def _peer_level_min(self) -> int:
        """The lowest protocol level that another node must support to be accepted.

        It is the level of the newest feature that the cluster or this node's data already uses.
        """
        level = max(
            LEVEL_WITH_SHARED_HOLDS if self.has_shared_holds else 0,
            LEVEL_WITH_TRANSACTIONS if self._has_transactions else 0,
            LEVEL_WITH_FIELDS if self._storage.has_fields else 0,
        )
        if not self._is_member:
            return level
        view = self._membership.view
        # A node from before regions would reject every write that it coordinates in a bucket with
        # w="everywhere".
        has_everywhere = any(entry.properties.w == EVERYWHERE for entry in view.buckets.entries)
        return max(
            level,
            LEVEL_WITH_LOST_MACHINES if view.regions.has_lost_machines else 0,
            LEVEL_WITH_NEIGHBOURHOODS if view.members.has_neighbourhoods else 0,
            LEVEL_WITH_REGIONS if view.regions.entries or has_everywhere else 0,
            LEVEL_WITH_ACCESS if view.access.entries else 0,
            LEVEL_WITH_MACHINES if view.members.machines else 0,
            LEVEL_WITH_MANY_PARTITIONS if view.ring.partitions > EARLIER_PARTITIONS_MAX else 0,
            LEVEL_WITH_ZONE_SPREAD if view.members.spreads_over_zones else 0,
        )

    @property
    def has_shared_holds(self) -> bool:
        """Whether the cluster or this node's data may have records with several intents."""
        is_announced = self._is_member and self._membership.view.members.has_shared_holds
        directory = directory_of(self._storage)
        return is_announced or (directory is not None and directory.identity.has_shared_holds)

    @property
    def _has_transactions(self) -> bool:
        is_announced = self._is_member and self._membership.view.members.has_transactions
        return is_announced or self._storage.has_transactions

    @property
    def _has_neighbourhoods(self) -> bool:
        return self._is_member and self._membership.view.members.has_neighbourhoods

    def hello(self, address: str) -> Hello:
        """Return the `Hello` that this node sends when it connects to ``address``.

        If a member is expected there, the `Hello` includes its name, watermark and progress. With
        them, the receiver can detect that it has lost or rolled back its disk (`SecondCluster`).
        """
        member = self.node_at(address)
        identity, standing = self.identity(), self._removal.standing_for(address)
        if member is None:
            return hello_from_peer(identity, address, standing=standing)
        if address in self._links.guessed:
            # Any node may have that endpoint now, and must not take these facts to be about itself.
            return hello_from_peer(identity)
        name = self._membership.view.name_of(member)
        return hello_from_peer(
            identity,
            address,
            name,
            standing,
            self._second_cluster.watermark_of(member),
            progress=self._membership.progress_of(member),
        )

    def node_at(self, address: str) -> bytes | None:
        """Return the member that is expected to answer at ``address``, or None if unknown."""
        return self._membership.view.node_at(address) if self._is_member else None

    def answering_at(self, address: str) -> bytes | None:
        """Return the node that this node is currently connected to at ``address``, or None."""
        return self.last_found_at(address) if self._links.is_connected(address) else None

    def last_found_at(self, address: str) -> bytes | None:
        """Return the node that answered the latest handshake at ``address``, or None."""
        node, _ = self._processes.get(address, (None, ""))
        return node

    def member_found_at(self, address: str) -> bytes | None:
        """Like `last_found_at`, but return None for a node that is not in this node's cluster."""
        is_same_cluster = self.clusters.get(address) == self._storage.cluster_id
        return self.last_found_at(address) if is_same_cluster else None

    # --- the other side -------------------------------------------------------------------------

    def on_hello(self, hello: Hello, remote: str) -> None:
        """Handle the `Hello` of a node or client that has connected from ``remote``."""
        if hello.role != PEER:
            return
        # The sender's parameters, such as its process identifier, travel in the field `proof`.
        terms = decode_terms(hello.proof)
        if terms.process == self._process:
            self._ports.reached_itself_at(terms.address)
            raise NodeUnavailable("this node has reached itself")
        self._learn_own_address(terms)
        if hello.cluster_id is not None and self._storage.cluster_id is None:
            raise NodeUnavailable("this node has no cluster yet: members have to wait")
        if not self._is_member:
            return
        self._second_cluster.on_hello(hello)
        # The remaining steps concern only nodes of this node's cluster.
        if hello.cluster_id != self._storage.cluster_id:
            return
        node = hello.node or b""
        self._second_cluster.on_member_hello(node, hello.name, terms)
        # If both nodes have removed each other, their ranks (`standing`) decide which of them
        # exits.
        self._removal.on_hello(node, terms.standing)
        if node in self._membership.view.nodes:
            self._check_address(node, hello.name, terms.process, terms.peer_address)
            # The member is evidently up, so do not wait for the backoff of the link to it.
            self._links.called_from(self._membership.view.address_of(node), remote)

    def on_welcome(self, address: str, welcome: Welcome) -> None:
        """Handle the reply of the node at ``address`` to this node's `Hello`."""
        is_guessed = self._is_member and address in self._links.guessed
        if is_guessed and welcome.node != self.node_at(address):
            # That node has got the member's old IP address. It has not moved to the member's name.
            raise NodeUnavailable(OTHER_NODE)
        # A node that has yet to join must not use a seed that would ignore its machine or region.
        if self._config.machine and self._storage.cluster_id is None:
            refuse_older_seed(welcome)
        if self._config.region not in ("", DEFAULT_NAME) and self._storage.cluster_id is None:
            refuse_seed_without_regions(welcome)
        # The sender's parameters, such as its protocol level, travel in the field `challenge`.
        terms = decode_terms(welcome.challenge)
        if terms.level < LEVEL_WITH_TRANSACTIONS and self._has_transactions:
            # Otherwise, that node would store this node's intents and answer its requests.
            raise NodeUnavailable(f"the cluster uses transactions: upgrade node {welcome.name}")
        if terms.level < LEVEL_WITH_SHARED_HOLDS and self.has_shared_holds:
            raise NodeUnavailable(f"the cluster uses shared holds: upgrade node {welcome.name}")
        if terms.level < LEVEL_WITH_NEIGHBOURHOODS and self._has_neighbourhoods:
            raise NodeUnavailable(f"the cluster uses neighbourhoods: upgrade node {welcome.name}")
        has_lost_machines = self._is_member and self._membership.view.regions.has_lost_machines
        if terms.level < LEVEL_WITH_LOST_MACHINES and has_lost_machines:
            raise NodeUnavailable(f"the cluster has lost machines: upgrade node {welcome.name}")
        self.clusters[address] = welcome.cluster_id
        self._processes[address] = (welcome.node, terms.process)
        self._learn_own_address(terms)
        if self._is_member and welcome.cluster_id == self._storage.cluster_id:
            # This rejects the link if this node is a founder whose directory was rolled back.
            self._second_cluster.on_member_welcome()
            view = self._membership.view
            expected = view.node_at(address)
            if expected not in (None, welcome.node) and welcome.node in view.nodes:
                # Either that member has moved to this address, or a wrong DNS record leads to it.
                # The address that it advertises tells which. Releases before 0.7 do not send it.
                advertised = terms.peer_address or address
                self._check_address(welcome.node, welcome.name, terms.process, advertised)
                self._taken_over.add(address)

    def _check_address(self, node: bytes, name: str, its_process: str, address: str) -> None:
        """Record a member's new address, if it has changed.

        Raises `WrongState` if another process of that member still answers at the old address, or
        if this node first has to open a link to find that out.
        """
        view = self._membership.view
        known = view.address_of(node)
        if address in ("", known) or node == view.me:
            return
        links = self._links
        # In a large cluster, the old address may lack a link only because none was needed.
        if view.is_up(node) and links.is_reachable(known) and not links.is_connected(known):
            links.open(known)
            raise WrongState(
                f"node {name} seems to be running at {known}. If it has moved to {address}, it will"
                " be accepted shortly. Otherwise, one data directory is a copy of the other: stop"
                " one of the two nodes"
            )
        is_running = self.answering_at(known) == node
        # Compare the process at the old address with the new one. "" means that it sent no
        # identifier.
        if is_running and self._processes[known][1] not in ("", its_process):
            raise WrongState(
                f"node {name} runs already, at {known}: the data directory of the one at"
                f" {address} is a copy of its directory. Stop one of them; a new node"
                " needs an empty directory"
            )
        if known:
            log.info("member has another address", node=name, address=address, before=known)
        self._membership.record_address(node, address)

    def _learn_own_address(self, terms: Terms) -> None:
        """Republish this node's addresses if the handshake has revealed a new host for this
        node."""
        if self._ports.reached_at(terms.address) and self._is_member:
            self._membership.set_addresses(self._ports.published)
