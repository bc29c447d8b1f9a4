"""Clients see neither the entries of transactions, nor changes that only concern those entries."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from msgspec.msgpack import encode

from backups import add_increment, back_up
from dynamo_py import DynamoError
from dynamo_py.backup.places import Folder
from dynamo_py.causality.intents import TAG
from dynamo_py.server.clients.replies import ClientReplies
from dynamo_py.testing import Simulation
from dynamo_py.wire.client.cluster import Explain
from dynamo_py.wire.client.values import GetCopy
from dynamo_py.wire.failures import to_message
from feeds import read_all
from stalled_commits import half_applied, write_all

SECRET = "uncommitted"


@pytest.mark.slow
def test_no_reply_has_a_pending_value_or_a_mark(tmp_path, monkeypatch):
    replies, send = [], ClientReplies.send

    def recording(self, jobs, outcomes):  # The HTTP API gets its replies in the same way.
        replies.extend(to_message(e) if isinstance(e, Exception) else e for e in outcomes)
        send(self, jobs, outcomes)

    async def run_inline(function, *arguments, **options):
        return function(*arguments)

    async def main(sim):
        store, place = sim.store, Folder(tmp_path / "backup")
        await store.admin.set_bucket("strong/b", codec="json", index="n")
        await trio.sleep(10)
        bucket = store.bucket("strong/b")
        await bucket.put("b", {"n": 1})
        async with half_applied(store, bucket, {"a": {"n": 2}, "b": {"n": SECRET}}):
            await trio.sleep(0.2)
            node, held = sim.nodes[1], b"strong/b\0b"
            assert SECRET.encode() in node.proposals.newest(node.view.partition_of(held), held)
            monkeypatch.setattr(ClientReplies, "send", recording)
            for key in "ab":
                for options in ({"r": 1}, {"node": node.config.name}):
                    assert (await bucket.get(key, **options)).one()["n"] in (1, 2)
                with suppress(DynamoError):
                    await bucket.get(key, timeout=0.5)
                routing_key = b"strong/b\0" + key.encode()
                for asked in (GetCopy(routing_key, 0, True), Explain(routing_key)):
                    await store.low_level.requests.ask(asked, timeout_s=5)
            assert len([each async for each in bucket.scan(values=True)]) == 2
            assert [each.key async for each in bucket.find("n", 2)] == ["a"]
            with suppress(DynamoError):
                assert [each async for each in bucket.find("n", 1, timeout=1)]
            assert len((await read_all(bucket))[0]) == 2
            leaks = [each for each in replies if SECRET.encode() in encode(each)]
            # A cut shows the pending value, because its transaction has committed.
            await back_up(place, store)
        undecided = {"a": {"n": 3}, "b": {"n": "undecided"}}
        async with half_applied(store, bucket, undecided, before="decide"):
            await add_increment(place, store)
            await back_up(Folder(tmp_path / "second"), store)
            leaks += [e for e in replies if TAG in encode(e) or b"undecided" in encode(e)]
        assert {type(each).__name__ for each in leaks} == set()
        kinds = {"Fetched", "Copy", "Explanation", "ScanPage", "FoundPage", "ChangePage"}
        assert kinds <= {type(each).__name__ for each in replies}

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    Simulation(nodes=3, partitions=4).run(main)


@pytest.mark.parametrize("exists", [False, True])
def test_a_feed_reports_each_write_of_a_transaction_once(exists):
    async def main(sim):
        bucket = sim.store.bucket("strong/b", codec="json")
        feed = bucket.changes()

        async def changes():
            seen = []
            while (change := await feed.poll(1)) is not None:
                seen.append((change.key, change.one(None)))
            return seen

        if exists:
            await write_all(sim.store, bucket, {"b": 1})
        assert await changes() == [("b", 1)] * exists
        async with half_applied(sim.store, bucket, {"a": 1, "b": 1}):
            assert await changes() == [("a", 1)]
        assert await changes() == [("b", 1)]

    Simulation(nodes=3, partitions=4).run(main)
