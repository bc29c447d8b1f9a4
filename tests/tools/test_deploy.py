"""The files of tools/deploy start nodes that form one cluster."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from dyn_cli.main import cli
from dyn_cli.node.run import run
from dyn_cli.node.settings import config_of
from dynamo_py.security.certificates import hosts_of, read_certificates
from dynamo_py.security.node_security import WARNED_DAYS

DEPLOY = Path(__file__).parents[2] / "tools" / "deploy"
DOCS = Path(__file__).parents[2] / "docs"


def image():
    """The environment and the command of the Containerfile."""
    text = (DEPLOY / "Containerfile").read_text().replace("\\\n", " ")
    variables = re.search(r"^ENV (.*)$", text, re.MULTILINE)[1]
    command = re.search(r"^CMD (.*)$", text, re.MULTILINE)[1]
    return dict(word.split("=", 1) for word in shlex.split(variables)), yaml.safe_load(command)


def started_by_compose():
    common, command = image()
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for name in ("n1", "n2", "n3"):
        yield common | services[name]["environment"], services[name].get("command", command)


def started_by_kubernetes():
    common, command = image()
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    stateful = next(each for each in documents if each["kind"] == "StatefulSet")
    name, (container,) = (
        stateful["metadata"]["name"],
        stateful["spec"]["template"]["spec"]["containers"],
    )
    for number in range(stateful["spec"]["replicas"]):
        variables = {}
        for each in container["env"]:
            value = each.get("value", f"{name}-{number}")
            for known, its_value in variables.items():
                value = value.replace(f"$({known})", its_value)
            variables[each["name"]] = value
        yield common | variables, container.get("args", command)


def started_by_systemd():
    line = re.search(
        r"^ExecStart=\S+/dyn-cli (.*)$", (DEPLOY / "dynamo-py.service").read_text(), re.M
    )
    for host in "abc":
        words = line[1].replace("%H", host).replace("%S", "/var/lib")
        yield {}, words.replace("/etc/dynamo-py", str(DEPLOY)).split()


@pytest.mark.parametrize("started", [started_by_compose, started_by_kubernetes, started_by_systemd])
def test_the_nodes_name_one_another_as_seeds_and_wait_for_all(started, monkeypatch):
    configs = []
    for variables, command in started():
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                assert name.startswith("DYN_NODE_")
                patch.setenv(name, str(value))
            assert command[:2] == ["node", "run"]
            given = run.make_context("run", command[2:]).params
            configs.append(config_of(given.pop("config_file"), given).checked())
    assert len({config.name for config in configs}) == len(configs) == 3
    assert len({(config.seeds, config.expect) for config in configs}) == 1
    assert configs[0].expect == len(configs[0].seeds) == 3
    for config, seed in zip(configs, configs[0].seeds, strict=True):
        own = config.peer_advertise or f"{config.name}.example:7701"
        assert own == seed
        assert config.http_listen == "0.0.0.0:7702"
        assert config.security.mode_in_force == "required"


@pytest.mark.parametrize("file", ["compose.yaml", "kubernetes.yaml"])
def test_the_certificates_of_the_nodes_have_the_names_by_which_they_are_reached(file, tmp_path):
    text = (DEPLOY / file).read_text().replace("\\\n#", "")
    words = re.search(r"dyn-cli (security init .*)$", text, re.M)[1].split()
    words[2] = str(tmp_path / "certs")
    assert CliRunner().invoke(cli, words).exit_code == 0
    (certificate, *_) = read_certificates(tmp_path / "certs" / "nodes" / "tls.crt")
    hosts = hosts_of(certificate)
    started = started_by_compose if file == "compose.yaml" else started_by_kubernetes
    for variables, _ in started():
        for name in ("DYN_NODE_ADVERTISE", "DYN_NODE_PEER_ADVERTISE"):
            assert variables[name].rpartition(":")[0] in hosts


def test_kubernetes_accepts_its_file():
    for document in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()):
        kubernetes_validate.validate(document, "1.37", strict=True)


def test_the_first_cluster_has_certificates_for_the_seeds_of_its_nodes():
    page = (DOCS / "operate/first-cluster.md").read_text()
    words = re.search(r"^dyn-cli security init (.*)$", page, re.M)[1].split()
    seeds = tomllib.loads((DEPLOY / "node.toml").read_text())["seeds"]
    assert words[2::2] == [seed.rpartition(":")[0] for seed in seeds]
    nodes = re.search(r"^export DYN_URL=dynamo://(.*)$", page, re.M)[1].split(",")
    assert nodes == [seed.replace(":7701", ":7700") for seed in seeds]


def test_systemd_can_create_the_user_and_that_user_can_read_the_key():
    """systemd refuses a dynamic user if only a static group of its name exists (systemd.exec)."""
    unit = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "dynamo-py.service").read_text(), re.M))
    pages = (DOCS / "operate/first-cluster.md").read_text()
    pages += (DOCS / "operate/deployment.md").read_text()
    (group,) = re.findall(r"^groupadd .* (\S+)$", pages, re.M)
    assert unit.get("User", "dynamo-py") != group == unit["SupplementaryGroups"]
    directory = tomllib.loads((DEPLOY / "node.toml").read_text())["security"]["directory"]
    assert set(re.findall(r"^install .* -g (\S+) -t (\S+)", pages, re.M)) == {(group, directory)}


def test_systemd_leaves_the_other_nodes_running_if_one_runs_out_of_memory():
    assert "\nOOMPolicy=continue\n" in (DEPLOY / "dynamo-py.service").read_text()


def test_the_certificate_of_cert_manager_fits_the_manifest_and_the_commands():
    block = re.search(r"```yaml\n(.*?)```", (DOCS / "operate/certificates.md").read_text(), re.S)[1]
    wanted, manifest = yaml.safe_load(block)["spec"], (DEPLOY / "kubernetes.yaml").read_text()
    page = (DOCS / "operate/deployment.md").read_text().partition("## Kubernetes")[2]
    pods = [variables for variables, _ in started_by_kubernetes()]
    addresses = re.findall(r"DYN_URL=dynamo://([\w.:-]+)", page)
    addresses += [each["DYN_NODE_ADVERTISE"] for each in pods]
    assert {address.rpartition(":")[0] for address in addresses} == set(wanted["dnsNames"])
    assert f"secretName: {wanted['secretName']}," in manifest
    assert re.findall(r"NODE_NAMES\n\s*#\s*value: (\S+)", manifest) == wanted["uris"]
    assert int(wanted["renewBefore"].removesuffix("h")) > 24 * WARNED_DAYS[0]

    name, settings = re.search(r'admin="kubectl exec (\S+) -- env (.*) dyn-cli"', page).groups()
    pod = next(each for each in pods if each["DYN_NODE_NAME"] == name)
    assert dict(word.split("=") for word in settings.split()) == {
        "DYN_URL": "dynamo://" + pod["DYN_NODE_ADVERTISE"],
        "DYN_TLS": f"{pod['DYN_NODE_SECURITY_DIRECTORY']}/ca.crt",
        "DYN_CREDENTIAL": f"file:{pod['DYN_NODE_DATA_DIR']}/admin.token",
    }
    assert "certs/" not in page.partition("admin=")[2].partition("```")[0], "only init makes it"
