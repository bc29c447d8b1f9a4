"""Settings that differ between the nodes of a region, or that have no effect."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache

from dynamo_py.config import SETTINGS, variable_of
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity, warning_if
from dynamo_py.server.diagnosis.markup import code, command, without_code
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.words import listed
from dynamo_py.wire.reasons.sentences import warning_line

_GUARANTEES = (
    *("durability", "forget_after_s", "change_log_s", "exchange_interval_s"),
    *("security.mode", "security.trust_s"),
)
"""Settings whose weakest value limits the whole cluster."""
COMPARED_SETTINGS = (
    *_GUARANTEES,
    *("hint_bytes", "change_log_bytes", "backup_age_s_max", "security.failed_logins_max"),
    *("http.writable", "http.read_only", "http.open_health"),
    *(name for name in SETTINGS if name.startswith(("coordinator.", "server."))),
)
"""The settings that nodes report in their vitals."""


def findings(found: Situation) -> Iterator[Finding]:
    """Yield the findings about settings."""
    # For each region and setting, the value on each node.
    values: defaultdict[tuple[str, str], dict[str, str]] = defaultdict(dict)
    typed = cache(lambda value: _as_typed(json.loads(value)))  # Most nodes have the same values.
    for node, vitals in found.vitals_of.items():
        for name, value in vitals.settings.items():
            if name in SETTINGS:  # The node may run a later release.
                values[found.status_of[node].region, name][node] = typed(value)
    for (region, name), by_node in values.items():
        if len(set(by_node.values())) > 1:
            yield _difference(name, by_node, region, found)
    for region in dict.fromkeys(node.region for node in found.nodes):
        yield from _missing_http_ports(region, found)
    yield from _other_warnings(found)


def _as_typed(value: object) -> str:
    """Format a value as an operator would type it, so that 5 and 5.0 are also equal."""
    return value if isinstance(value, str) else json.dumps(value).removesuffix(".0")


def _difference(name: str, by_node: Mapping[str, str], region: str, found: Situation) -> Finding:
    """Blame the nodes that differ from most machines, or in a tie from the default."""
    machines = found.machines
    users: defaultdict[str, list[str]] = defaultdict(list)
    for node, value in by_node.items():
        users[value].append(node)
    counts = {
        value: (found.is_majority(nodes, region), found.count_units(nodes))
        for value, nodes in users.items()
    }
    # "required" is the strictest value of security.mode, which a tie must not advise to weaken.
    preferred = (_as_typed(SETTINGS[name].default), "required")
    usual = max(counts, key=lambda value: (counts[value], value in preferred))
    odd = [node for node, value in by_node.items() if value != usual]
    # A running node can apply some settings immediately. The others need a restart.
    if SETTINGS[name].change.when == "now":
        change = command("config set", "NODE" if odd[1:] else odd[0], f"{name}={usual}")
        remedy = f"run {change}"
    else:
        services = machines.services(odd)
        assignment = code(f"{variable_of(name)}={quoted(usual, also_escaped='`')}")
        remedy = f"restart {services} with {assignment}"
    whole = {each for nodes in users.values() for each in machines.split(nodes).machines}
    places = {machines.of[n].label if machines.of[n] in whole else n: by_node[n] for n in odd}
    values = listed([f"{value} on {place}" for place, value in places.items()])
    evidence = f"{name} is {values}, but {usual} elsewhere"
    severity = warning_if(name in _GUARANTEES)
    return Finding(Code.SETTINGS_DIFFER, severity, machines.named(odd), evidence, remedy)


def _missing_http_ports(region: str, found: Situation) -> Iterator[Finding]:
    """Blame the nodes without an HTTP port, if applications seem to expect one on every node.

    No node sees a connection to a closed port. But it is normal for only a few nodes to serve HTTP,
    and for a node to open the port only for the console and the metrics.
    """
    machines = found.machines
    nodes = [n for n in found.nodes if n.region == region and n.name in found.vitals_of]
    closed = [n.name for n in nodes if n.address and not n.http and n.membership == "member"]
    used = machines.hosting(n.name for n in nodes if found.vitals_of[n.name].has_http_clients)
    used_names = [name for machine in used for name in machine.names]
    if closed and used[1:] and found.is_majority(used_names, region):
        yield Finding(
            Code.SETTINGS_DIFFER,
            Severity.WARNING,
            f"HTTP port of {machines.listed(closed)}",
            f"{machines.subject(closed, 'has', 'have')} no HTTP port, but applications use that"
            f" port on {machines.listed(used_names)}",
            f"restart {machines.services(closed)} with {code('--http')}",
        )


def _other_warnings(found: Situation) -> Iterator[Finding]:
    """Yield the status's warnings about the whole cluster, and the nodes' notes."""
    # For each text, the nodes that have reported it.
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for warning in found.warnings:
        if warning.node not in found.status_of:  # It is about the whole cluster.
            nodes[warning_line(warning)] = []
    for name, vitals in found.vitals_of.items():
        for text in vitals.notes:
            nodes[text].append(name)
    for text, names in nodes.items():
        culprit = found.machines.named(names) if names else "cluster"
        remedy = f"review the settings with {command('config get', *names[:1])}"
        yield Finding(Code.CONFIGURATION, Severity.NOTE, culprit, without_code(text), remedy)
