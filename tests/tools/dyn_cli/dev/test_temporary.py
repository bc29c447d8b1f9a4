"""How temporary clusters find ports, without node processes."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from dyn_cli.dev import temporary
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import free_base_port, reserve_ports, temporary_cluster
from dyn_cli.framework.failures import Refused


@pytest.mark.parametrize(
    ("first", "base"), [(22_500, 22_500), (22_501, 22_510), (31_990, 31_990), (40_000, 40_000)]
)
def test_the_base_port_is_never_below_the_first_port(monkeypatch, first, base):
    monkeypatch.setattr(temporary, "_is_free", lambda port: True)
    assert free_base_port(3, first=first) == base


def test_only_a_search_without_a_first_port_wraps_around(monkeypatch):
    monkeypatch.setattr(temporary, "_is_free", lambda port: port < 20_030)
    assert free_base_port(3) == 20_000
    with pytest.raises(Refused, match="no free ports from 22500"):
        free_base_port(3, first=22_500)


@pytest.mark.parametrize("is_seen_by_search", [True, False])
def test_reserved_ports_are_not_reserved_again(monkeypatch, is_seen_by_search):
    with ExitStack() as reservation:
        base = reserve_ports(reservation, 2)
        if not is_seen_by_search:  # As if both processes had searched at the same moment.
            monkeypatch.setattr(temporary, "_is_free", lambda port: True)
        assert reserve_ports(reservation, 1, first=base) >= base + 20


async def test_if_a_port_is_taken_at_the_last_moment_others_are_tried(tmp_path, monkeypatch):
    tried = []

    async def up(self):
        tried.append(self.addresses)
        if len(tried) == 1:
            raise Refused("n1 did not start: cannot listen on 127.0.0.1: address already in use")

    monkeypatch.setattr(DevCluster, "up", up)
    async with temporary_cluster(parent=tmp_path) as cluster:
        assert tried[1] == cluster.addresses
    assert set(tried[0]).isdisjoint(tried[1])
    assert list(tmp_path.iterdir()) == []


async def test_a_cluster_that_does_not_start_for_another_reason_is_not_tried_again(monkeypatch):
    async def up(self):
        raise Refused("n1 did not start: the disk is full")

    monkeypatch.setattr(DevCluster, "up", up)
    with pytest.raises(Refused, match="disk is full"):
        async with temporary_cluster():
            pass
