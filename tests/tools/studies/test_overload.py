"""The overload study makes valid calls, counts their results, and notices each missed target."""

from __future__ import annotations

import asyncio
import math
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from dynamo_py.aio import open_store
from dynamo_py.errors import DeadlineExceeded, Overloaded
from ports import free_ports
from studies.overload import loads
from studies.overload.http_client import BUCKET, HttpPool
from studies.overload.kinds import KINDS, VALUE, StoreCalls
from studies.overload.loads import Burst, OfferedLoad, OpenLoop, Tally
from studies.overload.plot import Curve, CurvePoint, draw
from studies.overload.trials import SpikeFigures, SpikeTrial, judge_spike

HALF = Tally(seconds=1, served=100, started=300, succeeded=100, not_applied=200)
CALM = Tally(seconds=1, started=50, succeeded=50)
FAILING = replace(CALM, succeeded=49)
HEALTHY = SpikeFigures(100, [HALF, HALF], CALM, CALM, CALM, [50, 90, 91], [50, 90, 91])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"halves": [HALF, replace(HALF, served=69)]}, "goodput"),
        ({"halves": [replace(HALF, not_applied=160), HALF]}, "unknown"),
        ({"halves": [HALF, replace(HALF, started=280, not_applied=180)]}, "could not keep up"),
        ({"later": FAILING}, "after the recovery"),
        ({"light": FAILING}, "light client"),
        ({"status": FAILING}, "status"),
        ({"node_mb": [50, 60, 70]}, "memory of the nodes"),
        ({"client_mb": [50, 60, 70]}, "memory of the client"),
    ],
)
def test_each_fault_misses_its_own_target(change, words):
    verdict = judge_spike("put", SpikeTrial(3, 300, 1, kills=False), HEALTHY._replace(**change))
    (missed,) = (each for each in verdict.objectives if not each.is_met)
    assert words in missed.name


@pytest.mark.parametrize("phase", [Burst(8, keys=4), OpenLoop(512, 1 / 64)])
def test_a_call_that_never_ends_delays_no_other_and_counts_as_unknown(phase, monkeypatch):
    monkeypatch.setattr(loads, "DRAIN_S_MAX", 0.01)

    async def call(number):
        if number % 4 == 0:
            await asyncio.Event().wait()
        if number % 4 == 1:
            raise Overloaded("busy", outcome="not_applied")
        if number % 4 == 2:
            raise DeadlineExceeded("late", outcome="unknown")

    async def main():
        return await OfferedLoad(call).run([phase])

    (tally,) = asyncio.run(main())
    assert (tally.started, tally.succeeded, tally.not_applied, tally.unknown) == (8, 2, 2, 4)
    assert tally.duration_ms(0.75) < tally.duration_ms(1) == math.inf


@pytest.mark.slow
def test_every_kind_of_call_succeeds():
    async def main():
        address = f"127.0.0.1:{free_ports(nodes=1)}"
        async with open_store(f"memory:?http_listen={address}") as store:
            for number, kind in enumerate([*KINDS, "light", "status"]):
                if kind != "http":
                    call = await StoreCalls(store).prepared(kind)
                    await call(number)
            http = HttpPool([address])
            await http.put(1)
            ((_, writer),) = http._idle
            writer.close()
            assert (await store.bucket(BUCKET).get("k1")).one() == VALUE.encode()

    asyncio.run(main())


def test_the_plot_marks_the_points_at_which_the_generator_was_behind():
    points = [CurvePoint(1, 1, is_behind=False), CurvePoint(2.5, 0.2, is_behind=True)]
    first, second = ElementTree.fromstring(draw([Curve("a", "etcd", points)])).findall(
        ".//{*}circle"
    )
    assert (first.get("class"), second.get("class")) == (None, "behind")
    assert all(int(first.get(axis)) < int(second.get(axis)) for axis in ("cx", "cy"))
