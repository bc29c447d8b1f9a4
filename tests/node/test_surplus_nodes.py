"""Which directories above ``processes`` a server still runs."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest
from msgspec.structs import replace

from dynamo_py.cluster.maps.members import LEAVING, MEMBER, REMOVED
from dynamo_py.cluster.state import founding_table, state_row
from dynamo_py.config import NodeConfig
from dynamo_py.node.surplus_nodes import surplus_members
from dynamo_py.storage import process_lock
from dynamo_py.storage.directory import DATABASE_FILE, LOCK_FILE, NodeIdentity, write_identity
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.wire.peer.membership import MemberEntry

CLUSTER = b"c" * 16

# A test's process has other threads, unlike the supervisor that forks to read a directory.
pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def member(number, **changes):
    name, machine = (f"a-{number}", "a") if number > 1 else ("a", "")
    entry = MemberEntry(
        node=bytes([number]) * 16, version=1, state=MEMBER, name=name, weight=1, zone=""
    )
    return entry._replace(**{"machine": machine, **changes})


def store(folder, entry, known, cluster_id=CLUSTER):
    """Create the directory of ``entry``, whose cluster state lists the ``known`` members."""
    number = entry.node[0]
    directory = folder / (f"data-{number}" if number > 1 else "data")
    directory.mkdir()
    write_identity(directory, NodeIdentity(1, entry.node.hex(), cluster_id.hex(), "dynamo", 0))
    table = founding_table(
        cluster="dynamo", cluster_id=cluster_id, partitions=8, replicas=3, founder=known[0]
    )
    with closing(LoggedEngine(directory / DATABASE_FILE)) as engine:
        engine.apply([state_row(replace(table, members=known))])


def server(folder, *others):
    members = [member(1), *others]
    for entry in members:
        store(folder, entry, members)


def started(folder, processes=None, **settings):
    given = {"processes": "--processes"} if processes else {}
    settings = {"name": "a", "cluster": "dynamo", "processes": processes or 1, **settings}
    return surplus_members(NodeConfig(data_dir=str(folder / "data"), given=given, **settings))


def test_members_run_until_they_have_left_even_after_a_gap(tmp_path):
    server(tmp_path, member(2), member(3, state=REMOVED), member(5, state=LEAVING))
    assert started(tmp_path) == started(tmp_path, 1) == [2, 5]
    assert started(tmp_path, name="renamed") == [2, 5]
    assert started(tmp_path, 2) == [5]
    assert started(tmp_path, 5) == []


@pytest.mark.parametrize("changes", [{"machine": ""}, {"name": "b"}, {"name": "b-2"}])
def test_a_node_that_is_started_separately_is_left_alone(tmp_path, changes):
    server(tmp_path, member(2, **changes))
    assert started(tmp_path) == started(tmp_path, 1) == []
    assert not (tmp_path / "data-2" / LOCK_FILE).exists()


def test_a_node_of_another_cluster_is_left_alone(tmp_path):
    store(tmp_path, member(1), [member(1)])
    store(tmp_path, member(2), [member(2)], b"d" * 16)
    assert started(tmp_path, 1) == []


def test_a_directory_in_use_is_waited_for_only_if_processes_is_set(tmp_path):
    server(tmp_path, member(2))
    unlock = process_lock.lock(tmp_path / "data-2" / LOCK_FILE)
    try:
        assert (started(tmp_path), started(tmp_path, 1)) == ([], [2])
    finally:
        unlock()


def test_a_member_that_joined_while_the_first_node_was_down_runs(tmp_path):
    store(tmp_path, member(1), [member(1)])
    store(tmp_path, member(2), [member(1), member(2)])
    assert started(tmp_path) == [2]


def test_a_member_runs_after_the_first_directory_is_lost_unless_a_cluster_is_founded(tmp_path):
    server(tmp_path, member(2))
    shutil.rmtree(tmp_path / "data")
    assert started(tmp_path, seeds=("b:7701",)) == [2]
    assert started(tmp_path) == []


def test_damaged_stores_hide_a_member_only_if_nothing_else_points_to_it(tmp_path):
    server(tmp_path, member(2))
    (tmp_path / "data" / DATABASE_FILE).write_bytes(b"damaged" * 1000)
    assert started(tmp_path) == [2]
    (tmp_path / "data-2" / DATABASE_FILE).write_bytes(b"damaged" * 1000)
    assert (started(tmp_path), started(tmp_path, 1)) == ([], [2])
