"""A client warns if it retries a write whose lane a copy of its process may share."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from dynamo_py.client.problems import races
from dynamo_py.client.transport.retries import Retrier
from dynamo_py.errors import NodeUnavailable
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.values import OverwriteMany, Put, Stored, StoredMany

WRITES = {
    "put": lambda bucket: bucket.put("k", b"new", context=None),
    "bulk": lambda bucket: bucket.overwrite_many({"k": b"new"}),
}


def lose_next_reply(monkeypatch) -> None:
    """Make the next successful write fail with an unknown outcome."""
    attempt = Retrier.attempt

    async def lossy(retrier, address, message, *others):
        reply = await attempt(retrier, address, message, *others)
        if isinstance(message, Put | OverwriteMany):
            monkeypatch.undo()
            raise NodeUnavailable("the reply was lost", outcome="unknown")
        return reply

    monkeypatch.setattr(Retrier, "attempt", lossy)


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize("missing", [None, "pause", "new connection", "lost reply", "first write"])
def test_only_a_lost_reply_on_a_new_connection_after_a_pause_causes_a_warning(
    name, missing, monkeypatch, caplog
):
    races._log_once.cache_clear()

    async def main(sim):
        bucket = sim.store.bucket("b")
        await WRITES[name](bucket)
        await trio.sleep(1 if missing == "pause" else 30)
        if missing == "first write":
            await WRITES[name](bucket)
        if missing != "new connection":
            sim.crash(1)
            await trio.sleep(0.1)
            sim.restart(1)
        if missing != "lost reply":
            lose_next_reply(monkeypatch)
        await WRITES[name](bucket)

    Simulation(nodes=1, partitions=4).run(main)
    assert caplog.text.count("memory image") == (missing is None)


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize("pause_s", [1, 30])
def test_a_retry_by_a_forwarding_node_causes_the_same_warning(name, pause_s, monkeypatch, caplog):
    races._log_once.cache_clear()
    attempt = Retrier.attempt

    async def retried_by_node(*arguments):
        reply = await attempt(*arguments)
        flags = {"is_retried": True, "has_failed_over": True}
        if isinstance(reply, StoredMany):
            return replace(reply, stored=[replace(each, **flags) for each in reply.stored])
        return replace(reply, **flags) if isinstance(reply, Stored) else reply

    async def main(sim):
        bucket = sim.store.bucket("b")
        await WRITES[name](bucket)
        await trio.sleep(pause_s)
        sim.crash(1)
        await trio.sleep(0.1)
        sim.restart(1)
        monkeypatch.setattr(Retrier, "attempt", retried_by_node)
        await WRITES[name](bucket)

    Simulation(nodes=1, partitions=4).run(main)
    assert caplog.text.count("memory image") == (pause_s == 30)
