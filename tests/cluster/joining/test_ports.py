"""The ports of a node: bound together, reported by role, and closed together."""

from __future__ import annotations

import pytest

from builders import build_ports
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.config import NodeConfig
from dynamo_py.errors import WrongState


class Bound:
    """A bound address."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.is_closed = False

    async def aclose(self) -> None:
        self.is_closed = True


class Addresses:
    """A transport on which the addresses ``taken`` are in use."""

    def __init__(self, *taken: str) -> None:
        self._taken = taken
        self.listening: list[Bound] = []

    async def connect(self, address):
        raise NotImplementedError

    async def listen(self, address):
        if address in self._taken:
            raise WrongState(f"{address} is in use")
        self.listening.append(Bound(address))
        return self.listening[-1]


def config(**addresses) -> NodeConfig:
    return NodeConfig(name="n1", data_dir="nowhere", **addresses)


async def test_configured_addresses_are_bound_and_closed():
    ports, transport = build_ports(), Addresses()
    await ports.bind(config(listen="h:1", peer_listen="h:2", http_listen="h:3"), transport)
    assert ports.addresses == {"client": "h:1", "peer": "h:2", "http": "h:3"}
    await ports.aclose()
    assert all(bound.is_closed for bound in transport.listening)


async def test_addresses_that_are_not_configured_are_not_bound():
    ports, transport = build_ports(), Addresses()
    await ports.bind(config(listen=None, peer_listen="h:2", http_listen=None), transport)
    assert ports.addresses == {"peer": "h:2"}
    await ports.aclose()


async def test_ports_bound_before_one_in_use_can_be_closed():
    ports, transport = build_ports(), Addresses("h:2")
    with pytest.raises(WrongState):
        await ports.bind(config(listen="h:1", peer_listen="h:2", http_listen=None), transport)
    await ports.aclose()
    assert [(bound.address, bound.is_closed) for bound in transport.listening] == [("h:1", True)]


async def ports_at(**addresses) -> Ports:
    ports = build_ports()
    await ports.bind(config(**{"http_listen": None, **addresses}), Addresses())
    return ports


async def test_an_address_that_leads_to_the_node_is_advertised_as_it_is():
    ports = await ports_at(listen="h:1", peer_listen="h:2")
    assert not ports.reached_at("elsewhere:9")
    assert ports.advertised == {"client": "h:1", "peer": "h:2"}


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
async def test_in_place_of_a_wildcard_the_host_is_advertised_that_others_use(wildcard):
    ports = await ports_at(listen=f"{wildcard}:1", peer_listen=f"{wildcard}:2")
    assert ports.advertised == {"client": "", "peer": ""}
    assert not ports.reached_at("")
    assert ports.reached_at("127.0.0.1:5000")
    assert ports.advertised == {"client": "127.0.0.1:1", "peer": "127.0.0.1:2"}
    assert ports.reached_at("[fd00::1]:2"), "127.0.0.1 leads other machines to themselves"
    assert not ports.reached_at("10.0.0.1:2")
    assert not ports.reached_at("127.0.0.1:2")
    assert ports.advertised == {"client": "[fd00::1]:1", "peer": "[fd00::1]:2"}


async def test_a_given_address_is_advertised_whatever_others_use():
    ports = await ports_at(
        listen="0.0.0.0:1", peer_listen="h:2", advertise="nat:7", peer_advertise="nat:8"
    )
    ports.reached_at("10.0.0.1:2")
    assert ports.advertised == {"client": "nat:7", "peer": "nat:8"}


@pytest.mark.parametrize(("is_shared", "host"), [(False, "store"), (True, "10.0.0.1")])
async def test_a_name_that_stands_for_several_nodes_makes_way_for_a_number(is_shared, host):
    ports = await ports_at(listen="0.0.0.0:1", peer_listen="0.0.0.0:2")
    assert ports.reached_at("store:2")
    ports.reached_at("127.0.0.1:2")
    assert ports.unverified_name == ""
    ports.reached_at("10.0.0.1:2")
    assert ports.unverified_name == "store:2"
    ports.verify_name(is_shared=is_shared)
    assert ports.advertised == {"client": f"{host}:1", "peer": f"{host}:2"}
    assert ports.unverified_name == ""


async def test_a_host_that_the_certificate_names_is_advertised_rather_than_another_one():
    ports = Ports(lambda host: host in ("a.example", "store", "127.0.0.1"))
    await ports.bind(config(listen="0.0.0.0:1", peer_listen="0.0.0.0:2"), Addresses())
    assert ports.reached_at("10.0.0.1:2")
    assert not ports.reached_at("127.0.0.1:2")
    assert not ports.reached_at("b.example:2")
    assert ports.reached_at("store:2")
    assert ports.unverified_name == "store:2"
    ports.verify_name(is_shared=True)
    assert ports.advertised["peer"] == "10.0.0.1:2"
    assert not ports.reached_at("store:2")
    assert ports.reached_at("a.example:2")
    ports.verify_name(is_shared=False)
    assert not ports.reached_at("10.0.0.1:2")
    assert ports.advertised["peer"] == "a.example:2"
