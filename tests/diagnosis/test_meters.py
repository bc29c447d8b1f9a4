"""The meters of the clients' hosts and of the distances between regions."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from dynamo_py.node.vitals import client_hosts, distances
from dynamo_py.node.vitals.client_hosts import ClientHostMeter
from dynamo_py.node.vitals.distances import DistanceMeter
from dynamo_py.runtime.environment import PathStats
from dynamo_py.wire.client.vitals import ClientHost, RegionTrip


@dataclass(eq=False)
class Counted:
    remote: str
    stats: PathStats = field(default_factory=lambda: PathStats(1000, 500))
    reads: int = 0

    def path_stats(self):
        self.reads += 1
        return self.stats


@pytest.mark.parametrize(
    ("steps", "packets", "lost"),
    [
        pytest.param([(50, 4)] * 3, 150, 12, id="lasting"),
        pytest.param([(50, 4)] * 3 + [(50, 0)] * 6, 300, 0, id="over"),
        pytest.param([(50, 5), (2, 2), (1, 1), (1, 1)], 50, 0, id="the host has vanished"),
        pytest.param([(50, 4)] * 3 + [(0, -12)], 150, 0, id="the packets had arrived"),
    ],
)
def test_only_recent_and_recurring_losses_count(steps, packets, lost):
    connection = Counted("[::1]:9")
    meter = ClientHostMeter(lambda: [connection])
    meter.sample()
    for sent, repeated in steps:
        before = connection.stats
        connection.stats = PathStats(before.packets + sent, before.lost + repeated)
        meter.sample()
    assert meter.report() == [ClientHost("::1", 1, packets, lost)]


def test_all_connections_are_counted_but_the_work_and_the_report_are_bounded():
    connections = [Counted(f"h{min(number, 600)}:1") for number in range(1000)]
    meter = ClientHostMeter(lambda: connections)
    meter.sample()
    assert sum(each.reads for each in connections) == client_hosts.MEASURED_MAX
    assert len(meter.report()) == client_hosts.REPORTED_MAX + 1
    assert sum(each.connections for each in meter.report()) == 1000
    assert ClientHost("h600", 400, 0, 0) in meter.report()


def test_a_host_with_many_connections_does_not_keep_another_from_being_measured():
    connections = [*(Counted("many:1") for _ in range(1000)), Counted("few:1")]
    meter = ClientHostMeter(lambda: connections)
    meter.sample()
    meter.sample()
    assert connections[-1].reads == 1


def test_a_longer_route_becomes_the_usual_one_after_an_hour():
    meter = DistanceMeter()
    meter.sample({"us": [0.08, 0.08, 2.0], "asia": [0.2]})
    meter.sample({"us": [], "asia": [0.2]})
    for _ in range(distances.SAMPLES_MAX - 1):
        meter.sample({"us": [0.4]})
    assert meter.report() == [RegionTrip("us", 400, 80)]
    meter.sample({"us": [0.4]})
    assert meter.report() == [RegionTrip("us", 400, 400)]
