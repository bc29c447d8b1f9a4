"""`node run`: its options, and how it fails."""

from __future__ import annotations

import click

from dyn_cli.main import run
from dyn_cli.node.run import run as node_run
from dynamo_py.config import SETTINGS, is_named_alike
from dynamo_py.errors import WrongState


def test_options_become_settings(monkeypatch):
    started = []
    monkeypatch.setattr(
        "dynamo_py.node.process.run", lambda config, sisters: started.append(config)
    )
    options = (
        "--name n1 --data d --listen h:1 --peer-listen h:2 --http h:3 --seed a:1 --seed b:2"
        " --cluster c --zone z --weight 2 --partitions 64 --replicas 2 --durability interval"
        " --exchange-interval 2.5 --forget-after 90 --log-level debug --log-format json"
    )
    assert run(["node", "run", *options.split()]) == 0
    (config,) = started
    assert (config.name, config.data_dir) == ("n1", "d")
    assert (config.listen, config.peer_listen, config.http_listen) == ("h:1", "h:2", "h:3")
    assert config.seeds == ("a:1", "b:2")
    assert (config.cluster, config.zone, config.weight) == ("c", "z", 2)
    assert (config.partitions, config.replicas, config.durability) == (64, 2, "interval")
    assert config.exchange_interval_s == 2.5
    assert config.forget_after_s == 90.0
    assert (config.log_level, config.log_format) == ("debug", "json")


def test_who_founds_a_cluster_that_anybody_may_use_is_offered_certificates(
    monkeypatch, capsys, tmp_path
):
    monkeypatch.setattr("dynamo_py.node.process.run", lambda config, sisters: None)
    monkeypatch.delenv("DYN_NODE_SECURITY_MODE", raising=False)

    def said(*more):
        words = ["node", "run", "--name", "n", "--data", str(tmp_path), "--listen", *more]
        monkeypatch.setattr("sys.argv", ["/bin/dyn-cli", *words])
        assert run(words) == 0
        return capsys.readouterr().err

    seeds = ("--seed", "a:7701", "--seed", "b:7701")
    everywhere = ("0.0.0.0:7700", *seeds, "--expect", "2")
    offer = said(*everywhere).splitlines()
    assert offer[0] == "Whoever reaches this node at port 7700 can read and write everything."
    assert "  dyn-cli security init certs --host a --host b" in offer
    assert f"  dyn-cli node run --name n --data {tmp_path} --listen" in "\n".join(offer)
    assert any(line.endswith("--expect 2 --security certs/nodes") for line in offer)
    assert said("127.0.0.1:7700") == ""
    assert said("0.0.0.0:7700", *seeds) == ""  # It joins others.
    assert said(*everywhere, "--log-format", "json") == ""
    monkeypatch.setenv("DYN_NODE_SECURITY_MODE", "off")
    assert said(*everywhere) == ""
    monkeypatch.delenv("DYN_NODE_SECURITY_MODE")
    (tmp_path / "node.json").touch()
    assert said(*everywhere) == ""


def test_help_names_the_setting_where_its_option_has_another_name():
    for option in node_run.params:
        if option.name in SETTINGS and not is_named_alike(option.name, option.opts[0]):
            assert isinstance(option, click.Option)
            assert (option.help or "").endswith(f"({option.name})"), option.opts[0]


def test_a_node_that_cannot_start_is_one_line_and_status_5(monkeypatch, capsys):
    def refuse(config, sisters):
        raise WrongState("cannot listen on h:1: address already in use")

    monkeypatch.setattr("dynamo_py.node.process.run", refuse)
    assert run(["node", "run", "--name", "n", "--data", "d"]) == 5
    assert capsys.readouterr().err == "dyn-cli: cannot listen on h:1: address already in use\n"
