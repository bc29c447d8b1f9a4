"""Obtains a starting node's cluster state: from its disk, from a seed, or by founding a cluster.

The first case that applies is used:

1. The disk has a readable state. The node continues with that state.
2. The node has seeds. It joins a seed's cluster (see `dynamo_py.cluster.joining.joining`). If
   ``expect`` is set, it may instead be elected to found the cluster (see
   `dynamo_py.cluster.joining.founder_election`).
3. The node had seeds at an earlier start. It resumes joining with those seeds.
4. The data directory is new. The node founds a cluster.
5. Otherwise the node's cluster state is lost or damaged, and it refuses to start.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NoReturn

import msgspec

from dynamo_py.cluster.joining.address_book import AddressBook
from dynamo_py.cluster.joining.certified_address import CertifiedAddress
from dynamo_py.cluster.joining.founder_election import FounderElection, Voter
from dynamo_py.cluster.joining.joining import ask_to_join
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import announce_removal, removal_in
from dynamo_py.cluster.joining.second_cluster import refuse_second_cluster
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.maps.members import MEMBER
from dynamo_py.cluster.maps.regions import FIRST
from dynamo_py.cluster.state import ClusterState, founding_table, load, save, save_row
from dynamo_py.config import ZONE_CHARACTERS_MAX, NodeConfig
from dynamo_py.errors import Damaged, InvalidRequest, NodeUnavailable, StorageError, WrongState
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.environment import Sisters
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.engine import Space
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.peer.membership import Join, MemberEntry, Table

_SEEDS = b"seeds"
"""The key of the row that holds the seeds with which this node started to join a cluster."""
_OR_SALVAGE = ". If there is none, run `dyn-cli salvage`, or restore a backup"

log = get_logger("dynamo_py.cluster.joining.founding")


class FoundingContext(msgspec.Struct, frozen=True):
    """The collaborators that a node needs to talk to other nodes before it has a cluster."""

    links: Links
    voter: Voter
    ports: Ports
    accept: Callable[[], None]
    """Starts accepting connections from other nodes. Safe to call more than once."""
    on_wait: Callable[[str], None]
    """Called with the reasons each time that a seed has not admitted this node."""
    on_region_wait: Callable[[], None]
    """Called each time that a seed has no region for this node."""
    seeds: Seeds
    """Resolves the seeds. `initial_cluster_state` sets the seeds to use on this object."""
    address: CertifiedAddress
    sisters: Sisters


async def initial_cluster_state(
    config: NodeConfig,
    storage: NodeStorage,
    store: RowStore,
    peers: FoundingContext,
    random_: random.Random,
) -> ClusterState:
    """Return the cluster state for a starting node, joining or founding a cluster if necessary.

    Raises `WrongState` if a cluster rejects this node or its stored state is lost, and
    `NodeRemoved` if it was removed from its cluster. Raises `StorageError` if the stored state is
    damaged and there is no seed to fetch it from.
    """
    refuse_second_cluster(config, store)
    table = _stored_state(store, config)
    if table is None:
        peers.seeds.given = seeds = config.seeds or _earlier_seeds(store, config)
        if seeds:
            # Store the seeds first, because this node could be killed just after a seed admits it.
            await save_row(store, _SEEDS, msgspec.msgpack.encode(seeds))
            joined = await _join(config, storage, store, peers, random_)
            # `joined` is None if this node was elected to found the cluster.
            table = joined or _found_cluster(config, storage, store, random_)
        elif storage.cluster_id is None:
            table = _found_cluster(config, storage, store, random_)
        else:
            refuse_lost_state(config)
        # Store the state before marking the directory as belonging to the cluster. A node that is
        # stopped between the two steps then continues with this state. In the opposite order, it
        # would conclude that its state was lost.
        await save(store, table)
    removed = removal_in(table, storage.node_id)
    if removed is not None:
        # This node may have left, and been stopped before any other member found out.
        others = {*config.seeds, *AddressBook(store).addresses.values()}
        others.discard(peers.ports.published.peer)
        await announce_removal(peers.links, sorted(others), table)
        raise removed
    storage.join_cluster(table.cluster_id, storage.node_id)
    region = next((each.region for each in table.members if each.node == storage.node_id), FIRST)
    return ClusterState(store, table, region)


def refuse_lost_state(config: NodeConfig) -> NoReturn:
    """Raise `WrongState` for a member that has neither a cluster state nor a seed."""
    raise WrongState(
        f"{config.data_dir} belongs to a cluster, but its records are lost: start the"
        f" node with the peer address of another node as seed{_OR_SALVAGE}"
    ) from Damaged("the stored state of the cluster is missing")


def refuse_long_zone(config: NodeConfig) -> None:
    """Raise `InvalidRequest` if the seeds would reject the zone of a joining node."""
    if len(config.zone) > ZONE_CHARACTERS_MAX:
        raise InvalidRequest(
            f"{config.label('zone')}: longer than {ZONE_CHARACTERS_MAX} characters"
        )


def _stored_state(store: RowStore, config: NodeConfig) -> Table | None:
    """Return the stored state, or None if it is missing, or damaged but available from a seed."""
    try:
        return load(store)
    except Damaged as error:
        if not config.seeds:
            raise StorageError(
                "the stored state of the cluster is damaged: start the node with the peer address"
                f" of another node as seed{_OR_SALVAGE}"
            ) from error
        # Nothing is lost. This node's id still makes it a member, and the other nodes have every
        # change that it announced.
        log.error("the stored state of the cluster is damaged", reason=error.message)
        return None


def _earlier_seeds(store: RowStore, config: NodeConfig) -> tuple[str, ...]:
    """Return the seeds with which an earlier process started to join, or an empty tuple."""
    row = store.get(Space.META, 0, _SEEDS)
    if row is None:
        return ()
    if config.peer_listen is None:
        raise WrongState(
            f"{config.data_dir} belongs to a node that was joining a cluster: start it with an"
            " address for its peers, or start on an empty directory"
        )
    seeds = msgspec.msgpack.decode(row, type=tuple[str, ...])
    log.warning(
        "this node was joining a cluster, and goes on: to found one, use an empty directory",
        seeds=", ".join(seeds),
        directory=config.data_dir,
    )
    return seeds


def _found_cluster(
    config: NodeConfig, storage: NodeStorage, store: RowStore, random_: random.Random
) -> Table:
    """Found a cluster in which this node owns all partitions, and return its state."""
    in_sync_replicas = InSyncReplicas(store, config.partitions)
    for partition in range(config.partitions):
        # A new cluster has no data, so each replica is in sync without any source to copy from.
        in_sync_replicas.hold(partition, ())
    table = table_of_founder(config, storage.node_id, random_)
    directory = str(Path(config.data_dir).absolute())
    log.info(
        "cluster founded", cluster=config.cluster, id=table.cluster_id.hex(), directory=directory
    )
    return table


def table_of_founder(config: NodeConfig, node_id: bytes, random_: random.Random) -> Table:
    """Return the state of a new cluster, whose only member has this configuration and id."""
    return founding_table(
        cluster=config.cluster,
        cluster_id=random_.getrandbits(128).to_bytes(16, "big"),
        partitions=config.partitions,
        replicas=config.replicas,
        region=config.region,
        founder=MemberEntry(
            node=node_id,
            version=1,
            state=MEMBER,
            name=config.name,
            weight=config.weight,
            zone=config.zone,
            machine=config.machine,
        ),
    )


async def _join(
    config: NodeConfig,
    storage: NodeStorage,
    store: RowStore,
    peers: FoundingContext,
    random_: random.Random,
) -> Table | None:
    """Wait until a seed admits this node, and return the state of the seed's cluster. Return None
    if this node is elected to found the cluster instead."""
    refuse_long_zone(config)
    is_new = storage.cluster_id is None  # A member of a cluster must not vote to found another.
    await peers.seeds.refresh()
    if is_new and (peers.seeds.are_shared or config.expect):
        peers.accept()  # A seed may be this node, which it finds out by answering itself.
    logged: set[tuple[str, str]] = set()

    def on_wait(reasons: Mapping[str, str]) -> None:
        """Report why each seed has not admitted this node, and log each reason once.

        An empty key holds a reason that concerns all seeds.
        """
        if is_new:
            peers.accept()  # Nodes that are waiting for each other need to find that out.
        peers.on_wait("; ".join(f"{seed}: {why}" if seed else why for seed, why in reasons.items()))
        for seed, reason in reasons.items():
            if (seed, reason) not in logged:
                logged.add((seed, reason))
                log.warning("waiting for a seed", **({"seed": seed} if seed else {}), reason=reason)

    is_own = peers.ports.is_own_peer_address
    election = FounderElection(
        peers.voter,
        peers.links,
        peers.seeds,
        config.expect,
        is_own=is_own,
        random_=random_,
        region=config.region,
    )
    admitted = await ask_to_join(
        peers.links,
        peers.seeds,
        lambda: _join_request(config, storage, peers),
        on_wait=on_wait,
        on_region_wait=peers.on_region_wait,
        is_own=is_own,
        is_founder=election.is_founder if is_new and config.expect else None,
    )
    if admitted is None:
        return None
    table = admitted.table
    # Store the node id first, because the state is only usable with the id that it lists.
    storage.join_cluster(table.cluster_id, admitted.node)
    book = AddressBook(store)
    book.keep_levels(book.levels | admitted.levels)
    log.info("cluster joined", cluster=table.cluster, id=table.cluster_id.hex())
    return table


async def _join_request(config: NodeConfig, storage: NodeStorage, peers: FoundingContext) -> Join:
    """Return the request. Raises `NodeUnavailable` while peers would reject this node's address."""
    await peers.address.refresh()
    if reason := peers.address.why_rejected:
        raise NodeUnavailable(reason, outcome="not_applied")
    return Join(
        storage.node_id,
        config.name,
        config.zone,
        config.weight,
        peers.ports.published.peer,
        is_staged=config.stage,
        region=config.region,
        machine=config.machine,
        sisters=peers.sisters.read_ids(),
        has_default_machine=peers.sisters.have_default_machine,
        sister_names=peers.sisters.names,
    )
