"""A starting node takes its state from its disk or a seed, or founds a cluster."""

from __future__ import annotations

import random
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio

from dynamo_py.cluster.joining.address_book import AddressBook
from dynamo_py.cluster.joining.founder_election import Voter
from dynamo_py.cluster.joining.founding import FoundingContext, initial_cluster_state
from dynamo_py.cluster.joining.lasting_settings import ignored_settings
from dynamo_py.cluster.joining.removal import ANNOUNCE_S
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.cluster.maps.members import MEMBER, REMOVED
from dynamo_py.cluster.state import founding_table, load, save
from dynamo_py.config import NodeConfig, config_from_mapping
from dynamo_py.errors import (
    DiskFull,
    DynamoError,
    InvalidRequest,
    NodeRemoved,
    NodeUnavailable,
    StorageError,
    WrongState,
)
from dynamo_py.runtime.environment import NO_SISTERS, as_given
from dynamo_py.storage.engine import Space
from dynamo_py.storage.replica.voting import InSyncReplicas
from dynamo_py.wire.handshake import removed_error
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import Join, MemberEntry, Readmission

ME = b"m" * 16
FORMER = b"f" * 16
CONFIG = NodeConfig(name="n1", data_dir="/nowhere", partitions=8, weight=2, zone="z")


@dataclass
class Directory:
    node_id: bytes = ME
    cluster_id: bytes | None = None
    engine: Any = None

    def join_cluster(self, cluster_id: bytes, node_id: bytes) -> None:
        self.cluster_id, self.node_id = cluster_id, node_id


class Seed:
    """Links to one seed, which always gives the same answer."""

    def __init__(self, answer: Message) -> None:
        self.answer = answer
        self.asked: list[Message] = []

    async def wait_connected(self, address: str) -> None:
        await trio.lowlevel.checkpoint()

    async def ask(self, address: str, message: Message, *, wait_s: float) -> Message:
        await trio.lowlevel.checkpoint()
        self.asked.append(message)
        return self.answer

    def is_unauthenticated(self, address: str) -> bool:
        return False


def start(directory, store, config=CONFIG, links=None):
    ports = SimpleNamespace(
        published=SimpleNamespace(peer="host:1"), is_own_peer_address=lambda address: False
    )
    peers = FoundingContext(
        cast(Any, links),
        Voter(store, ME, "n1"),
        cast(Any, ports),
        accept=lambda: None,
        on_wait=lambda reason: None,
        on_region_wait=lambda: None,
        seeds=Seeds((), as_given),
        address=cast(Any, SimpleNamespace(refresh=trio.lowlevel.checkpoint, why_rejected="")),
        sisters=NO_SISTERS,
    )
    return initial_cluster_state(config, directory, store, peers, random.Random(1))


def refuse_the_state(store) -> None:
    """Have the store refuse the state of the cluster, and nothing else, until it is restarted."""
    real_submit = store.submit

    def submit(changes, on_commit, *, durable=False):
        if any(change.key == b"cluster" for change in changes):
            raise DiskFull("no room")
        real_submit(changes, on_commit, durable=durable)

    store.submit = submit


async def test_a_node_without_seeds_founds_a_cluster_and_owns_all_of_it(store):
    directory = Directory()
    state = await start(directory, store)
    assert set(state.table.owners) == {ME}
    assert (state.partitions, state.replicas) == (8, 3)
    (founder,) = state.members.entries
    assert (founder.name, founder.weight, founder.zone) == ("n1", 2, "z")
    assert directory.cluster_id == state.cluster_id
    in_sync_replicas = InSyncReplicas(store, 8)
    assert (len(in_sync_replicas.held()), in_sync_replicas.non_voting()) == (8, 0)
    assert load(store.restarted()) == state.message()


async def test_a_restarted_node_keeps_its_cluster_whatever_its_configuration_says(store):
    directory = Directory()
    before = await start(directory, store)
    changed = NodeConfig(name="n1", data_dir="/nowhere", partitions=16, seeds=("127.0.0.1:1",))
    after = await start(directory, store.restarted(), changed)
    assert after.message() == before.message()


async def test_given_settings_that_do_not_hold_are_named_with_both_values(store):
    state = await start(Directory(), store)
    fields = {"name": "n1", "data_dir": "d", "weight": 2, "partitions": 16, "machine": "n1"}
    warnings = ignored_settings(config_from_mapping(fields), state, ME)
    assert warnings == ["partitions is 8, not 16: it cannot be changed by a start"]
    assert ignored_settings(CONFIG, state, ME) == []


async def test_a_node_whose_records_are_lost_founds_no_second_cluster(store):
    directory = Directory(cluster_id=b"c" * 16)
    with pytest.raises(WrongState, match="its records are lost"):
        await start(directory, store)
    assert store.visible == {}


async def test_a_founding_that_could_not_be_stored_can_be_repeated(store):
    """The directory belongs to a cluster only once that cluster's state is stored."""
    directory = Directory()
    refuse_the_state(store)
    with pytest.raises(DiskFull):
        await start(directory, store)
    assert directory.cluster_id is None
    await start(directory, store.restarted())


