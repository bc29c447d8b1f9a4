"""Which addresses a node dials for its seeds, whose names may stand for one node or for all."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from dynamo_py.cluster.joining.seeds import LOOK_UP_S, WAIT_S, Seeds
from dynamo_py.errors import NodeUnavailable

ONE, OTHER, THIRD = "10.0.0.1:7701", "10.0.0.2:7701", "10.0.0.3:7701"


class Names:
    """A name server."""

    def __init__(self, **found: Sequence[str]) -> None:
        self.found = {f"{name}:7701": addresses for name, addresses in found.items()}
        self.asked = 0

    async def look_up(self, address: str) -> Sequence[str]:
        self.asked += 1
        await trio.lowlevel.checkpoint()
        if not self.found.get(address):
            raise NodeUnavailable("name or service not known")
        return self.found[address]


async def test_a_name_of_one_node_is_dialled_itself_since_others_learn_it(autojump_clock):
    names = Names(n1=[ONE], n2=[OTHER])
    seeds = Seeds(["n1:7701", "n2:7701", "n3:7701", "n1:7701"], names.look_up)
    await seeds.refresh()
    assert seeds.addresses == ("n1:7701", "n2:7701")
    assert seeds.reasons == {"n3:7701": "name or service not known"}
    assert not seeds.are_shared


@pytest.mark.parametrize("expect", [0, 3])
async def test_a_name_of_several_nodes_stands_for_their_addresses_as_they_are_now(
    expect, autojump_clock
):
    names = Names(store=[ONE, OTHER])
    seeds = Seeds(["store:7701"], names.look_up, expect=expect)
    await seeds.refresh()
    await seeds.refresh()
    assert (seeds.addresses, names.asked) == ((ONE, OTHER), 1)
    for found, expected in (([THIRD], (THIRD,)), ([], (THIRD,)), ([ONE, THIRD], (ONE, THIRD))):
        names.found["store:7701"] = found
        await trio.sleep(LOOK_UP_S)
        await seeds.refresh()
        assert seeds.addresses == expected
    assert seeds.are_shared


async def test_a_name_for_all_expected_nodes_is_never_dialled_itself(autojump_clock):
    """By it a node would be told that this is its own address."""
    names = Names(store=[ONE])
    seeds = Seeds(["store:7701"], names.look_up, expect=3)
    assert seeds.addresses == ()
    await seeds.refresh()
    assert seeds.addresses == (ONE,)


async def test_a_slow_name_server_keeps_no_other_seed_waiting(autojump_clock):
    async def look_up(address: str) -> Sequence[str]:
        if address == "slow:7701":
            await trio.sleep(5)
        return (address,)

    seeds = Seeds(["slow:7701", ONE], look_up)
    with trio.fail_after(WAIT_S + 0.1):
        await seeds.refresh()
    assert seeds.addresses == ("slow:7701", ONE)
