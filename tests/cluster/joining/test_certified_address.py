"""With TLS, a node advertises a name that its certificate has, or knows why peers reject it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from dynamo_py.cluster.joining import certified_address
from dynamo_py.cluster.joining.certified_address import LOOK_UP_S, CertifiedAddress
from dynamo_py.cluster.joining.ports import Ports
from dynamo_py.cluster.joining.seeds import Seeds
from dynamo_py.config import NodeConfig
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.security.certificates import is_named
from dynamo_py.node.process_configs import configs_of

DNS = {
    "localhost": ["127.0.0.1"],
    "a.example.com": ["10.0.0.1"],
    "d.example.com": ["10.0.0.4"],
    "debian.example.com": ["127.0.1.1"],
    "store": ["10.0.0.1", "10.0.0.4"],
}
ALL = ["store", "a.example.com", "d.example.com"]


@pytest.fixture(autouse=True)
def nameless_machine(monkeypatch):
    monkeypatch.setattr(certified_address, "machine_names", set)


async def look_up(address):
    host, _, port = address.rpartition(":")
    if host not in DNS:
        raise NodeUnavailable("unknown host")
    return [f"{each}:{port}" for each in DNS[host]]


async def listen(address):
    return SimpleNamespace(address=address)


async def last_node(hosts, *, seen_at="10.0.0.4", bound="0.0.0.0", mode="required", **settings):
    """Start a machine's last node with a certificate for ``hosts``, up to its first handshake."""
    defaults = {"name": "n4", "seeds": ("a.example.com:2",), "processes": 2}
    listening = {"listen": f"{bound}:1", "peer_listen": f"{bound}:2", "http_listen": f"{bound}:3"}
    config = configs_of(NodeConfig(data_dir="data", **listening | defaults | settings))[-1]
    security = SimpleNamespace(
        mode=mode, keys=SimpleNamespace(hosts=hosts), is_certified=lambda at: is_named(at, hosts)
    )
    ports, seeds = Ports(security.is_certified), Seeds(config.seeds, look_up, expect=config.expect)
    await ports.bind(config, SimpleNamespace(listen=listen))
    address = CertifiedAddress(config, ports, seeds, security)
    await address.refresh()
    await seeds.refresh()
    if seen_at:
        ports.reached_at(f"{seen_at}:50000")
    return ports, address


@pytest.mark.parametrize(
    ("hosts", "settings", "expected"),
    [
        (ALL, {}, "d.example.com"),
        (ALL, {"bound": "10.0.0.4"}, "d.example.com"),
        (ALL, {"name": "d.example.com", "seen_at": "192.168.0.4"}, "d.example.com"),
        (["*.example.com"], {"name": "d.example.com"}, "d.example.com"),
        (["*.example.com"], {"peer_advertise": "d.example.com:2"}, "d.example.com"),
        (ALL, {"name": "d.example.com", "seen_at": None}, "d.example.com"),
        (["debian.example.com"], {}, "debian.example.com"),
        ([*ALL, "debian.example.com"], {"name": "debian.example.com"}, "debian.example.com"),
        (["127.0.0.1", "debian.example.com"], {"seen_at": "127.0.0.1"}, "debian.example.com"),
        ([*ALL, "10.0.0.4"], {"name": "d.example.com"}, "10.0.0.4"),
        (ALL, {"mode": "off"}, "10.0.0.4"),
    ],
)
async def test_an_additional_node_advertises_a_host_that_others_accept(hosts, settings, expected):
    ports, address = await last_node(["localhost", *hosts], **settings)
    assert list(ports.advertised.values()) == [f"{expected}:{port}" for port in (11, 12, 13)]
    assert not address.why_rejected


async def test_a_node_is_rejected_until_its_certificate_names_its_machine(autojump_clock):
    hosts = ["localhost", "store", "a.example.com"]
    ports, address = await last_node(hosts)
    assert "certificate does not name 10.0.0.4" in address.why_rejected
    hosts.append("d.example.com")
    await trio.sleep(LOOK_UP_S)
    await address.refresh()
    assert (ports.published.peer, address.why_rejected) == ("d.example.com:12", "")


@pytest.mark.parametrize(
    ("name", "failing"), [("n4", ALL), ("d.example.com", ["d.example.com"])], ids=["all", "own"]
)
async def test_a_dns_outage_needs_no_new_certificate(name, failing, monkeypatch, autojump_clock):
    with monkeypatch.context() as outage:
        for each in failing:
            outage.delitem(DNS, each)
        ports, address = await last_node(["localhost", *ALL], name=name)
    assert address.why_rejected.endswith("does not resolve: repair DNS")
    await trio.sleep(LOOK_UP_S)
    await address.refresh()
    assert (ports.published.peer, address.why_rejected) == ("d.example.com:12", "")


async def test_the_dead_name_of_another_machine_is_no_dns_outage():
    _, address = await last_node(["localhost", "a.example.com", "gone.example.com"])
    assert "security renew" in address.why_rejected


@pytest.mark.parametrize("name", ["d.example.com", "debian.example.com"])
@pytest.mark.parametrize("dead", ["a.example.com", "a"])
async def test_a_machine_at_a_dead_machines_ip_address_gives_up_its_name(name, dead, monkeypatch):
    monkeypatch.setitem(DNS, "a.example.com", ["10.0.0.4"])
    ports, _ = await last_node([*ALL, name], name=name)
    ports.reached_at("a.example.com:2")
    ports.other_machines = {dead}
    assert ports.published.peer == f"{name}:12"


async def test_a_configured_address_is_checked_but_never_replaced():
    ports, address = await last_node(ALL, peer_advertise="10.0.0.4:2")
    assert ports.published.peer == "10.0.0.4:12"
    assert address.why_rejected


@pytest.mark.parametrize(("processes", "is_rejected"), [(1, False), (2, True)])
async def test_a_shared_seed_certifies_only_the_addresses_it_resolves_to(processes, is_rejected):
    _, address = await last_node(["store"], seeds=("store:2",), expect=2, processes=processes)
    assert bool(address.why_rejected) is is_rejected
