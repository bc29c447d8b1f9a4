"""A finding is one short sentence, a few lines of evidence and one harmless next step."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from dynamo_py.server import diagnosis
from dynamo_py.server.diagnosis.findings import FACTS_MAX, Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import lines

SENTENCE_WORDS_MAX = 10
FACT_WORDS_MAX = 45
REMEDY_WORDS_MAX = 32
SECOND_STEP = re.compile(r"; |, (and|or) |\b(then |otherwise|HOST|PORT)")
RUNBOOK = re.compile(r'; for later steps, see "(.+)" in the manual$')
DESTRUCTIVE = re.compile(r"(cluster|region) (remove|replace)|--force|\bwipe|\brm |block its")
ROOT = Path(__file__).parents[2]


@cache
def headings() -> set[str]:
    """Return the titles of the sections of the operator's manual."""
    text = "".join(page.read_text() for page in ROOT.glob("docs/operate/*.md"))
    return {title.strip("`") for title in re.findall(r"^#+ (.+)", text, re.M)}


def check_shape(finding: Finding) -> Finding:
    """Return a rendered finding, unless it is too long, has two steps or can lose data."""
    assert 1 <= len(finding.facts) <= FACTS_MAX, finding
    assert all(len(fact.split()) <= FACT_WORDS_MAX for fact in finding.facts), finding.facts
    assert not SECOND_STEP.search(RUNBOOK.sub("", finding.remedy)), finding.remedy
    assert len(finding.remedy.split()) <= REMEDY_WORDS_MAX, finding.remedy
    assert not DESTRUCTIVE.search(finding.remedy), finding.remedy
    assert set(RUNBOOK.findall(finding.remedy)) <= headings(), finding.remedy
    return finding


@pytest.mark.parametrize("code", Code)
def test_each_code_has_one_short_sentence_that_names_the_culprit(code):
    summary = Finding(code, Severity.NOTE, "CULPRIT", "", "").summary
    assert re.fullmatch(r"[A-Z][\w ]*", summary)
    assert "CULPRIT" in summary
    assert len(summary.split()) <= SENTENCE_WORDS_MAX
    assert Code(code.name.lower()) is code


def test_no_rule_has_a_command_that_can_lose_data():
    for file in Path(diagnosis.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Constant):
                assert not DESTRUCTIVE.search(str(node.value)), f"{file.name}:{node.lineno}"
            assert not (isinstance(node, ast.keyword) and node.arg == "force"), file.name


def test_the_json_keeps_the_evidence_that_is_too_long_to_show():
    facts = list("abcdefgh")
    finding = Finding(Code.SLOW_DISK, Severity.NOTE, "disk of n1", lines(*facts), "wait")
    assert finding.rendered().as_json() == {
        "code": "slow_disk",
        "severity": "note",
        "culprit": "disk of n1",
        "evidence": "; ".join(facts),
        "remedy": "wait",
        "summary": "Writes are slow on the disk of n1",
        "facts": facts[:FACTS_MAX],
    }
