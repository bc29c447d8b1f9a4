"""The cluster state with which a node starts: from its disk, from a seed, or newly founded.

the disk has a readable state      go on with it
otherwise, the node has seeds      join the cluster of a seed (`dynamo_py.cluster.joining.joining`);
with
                                   ``expect``, found it if this node is elected to
                                   (`dynamo_py.cluster.joining.founder_election`)
otherwise, it had seeds before     go on joining with those
otherwise, the directory is new    found a cluster
otherwise                          refuse to start: its records are lost or damaged
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from dynamo_py.cluster.joining.address_book import AddressBook
from dynamo_py.cluster.joining.founder_election import FounderElection, Voter
from dynamo_py.cluster.joining.joining import ask_to_join
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.removal import announce_removal, removal_in
from dynamo_py.cluster.joining.second_cluster import refuse_second_cluster
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.maps.members import MEMBER
from dynamo_py.cluster.state import ClusterState, founding_table, load, save, save_row
from dynamo_py.config import ZONE_CHARACTERS_MAX, NodeConfig
from dynamo_py.errors import Damaged, InvalidRequest, StorageError, WrongState
from dynamo_py.net.links.links import Links
from dynamo_py.observability.log import get_logger
from dynamo_py.replica.store import RowStore
from dynamo_py.replica.voting import VotingCopies
from dynamo_py.storage.engine import Space
from dynamo_py.storage.node_storage import NodeStorage
from dynamo_py.wire.peer.membership import Join, MemberEntry, Table

_SEEDS = b"seeds"
"""The key of the row that holds the seeds with which this node has begun to join."""

log = get_logger(__name__)


class FoundingContext(msgspec.Struct, frozen=True):
    """What a node without a cluster needs in order to deal with other nodes."""

    links: Links
    voter: Voter
    ports: Ports
    accept: Callable[[], None]
    """Begins to answer other nodes; safe to call more than once."""
    on_wait: Callable[[str], None]
    """Gets the reasons each time when a seed has not let this node in."""
    seeds: Seeds
    """Gets the seeds by which this node joins."""


async def initial_cluster_state(
    config: NodeConfig,
    storage: NodeStorage,
    store: RowStore,
    peers: FoundingContext,
    random_: random.Random,
) -> ClusterState:
    """The state to start with.

    Raises `WrongState` if a cluster refuses this node or its records are lost, `NodeRemoved` if it
    was removed from its cluster, and `StorageError` if the stored state is damaged and there is no
    seed to fetch it from.
    """
    refuse_second_cluster(config, store)
    table = _stored(store, config)
    if table is None:
        peers.seeds.given = seeds = config.seeds or _seeds_before(store, config)
        if seeds:
            # First: a seed may let this node in just before it is killed.
            await save_row(store, _SEEDS, msgspec.msgpack.encode(seeds))
            joined = await _join(config, storage, peers, random_)
            table = joined or _found(config, storage, store, random_)
        elif storage.cluster_id is None:
            table = _found(config, storage, store, random_)
        else:
            raise WrongState(
                f"{config.data_dir} belongs to a cluster, but its records are lost: start the"
                " node with the peer address of another node as seed"
            )
        # Before the directory is marked as the cluster's: a node that is stopped in between goes on
        # with this state. The other way round it would find its records lost.
        await save(store, table)
    removed = removal_in(table, storage.node_id)
    if removed is not None:
        others = {*config.seeds, *AddressBook(store).addresses.values()}
        others.discard(peers.ports.published.peer)
        await announce_removal(peers.links, sorted(others), table)
        raise removed
    storage.join_cluster(table.cluster_id, storage.node_id)
    return ClusterState(store, table)


def _stored(store: RowStore, config: NodeConfig) -> Table | None:
    """The state on this node's disk; None if there is none, or if a seed can replace it."""
    try:
        return load(store)
    except Damaged as error:
        if not config.seeds:
            raise StorageError(
                "the stored state of the cluster is damaged: start the node with the peer address"
                " of another node as seed"
            ) from error
        # Nothing is lost: this node is a member by its id, and others know all that it announced.
        log.error("the stored state of the cluster is damaged", reason=error.message)
        return None


def _seeds_before(store: RowStore, config: NodeConfig) -> tuple[str, ...]:
    """The seeds with which an earlier process began to join; empty if none did."""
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


def _found(
    config: NodeConfig, storage: NodeStorage, store: RowStore, random_: random.Random
) -> Table:
    """Found a cluster, of which this node owns everything."""
    voting_copies = VotingCopies(store, config.partitions)
    for partition in range(config.partitions):
        voting_copies.hold(partition, ())
    cluster_id = random_.getrandbits(128).to_bytes(16, "big")
    directory = Path(config.data_dir).absolute()
    log.info(
        "cluster founded", cluster=config.cluster, id=cluster_id.hex(), directory=str(directory)
    )
    return founding_table(
        cluster=config.cluster,
        cluster_id=cluster_id,
        partitions=config.partitions,
        replicas=config.replicas,
        founder=MemberEntry(
            storage.node_id,
            1,
            MEMBER,
            config.name,
            config.weight,
            config.zone,
            machine=config.machine,
        ),
    )


async def _join(
    config: NodeConfig,
    storage: NodeStorage,
    peers: FoundingContext,
    random_: random.Random,
) -> Table | None:
    """Wait until a seed lets this node into its cluster; return the state of that cluster.

    None: this node is elected to found it.
    """
    if len(config.zone) > ZONE_CHARACTERS_MAX:
        raise InvalidRequest(
            f"{config.label('zone')}: longer than {ZONE_CHARACTERS_MAX} characters"
        )
    is_new = storage.cluster_id is None  # Else it must not vote for another cluster.
    await peers.seeds.refresh()
    if is_new and (peers.seeds.are_shared or config.expect):
        peers.accept()  # One of the addresses may be its own, which its answer shows.

    def request() -> Join:
        return Join(
            storage.node_id,
            config.name,
            config.zone,
            config.weight,
            peers.ports.published.peer,
            is_staged=config.stage,
            machine=config.machine,
        )

    logged: set[tuple[str, str]] = set()

    def on_wait(reasons: Mapping[str, str]) -> None:
        if is_new:
            peers.accept()  # Nodes that wait for each other must learn that.
        peers.on_wait("; ".join(f"{seed}: {why}" if seed else why for seed, why in reasons.items()))
        for seed, reason in reasons.items():
            if (seed, reason) not in logged:
                logged.add((seed, reason))
                log.warning("waiting for a seed", **({"seed": seed} if seed else {}), reason=reason)

    is_own = peers.ports.is_own_peer_address
    election = FounderElection(
        peers.voter, peers.links, peers.seeds, config.expect, is_own=is_own, random_=random_
    )
    admitted = await ask_to_join(
        peers.links,
        peers.seeds,
        request,
        on_wait=on_wait,
        is_own=is_own,
        is_founder=election.is_founder if is_new and config.expect else None,
    )
    if admitted is None:
        return None
    table = admitted.table
    # Before the state is stored, because it is of use only together with the id that it names.
    storage.join_cluster(table.cluster_id, admitted.node)
    log.info("cluster joined", cluster=table.cluster, id=table.cluster_id.hex())
    return table
