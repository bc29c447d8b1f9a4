"""The meters of `bench.fleet` count correctly, and all its rows run."""

from __future__ import annotations

from collections import Counter

import pytest
import trio

from bench.fleet import rows, strong
from bench.fleet.__main__ import measure, tables
from bench.fleet.meters import Interval, TrafficMeter, WorkClock, cost_above
from dynamo_py.wire.frames import REPLY, encode_frame
from dynamo_py.wire.messages import DECLARED
from dynamo_py.wire.peer.membership import GetTable, Table


@pytest.mark.parametrize("piece_bytes", [1, 31, 1000])
def test_frames_count_under_their_request_however_they_are_split(piece_bytes):
    asked = b"".join(encode_frame(DECLARED[GetTable].number, b"?", request_id=n) for n in (1, 2))
    reply = encode_frame(DECLARED[Table].number, bytes(50), flags=REPLY, request_id=2)

    async def main():
        meter = TrafficMeter(WorkClock())
        with meter.measuring() as work:
            for source, target, data in (("a", "b", asked), ("b", "a", reply)):
                for start in range(0, len(data), piece_bytes):
                    meter.on_send(source, target, data[start : start + piece_bytes])
        return work

    work = trio.run(main)
    assert (work.bytes, work.messages) == ({"GetTable": len(asked + reply)}, {"GetTable": 3})


def test_the_cost_at_rest_is_subtracted():
    rest = Interval(Counter(Gossip=1000), Counter(Gossip=10), cpu_s=10, virtual_s=10)
    work = Interval(Counter(Gossip=300, Put=40), Counter(Gossip=4, Put=4), cpu_s=2.1, virtual_s=2)
    assert cost_above(rest, work, 2)[:4] == (70, 20, 3, None)


@pytest.mark.slow
def test_every_row_is_measured(monkeypatch):
    monkeypatch.setattr(rows, "REQUESTS", 5)
    monkeypatch.setattr(rows, "JOIN_REQUESTS_PER_S", 10)
    monkeypatch.setattr(strong, "SAMPLES", 2)
    measured = measure(4, 16, rows.ROWS, 1, print)
    assert all(measured[name].cost.bytes for name in rows.ROWS)
    assert measured["delete"].figures["bytes of all nodes, first use"]
    assert "| `join`: failed requests | 0 |" in tables({4: measured})
