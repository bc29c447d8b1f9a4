"""No name can become a command of a finding, or break one."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from dynamo_py.server.diagnosis import rules
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.summary import summarize
from dynamo_py.wire.client.activity import BucketUsage, HeldLock, KeyClient, KeyFigure, NodeActivity
from dynamo_py.wire.client.cluster import Status
from dynamo_py.wire.client.vitals import DiskVitals, ExpiringCertificate, LinkVitals
from dynamo_py.wire.locks import LOCK_PREFIX
from tests.diagnosis.test_rules import MIB, member, report, requests


def troubled(name: str, state: str) -> Situation:
    """Return a cluster with many faults, in which every name contains ``name``."""
    names = [f"{name}{number}" for number in range(8)]
    nodes = [member(each, zone=name, ahead_ms=9000) for each in names[1:]]
    nodes.append(member(names[0], zone=name, state=state, state_ms=10**6))
    vitals = [
        report(
            each,
            disk=DiskVitals(9000, 0, 90, 10),
            damage_found=1,
            lag_ms=300,
            open_files=900,
            open_files_max=1024,
            links=[LinkVitals(names[1], 1, 100, 9)] if each == names[2] else [],
            settings={"durability": '"none"' if each == names[2] else '"commit"'},
            certificates=[ExpiringCertificate("", name, 1000, f"{name}: renew it")],
            notes=[name],
        )
        for each in names[1:]
    ]
    hot, conflicted, other = (f"{name}\0{name}{number}".encode() for number in range(3))
    activity = NodeActivity(names[1], 1000, [(9, 900)], [], 0, [], [], [], [], [])._replace(
        hot=[KeyFigure(hot, 800)],
        hot_clients=[KeyClient(hot, name, name, 800)],
        hot_groups=[KeyFigure(other, 9000)],
        siblings=[KeyFigure(other, 40)],
        sibling_writers=[KeyClient(other, name, name, 40)],
        large_groups=[KeyFigure(other, 10**6)],
        held_keys=[KeyFigure(other, 11_000)],
        commits=[(9, 200)],
        conflict_keys=[KeyFigure(conflicted, 90)],
        locks=[HeldLock(LOCK_PREFIX + name.encode(), name, 10**6, 1, 9)],
        buckets=[BucketUsage(name, 9 * MIB, 4 * MIB, 9000)],
        clients=[
            requests(name, bucket=name, scans=9, rows=6010, tombstones=6000),
            requests(f"{name}2", bucket=name, puts=9, busy_ms=10**6),
        ],
    )
    status = Status("c", 1, "", True, nodes, [], 64, 3)
    return Situation(status, vitals=vitals, activity=[activity])


def code_in(found: Situation) -> list[list[str]]:
    """Return the first word of each piece of code, for each text of the diagnosis."""
    findings = diagnose(found)
    assert len({each.code for each in findings}) >= 18
    texts = [summarize(found).text, *(t for f in findings for t in (f.evidence, f.remedy))]
    assert all(text.count("`") % 2 == 0 and text.encode() for text in texts)
    return [[part.split()[0] for part in text.split("`")[1::2]] for text in texts]


@pytest.mark.parametrize("state", ["down", "drained"])
@pytest.mark.parametrize("name", ["x`echo no`y", "it`s", "a `dyn-cli repair` b"])
def test_backticks_in_names_change_no_code(name, state):
    assert code_in(troubled(name, state)) == code_in(troubled(name.replace("`", "_"), state))


def test_every_rule_marks_its_code_instead_of_writing_backticks():
    for file in Path(rules.__file__).parent.glob("*.py"):
        source = file.read_text()
        assert not re.search(r"shell import .*command", source), file.name
        nodes = list(ast.walk(ast.parse(source)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings and node.value != "`":
                assert "`" not in str(node.value), f"{file.name}:{node.lineno}"
