"""What is said of nodes that anybody may use, and the hosts for which certificates are advised."""

from __future__ import annotations

import shlex
import socket

import pytest

from dynamo_py.config import SecurityConfig, config_from_mapping
from dynamo_py.net.security.exposure import exposure, hosts_of_cluster, init_command, remedy


def hosts(learned=(), **settings):
    return hosts_of_cluster(
        config_from_mapping({"name": "n", "data_dir": "d", **settings}), learned
    )


def test_certificates_are_advised_for_all_hosts_by_which_nodes_are_reached():
    assert hosts(listen="10.0.0.1:7700", seeds=["b.example:7701", "[fd00::2]:7701"]) == [
        "10.0.0.1",
        "b.example",
        "fd00::2",
    ]
    assert hosts(listen="0.0.0.0:7700", advertise="a.example:7700") == ["a.example"]
    found = hosts(["10.0.0.2:7701", "10.0.0.1:7701", ""], peer_listen="10.0.0.1:7701")
    assert found == ["10.0.0.1", "10.0.0.2"]


def test_a_founder_that_listens_everywhere_names_its_machine_unless_it_is_a_seed():
    assert hosts(listen="0.0.0.0:7700")[0] == socket.gethostname()
    everywhere = {"listen": "0.0.0.0:7700", "peer_listen": "[::]:7701"}
    assert hosts(**everywhere, seeds=["a:7701", "b:7701"], expect=2) == ["a", "b"]


def test_the_command_that_is_advised_can_be_typed():
    words = shlex.split(init_command(["a.example", "*.b.example"]))
    assert words[:4] == ["dyn-cli", "security", "init", "certs"]
    assert words[4:] == ["--host", "a.example", "--host", "*.b.example"]
    assert "dyn-cli security init certs --host HOST)" in remedy(SecurityConfig(), [])


@pytest.mark.parametrize(
    ("mode", "directory", "is_said"),
    [
        (None, None, True),
        ("off", None, False),
        (None, "certs", False),
        ("optional", "certs", True),
        ("off", "certs", False),
    ],
)
def test_exposure_is_said_until_somebody_has_chosen(mode, directory, is_said):
    security = SecurityConfig(mode=mode, directory=directory)
    assert bool(exposure(security, ["0.0.0.0:7700"])) is is_said
    assert not exposure(security, ["127.0.0.1:7700", "[::1]:7701", "localhost:7702"])


def test_the_advice_does_not_grow_with_a_large_cluster():
    hosts = [f"host{k}" for k in range(300)]
    assert "--host host15)" in remedy(SecurityConfig(), hosts[:16])
    assert remedy(SecurityConfig(), hosts) == remedy(SecurityConfig(), hosts[:17])
