"""The files of tools/deploy start nodes that form one cluster."""

from __future__ import annotations

import re
import shlex
import tomllib

import kubernetes_validate
import pytest
import yaml
from click.testing import CliRunner

from dyn_cli.main import cli
from dyn_cli.node.run import run
from dyn_cli.node.settings import config_of
from dynamo_py.net.security.certificates import hosts_of, is_named, read_certificates
from dynamo_py.net.security.node_security import WARNED_DAYS
from manifests import (
    DEPLOY,
    MANIFEST,
    ROOT,
    backup_pod,
    command_in,
    image,
    node_variables,
    spec_of,
)

DOCS = ROOT / "docs"


def started_by_compose():
    common, command = image()
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for name in ("n1", "n2", "n3"):
        yield common | services[name]["environment"], services[name].get("command", command)


def started_by_kubernetes():
    stateful = spec_of("StatefulSet")
    (container,) = stateful["template"]["spec"]["containers"]
    for number in range(stateful["replicas"]):
        yield node_variables(f"dynamo-{number}"), container.get("args", image()[1])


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


def hosts_in(file, start="dyn-cli security init"):
    """The hosts that a file's command passes to `security init` or `security renew`."""
    return set(shlex.split(command_in(file, start))[5::2])


@pytest.mark.parametrize("file", ["compose.yaml", "kubernetes.yaml"])
def test_the_certificates_of_the_nodes_have_the_names_by_which_they_are_reached(file, tmp_path):
    text = (DEPLOY / file).read_text().replace("\\\n#", "")
    words = shlex.split(re.search(r"dyn-cli (security init .*)$", text, re.M)[1])
    words[2] = str(tmp_path / "certs")
    assert CliRunner().invoke(cli, words).exit_code == 0
    (certificate, *_) = read_certificates(tmp_path / "certs" / "nodes" / "tls.crt")
    hosts = hosts_of(certificate)
    started = started_by_compose if file == "compose.yaml" else started_by_kubernetes
    for variables, _ in started():
        for name in ("DYN_NODE_ADVERTISE", "DYN_NODE_PEER_ADVERTISE"):
            assert is_named(variables[name].rpartition(":")[0], hosts)


def test_any_pod_advertises_a_certified_name_that_resolves_in_other_namespaces():
    hosts = {host.replace(".default.", ".store.") for host in hosts_in(MANIFEST)}
    variables = node_variables("dynamo-17", namespace="store")
    for name in ("DYN_NODE_ADVERTISE", "DYN_NODE_PEER_ADVERTISE"):
        host = variables[name].rpartition(":")[0]
        assert host == "dynamo-17.dynamo-nodes.store.svc.cluster.local"
        assert is_named(host, hosts)


def test_the_manual_certifies_the_same_hosts_as_the_manifest():
    assert hosts_in(DOCS / "operate/deployment.md") == hosts_in(MANIFEST)
    added = hosts_in(DOCS / "reference/upgrade-notes.md", "dyn-cli security renew certs --host '*")
    assert added | {"dynamo-py"} == hosts_in(MANIFEST)


def test_the_network_policy_admits_another_namespace_only_if_it_and_the_pod_have_the_label():
    peers, clients = spec_of("NetworkPolicy")["ingress"]
    label = {"matchLabels": {"dynamo-py-client": "true"}}
    assert peers["from"] == [{"podSelector": {"matchLabels": {"app": "dynamo-py"}}}]
    assert clients["from"] == [
        {"podSelector": label},
        {"podSelector": label, "namespaceSelector": label},
    ]
    assert clients["ports"] == [{"port": "clients"}, {"port": "http"}]


def test_nodes_never_share_a_host_and_a_slow_start_or_response_does_not_restart_them():
    template = spec_of("StatefulSet")["template"]
    apart = template["spec"]["affinity"]["podAntiAffinity"]
    (rule,) = apart["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["topologyKey"] == "kubernetes.io/hostname"
    assert rule["labelSelector"]["matchLabels"] == template["metadata"]["labels"]
    (container,) = template["spec"]["containers"]
    start, live, ready = (
        container[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")
    )
    assert start["httpGet"] == live["httpGet"], "a node that waits for a majority has started"
    assert start["periodSeconds"] * start["failureThreshold"] >= 3600
    assert min(each["timeoutSeconds"] for each in (start, live, ready)) >= 5


@pytest.mark.parametrize("pod", [spec_of("StatefulSet")["template"], backup_pod()])
def test_each_pod_has_a_temporary_directory(pod):
    (container,) = pod["spec"]["containers"]
    (mount,) = (each for each in container["volumeMounts"] if each["mountPath"] == "/tmp")
    assert {"name": mount["name"], "emptyDir": {}} in pod["spec"]["volumes"]


def test_the_backup_is_a_client_that_gets_only_its_own_secrets_and_the_authority():
    pod = backup_pod()
    assert pod["metadata"]["labels"]["dynamo-py-client"] == "true"
    assert pod["metadata"]["labels"]["app"] != "dynamo-py"
    (container,) = pod["spec"]["containers"]
    secrets = {
        v["secret"]["secretName"]: v["secret"] for v in pod["spec"]["volumes"] if "secret" in v
    }
    assert [item["key"] for item in secrets.pop("dynamo-nodes")["items"]] == ["ca.crt"]
    variables = {each["name"]: each["value"] for each in container["env"]}
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    assert variables == {
        "DYN_URL": "dynamo://dynamo-py:7700",
        "DYN_TLS": f"{mounts['authority']}/ca.crt",
        "DYN_CREDENTIAL": f"file:{mounts['token']}/backup.token",
    }
    page = (DOCS / "operate/deployment.md").read_text()
    for name in [*secrets, *(each["secretRef"]["name"] for each in container["envFrom"])]:
        assert f"kubectl create secret generic {name} " in page


def test_the_image_installs_each_requirements_file_that_it_copies_and_has_the_s3_driver():
    text = (DEPLOY / "Containerfile").read_text()
    copied = re.findall(r"requirements/(\S+\.txt)", text)
    assert re.findall(r"-r /src/(\S+)", text) == copied
    pinned = "".join((ROOT / "requirements" / name).read_text() for name in copied)
    assert "\ns3fs==" in pinned


def test_only_one_service_of_compose_builds_the_image_and_none_pulls_it():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert [name for name, each in services.items() if "build" in each] == ["certificates"]
    assert {each["pull_policy"] for each in services.values()} == {"never"}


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
    assert all(is_named(address.rpartition(":")[0], wanted["dnsNames"]) for address in addresses)
    assert set(wanted["dnsNames"]) == hosts_in(MANIFEST)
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