async def test_a_node_stopped_after_storing_its_state_keeps_its_cluster(store):
    directory = Directory()
    before = await start(directory, store)
    directory.cluster_id = None
    after = await start(directory, store.restarted())
    assert after.cluster_id == before.cluster_id == directory.cluster_id


async def test_a_node_killed_while_joining_goes_on_joining_without_a_seed(store):
    config = msgspec.structs.replace(CONFIG, seeds=("seed:1",))
    silent = SilentLinks()
    with trio.move_on_after(0):
        await start(Directory(), store, config, silent)
    with trio.move_on_after(0.5):
        await start(Directory(), store.restarted(), CONFIG, silent)
    assert silent.dialled == {"seed:1"}
    assert load(store.restarted()) is None


async def test_a_node_that_was_joining_needs_a_port_for_its_peers(store):
    config = msgspec.structs.replace(CONFIG, seeds=("seed:1",))
    with trio.move_on_after(0.5):
        await start(Directory(), store, config, SilentLinks())
    alone = msgspec.structs.replace(CONFIG, peer_listen=None)
    with pytest.raises(WrongState, match="was joining a cluster"):
        await start(Directory(), store.restarted(), alone)


# --- removed --------------------------------------------------------------------------------------


class SilentLinks:
    """Links over which nobody answers, except by refusing the handshake."""

    def __init__(self, refused: DynamoError | None = None) -> None:
        self.refused = refused
        self.dialled: set[str] = set()

    async def wait_connected(self, address: str) -> None:
        self.dialled.add(address)
        await trio.sleep(1)
        raise NodeUnavailable("no route")

    def refusal(self, address: str) -> DynamoError | None:
        return self.refused


@pytest.mark.parametrize(
    ("refused", "after_s"),
    [(removed_error("dynamo", "n1"), 1), (WrongState("another"), ANNOUNCE_S)],
)
async def test_a_removed_node_ends_when_another_member_knows_or_none_answers_for_long(
    store, autojump_clock, refused, after_s
):
    mine = MemberEntry(ME, 3, REMOVED, "n1", 1, "")
    await save(store, msgspec.structs.replace(TABLE, members=[*TABLE.members, mine]))
    AddressBook(store).keep({FORMER: "host:3"})
    links, began = SilentLinks(refused), trio.current_time()
    with pytest.raises(NodeRemoved, match="start it on an empty directory"):
        await start(Directory(), store.restarted(), JOINING, links)
    assert links.dialled == {"host:2", "host:3"}
    assert trio.current_time() - began == pytest.approx(after_s)


# --- joining ------------------------------------------------------------------------------------


TABLE = founding_table(
    cluster="dynamo",
    cluster_id=b"i" * 16,
    partitions=8,
    replicas=3,
    founder=MemberEntry(FORMER, 1, MEMBER, "n1", 1, ""),
)
JOINING = msgspec.structs.replace(CONFIG, seeds=("host:2",))


async def test_a_node_with_seeds_joins_their_cluster(store):
    directory, seed = Directory(), Seed(TABLE)
    state = await start(directory, store, JOINING, seed)
    assert seed.asked == [Join(ME, "n1", "z", 2, "host:1")]
    assert state.message() == TABLE == load(store.restarted())
    assert (directory.cluster_id, directory.node_id) == (TABLE.cluster_id, ME)
    assert InSyncReplicas(store, 8).held() == []


async def test_a_node_with_a_zone_that_no_member_accepts_does_not_try_to_join(store):
    seed, config = Seed(TABLE), msgspec.structs.replace(JOINING, zone="z" * 257)
    with pytest.raises(InvalidRequest, match="zone: longer than 256 characters"):
        await start(Directory(), store, config, seed)
    assert not seed.asked


async def test_a_node_that_lost_its_directory_gets_its_former_id_back(store):
    directory = Directory()
    state = await start(directory, store, JOINING, Seed(Readmission(FORMER, TABLE)))
    assert (directory.cluster_id, directory.node_id) == (TABLE.cluster_id, FORMER)
    assert load(store.restarted()) == state.message()
    assert InSyncReplicas(store, 8).held() == []


async def test_a_node_stopped_before_storing_the_state_joins_again_by_its_former_id(store):
    directory = Directory()
    refuse_the_state(store)
    with pytest.raises(DiskFull):
        await start(directory, store, JOINING, Seed(Readmission(FORMER, TABLE)))
    seed = Seed(TABLE)
    await start(directory, store.restarted(), JOINING, seed)
    assert seed.asked == [Join(FORMER, "n1", "z", 2, "host:1")]
    assert directory.node_id == FORMER


async def test_a_damaged_state_is_fetched_from_a_seed(store):
    directory = Directory(cluster_id=TABLE.cluster_id)
    store.damaged.add((Space.META, 0, b"cluster"))
    seed = Seed(TABLE)
    state = await start(directory, store, JOINING, seed)
    assert seed.asked == [Join(ME, "n1", "z", 2, "host:1")]
    assert state.message() == TABLE
    assert directory.node_id == ME


async def test_a_damaged_state_stops_a_node_without_seeds(store):
    store.damaged.add((Space.META, 0, b"cluster"))
    with pytest.raises(StorageError, match="is damaged: start the node with the peer address"):
        await start(Directory(cluster_id=TABLE.cluster_id), store)
    assert store.visible == {}
