"""The settings of running nodes: shown, and changed all together or not at all."""

from __future__ import annotations

import json
import logging
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

import dynamo_py
from certificates import new_authority, write_node
from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import AT_RUNTIME, SETTINGS, NodeConfig, config_from_mapping, value_of
from dynamo_py.errors import InvalidRequest, NodeUnavailable, WrongState
from dynamo_py.server.admin.config_requests import ConfigRequests, RunningConfig, is_secret
from dynamo_py.wire.client.settings import Config, GetConfig, SetConfig

FILE = "/etc/n1.toml"
ORIGINS = {
    "data_dir": "--data",
    "hint_bytes": "DYN_NODE_HINT_BYTES",
    "http.writable": "DYN_NODE_HTTP_WRITABLE",
    "log_level": "--log-level",
}


class Running:
    """`RunningConfig` of a node that was started with a file, an option and a variable."""

    def __init__(self, **settings: object) -> None:
        needed = {"name": "n1", "data_dir": "d", "hint_bytes": 2**21, "log_level": "info"}
        config = config_from_mapping(needed | settings, lambda name: ORIGINS.get(name, FILE))
        self.applied: list[NodeConfig] = []
        self.own = RunningConfig(
            config, in_force=lambda: {"partitions": 64}, apply=self.applied.append
        )

    def get(self) -> dict[str, tuple[Any, str, str]]:
        """By name: the value, what has set it, and when it can be changed."""
        rows = self.own.answer(GetConfig("")).settings
        return {row.name: (json.loads(row.value), row.set_by, row.change) for row in rows}

    def set(self, *changes: tuple[str, str]) -> Config:
        return self.own.answer(SetConfig("", list(changes)))


def test_each_setting_is_shown_with_the_value_in_force_and_what_has_set_it():
    found = Running(weight=2).get()
    assert found["weight"] == (2, FILE, "never")
    assert found["partitions"] == (64, "cluster", "never")
    assert found["log_level"] == ("info", "--log-level", "now")
    assert found["durability"] == ("commit", "", "restart")
    assert found["coordinator.hedge_s"] == (0.05, "", "now")


def test_what_grants_access_is_never_shown():
    names = ("auth_token", "tls.key_password", "cluster_secret", "credential")
    assert all(map(is_secret, names))
    assert not any(map(is_secret, SETTINGS))


def test_a_change_holds_at_once_and_says_how_to_keep_it():
    running = Running(coordinator={"hedge_s": 0.1}, http={"writable": False})
    done = running.set(
        ("log_level", "debug"),
        ("hint_bytes", "3000000"),
        ("http.writable", "1"),
        ("coordinator.hedge_s", "0.2"),
    )
    assert [row.keep for row in done.settings] == [
        "start the node with --log-level debug",
        "set DYN_NODE_HINT_BYTES=3000000",
        "set DYN_NODE_HTTP_WRITABLE=true",
        f"write hedge_s = 0.2 below [coordinator] into {FILE}",
    ]
    (config,) = running.applied
    assert (config.log_level, config.hint_bytes, config.coordinator.hedge_s) == (
        "debug",
        3_000_000,
        0.2,
    )
    running.set(("log_level", "error"))
    assert running.applied[-1].hint_bytes == 3_000_000
    assert running.get()["log_level"] == ("error", "config set", "now")


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [
        ("log_levl", "debug", "log_levl is no setting: did you mean log_level?"),
        ("log_level", "debgu", "log_level: debug, "),
        ("hint_bytes", "1", "hint_bytes: at least 1048576, not 1"),
        ("coordinator.hedge_s", "-1", "coordinator.hedge_s: 0 or more seconds"),
        ("server.client_requests_max", "0", "refuses all requests"),
        ("server.client_connections_max", "0", "1 or more, not 0"),
        ("durability", "none", f'needs a restart: write durability = "none" into {FILE}'),
        ("weight", "3", "let the node leave, and join again"),
        ("partitions", "8", "partitions holds since the cluster was founded"),
    ],
)
def test_one_wrong_change_refuses_all_of_them(name, value, said):
    running = Running()
    with pytest.raises((InvalidRequest, WrongState)) as caught:
        running.set(("exchange_interval_s", "5"), (name, value))
    assert said in caught.value.message
    assert not running.applied


