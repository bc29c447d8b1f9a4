"""Measures the connections of each host from which clients connect, and their packet loss.

A lost packet delays a request by 200 ms or more, but the node has answered that request quickly.
Only the kernel's counters show the delay, for every kind of client.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from heapq import nlargest
from typing import NamedTuple

from dynamo_py.node.vitals.links import SAMPLES_MAX
from dynamo_py.runtime.environment import Connection, PathStats
from dynamo_py.server.clients.client_loads import client_at
from dynamo_py.wire.client.vitals import ClientHost

MEASURED_MAX = 512
"""Maximum number of connections whose counters are read for one sample. The hosts share it."""
LOSSY_SAMPLES_MIN = 3
"""Losses count only if they occur in this many samples. A host that vanishes also loses the packets
that were in flight, but only once."""
REPORTED_MAX = 8
"""Maximum number of hosts in a report, for each of the two rankings."""


class _Sample(NamedTuple):
    packets: Counter[str]
    lost: Counter[str]


class ClientHostMeter:
    """Measures the open connections of one node's clients. Call `sample` at regular intervals."""

    def __init__(self, connections: Callable[[], Iterable[Connection]]) -> None:
        self._connections = connections
        self._open: Counter[str] = Counter()
        self._counters: dict[Connection, PathStats] = {}
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)

    def sample(self) -> None:
        """Count each host's connections, and their packets since the previous sample."""
        before, self._counters = self._counters, {}
        per_host_max = max(1, MEASURED_MAX // max(1, len(self._open)))
        self._open = Counter()
        sample = _Sample(Counter(), Counter())
        for connection in self._connections():
            _, host = client_at(None, connection.remote)
            self._open[host] += 1
            if self._open[host] > per_host_max or len(self._counters) >= MEASURED_MAX:
                continue
            now = self._counters[connection] = connection.path_stats()
            first = before.get(connection, now)
            packets, lost = now.packets - first.packets, now.lost - first.lost
            if packets > lost:  # Otherwise the kernel has only repeated old data.
                sample.packets[host] += packets
                sample.lost[host] += lost
        self._samples.append(sample)

    def report(self) -> list[ClientHost]:
        """Return the hosts with the most connections or losses, and one entry for all others."""
        hosts = [self._measured(host) for host in sorted(self._open)]
        lossy = (each for each in hosts if each.lost)
        shown = {
            *nlargest(REPORTED_MAX, hosts, key=lambda each: each.connections),
            *nlargest(REPORTED_MAX, lossy, key=lambda each: each.lost / each.packets),
        }
        if others := self._open.total() - sum(each.connections for each in shown):
            shown.add(ClientHost("", others, 0, 0))
        return sorted(shown)

    def _measured(self, host: str) -> ClientHost:
        packets = sum(each.packets[host] for each in self._samples)
        # The count can fall, because the kernel may learn later that a packet had arrived.
        losses = [each.lost[host] for each in self._samples]
        is_lasting = sum(lost > 0 for lost in losses) >= LOSSY_SAMPLES_MIN
        return ClientHost(host, self._open[host], packets, max(0, sum(losses)) * is_lasting)
