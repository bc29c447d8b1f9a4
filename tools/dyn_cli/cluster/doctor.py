"""The command `doctor`, which names the causes of a cluster's problems."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace

import click

from dyn_cli.framework.command import command, for_this_store
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import ExitStatus, message_of
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, note
from dyn_cli.framework.terminal import progress_line
from dynamo_py.runtime.observability import shell
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.diagnosis.condensing import condensed_findings, is_large
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.machines import Machines

REPORT_S = 15.0
"""Default timeout of a request. It is long, because the nodes may be overloaded."""


@command("doctor")
@click.option(
    "--ignore",
    multiple=True,
    metavar="CODE|CULPRIT",
    help="Leave out the findings with this code or culprit. Can be repeated.",
)
@click.option("--all", "lists_all", is_flag=True, help="Do not merge similar findings.")
def doctor(settings: Settings, ignore: tuple[str, ...], lists_all: bool) -> Answer:
    """Name the causes of problems, and their remedies.

    Every node tests its disk and its links, and watches its clients for a few seconds. The exit
    status is 1 if a finding is a warning or critical. --json includes the nodes' reports, without
    values or secrets. --timeout applies to each request.
    """
    with progress_line("examining the nodes"):
        state, findings, inputs, machines = _examine(settings, ignore)
    _note_unknown(ignore, findings, machines)
    findings = [each for each in findings if each.code not in ignore and each.culprit not in ignore]
    is_healthy = all(each.severity is Severity.NOTE for each in findings)
    is_short = is_large(machines.of) and not lists_all
    shown = condensed_findings(findings, machines) if is_short else findings
    return Answer(
        {"summary": state, "findings": [each.as_json() for each in findings], "inputs": inputs},
        _lines(f"no problems: {state}" if is_healthy else state, shown),
        ExitStatus.DONE if is_healthy else ExitStatus.ANSWER_IS_NO,
    )


def _examine(
    settings: Settings, ignore: Sequence[str]
) -> tuple[str, list[Finding], dict[str, object], Machines]:
    """Return a sentence about the cluster, the findings, their inputs, and the machines.

    The inputs are the nodes' reports, for ``--json``. With ``--data``, a store that is too damaged
    to open gives a finding instead of an error.
    """
    from dynamo_py.errors import DynamoError
    from dynamo_py.server.diagnosis.bundle import inputs_of
    from dynamo_py.server.diagnosis.examination import examine
    from dynamo_py.server.diagnosis.summary import summarize
    from dynamo_py.storage.engine import is_caused_by_damage

    timeout_s = settings.timeout_s or REPORT_S
    try:
        found = with_store_in_trio(
            settings, lambda store: examine(store.low_level.requests, timeout_s), timeout_s=None
        )
    except DynamoError as error:
        if settings.data is None or not is_caused_by_damage(error):
            raise
        culprit = f"store in {settings.data}"
        remedy = f"restore a backup, or run {shell.command('salvage', settings.data, 'NEW')}"
        evidence = for_this_store(message_of(error))
        finding = Finding(
            Code.DAMAGE, Severity.CRITICAL, culprit, evidence, remedy, facts=(evidence,)
        )
        return "the store cannot be opened", [finding], {}, Machines([])
    found = replace(found, ignored=ignore)
    # Keys may be secrets, so the inputs have only their salted hashes.
    summary, inputs = summarize(found), inputs_of(found, salt=os.urandom(16))
    findings = [
        each._replace(
            evidence=for_this_store(each.evidence),
            facts=tuple(map(for_this_store, each.facts)),
            remedy=for_this_store(each.remedy),
        )
        for each in summary.findings
    ]
    if settings.data is not None:  # An embedded store always has one node.
        findings = [each for each in findings if each.code is not Code.TOO_FEW_NODES]
    return for_this_store(summary.text), findings, inputs, found.machines


def _note_unknown(ignore: Sequence[str], findings: Sequence[Finding], machines: Machines) -> None:
    """Warn of each value of ``--ignore`` that is probably mistyped."""
    known = {"", *Code, *(each.culprit for each in findings)}
    members = {*machines.of, *(each.label for each in machines.of.values())}
    for name in dict.fromkeys(ignore):
        # A culprit such as "disk of n3" is valid even while the node is healthy.
        if name not in known and name.rpartition(" of ")[2] not in members:
            note(f"--ignore {quoted(name)} names no code, node or current culprit")


def _lines(state: str, findings: Sequence[Finding]) -> Iterator[str]:
    for each in findings:
        yield f"{each.severity.name.lower()}: {each.summary} ({each.code})"
        for place, fact in enumerate(each.facts):
            yield f"  {'' if place else 'evidence:':9} {fact}"
        yield f"  remedy:   {each.remedy}"
    yield state