class Links:
    """Links to n2, which answers with its name."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, object]] = []

    async def ask(self, address, message, *, wait_s, node):
        await trio.lowlevel.checkpoint()
        self.asked.append((address, message))
        return Config("n2", [])


async def test_a_request_is_passed_on_to_the_node_that_it_names():
    nodes = {
        name: SimpleNamespace(node=name.encode(), name=name, peer_address=f"{name}:1", state=state)
        for name, state in (("n1", "up"), ("n2", "up"), ("n3", "down"))
    }
    view = SimpleNamespace(
        me=b"n1", nodes=nodes, named=nodes.get, is_up=lambda node: node in (b"n1", b"n2")
    )
    view.member_named = partial(ClusterView.member_named, view)
    links = Links()
    requests = ConfigRequests(Running().own, cast(Any, lambda: view), cast(Any, links))
    assert (await requests.answer(GetConfig(""))).node == "n1"
    assert (await requests.answer(GetConfig("n1"))).node == "n1"
    assert not links.asked
    changes = [("log_level", "debug")]
    assert (await requests.answer(SetConfig("n2", changes))).node == "n2"
    assert links.asked == [("n2:1", SetConfig("", changes))]
    with pytest.raises(NodeUnavailable, match="n3 is down"):
        await requests.answer(GetConfig("n3"))
    with pytest.raises(InvalidRequest, match="no node 'n4': its nodes are n1, n2, n3"):
        await requests.answer(GetConfig("n4"))


async def test_a_node_uses_each_setting_that_can_be_changed_while_it_runs(tmp_path):
    wanted = {
        "background_budget_ms": 50.0,
        "backup_age_s_max": 60.0,
        "change_log_bytes": 2**21,
        "change_log_s": 30.0,
        "coordinator.hedge_s": 0.2,
        "coordinator.replica_budget_s": 0.7,
        "exchange_interval_s": 5.0,
        "forget_after_s": 0.1,
        "hint_bytes": 2**21,
        "http.names": ("db1.example.com",),
        "http.open_health": False,
        "http.read_only": True,
        "http.writable": True,
        "log_format": "json",
        "log_level": "warning",
        "security.failed_logins_max": 3,
        "security.mode": "optional",
        "security.node_names": ("localhost",),
        "security.trust_s": 60.0,
        "server.client_connections_max": 8,
        "server.client_requests_max": 7,
    }
    assert wanted.keys() == {name for name, each in SETTINGS.items() if each.change == AT_RUNTIME}
    security = {"directory": str(write_node(tmp_path / "security", new_authority()))}
    opened = dynamo_py.open_node(
        data_dir=tmp_path / "n",
        partitions=4,
        log_level="error",
        listen="127.0.0.1:0",
        security=security,
    )
    async with opened as found:
        node, admin = found.node, found.store.admin
        try:
            with pytest.raises(WrongState, match="by way of optional"):
                await admin.set_config("n", {"security.mode": "off"})
            assert not logging.getLogger("dynamo_py.node.node").isEnabledFor(logging.WARNING)
            bucket = found.store.bucket("b")
            await bucket.delete("k", context=await bucket.put("k", b"v"))
            assert not node.copies.is_empty()
            await admin.set_config("n", wanted)
            assert {name: value_of(node.config, name) for name in wanted} == wanted
            coordinator, scheduler = node.coordinators.main, node.background.exchange_scheduler
            assert coordinator.gets.config == coordinator.puts.config == node.config.coordinator
            assert coordinator.gets.hedging.hedge_s == coordinator._scans.hedging.hedge_s == 0.2
            assert scheduler._interval_s == 5.0
            assert node.background.throttle._control.budget_s == 0.05
            assert node.background.log_trimmer.config == node.config
            assert node.replica.hints.bytes_max == 2**21
            assert node.requests._admission.requests_max == 7
            assert node.connections._listeners["client"].connections_max == 8
            assert node.connections.security.mode == "optional"
            while not node.copies.is_empty():  # noqa: ASYNC110  The tombstone is collected.
                await trio.sleep(0.01)
            assert logging.getLogger("dynamo_py.node.node").isEnabledFor(logging.WARNING)
            assert not logging.getLogger("dynamo_py.node.node").isEnabledFor(logging.INFO)
        finally:
            await admin.set_config("n", {"log_level": "info", "log_format": "text"})
