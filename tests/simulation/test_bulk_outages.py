"""A bulk call gives up soon if no node answers, but not because some of its keys time out."""

from __future__ import annotations

import pytest
import trio

from dynamo_py import DeadlineExceeded, NodeUnavailable, SomeFailed
from dynamo_py.client.routing.bulk_outage import OutageWatch
from dynamo_py.client.routing.requests import Countdown
from dynamo_py.testing import Simulation

KEYS = [f"k{number}" for number in range(400)]


@pytest.mark.parametrize("call", ["get_many", "delete_many", "overwrite_many"])
def test_the_remaining_keys_fail_unsent_if_the_nodes_hang(call):
    async def main(sim):
        sim.store.low_level.requests.default_timeout.set(0.5)
        sim.pause(1)
        began_s = trio.current_time()
        try:
            errors = await getattr(sim.store.bucket("strong/b"), call)(dict.fromkeys(KEYS, b""))
        except SomeFailed as failed:
            errors = failed.errors
        assert trio.current_time() - began_s < 1.6
        assert list(errors) == KEYS
        unsent = {(type(errors[key]), errors[key].outcome) for key in KEYS[64:]}
        assert unsent == {(NodeUnavailable, "not_applied")}

    Simulation(nodes=1, partitions=4).run(main)


def test_whole_windows_of_keys_that_time_out_do_not_fail_other_keys_while_a_node_answers():
    async def call(number):
        if number < 200:
            await trio.sleep(5)
            raise DeadlineExceeded("held")
        return number

    async def main(sim):
        sim.pause(1)
        requests = sim.store.low_level.requests
        found = await OutageWatch(requests, Countdown(requests, None)).for_each(range(300), call)
        assert list(found.values())[200:] == list(range(200, 300))

    Simulation(nodes=3, partitions=4).run(main)
