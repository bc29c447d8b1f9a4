"""`doctor` on an embedded store, whose files are real."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from damaged_stores import lose_rows
from dyn_cli.main import run
from dynamo_py.runtime import process_limits
from dynamo_py.server.diagnosis import examination
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.machines import Machines
from dynamo_py.sync import open_node
from tests.diagnosis.test_rules import member

OF_THIS_MACHINE = [
    f"--ignore={code}" for code in ("disk_filling", "slow_disk", "node_busy", "node_pauses")
]


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.setattr(examination, "WATCH_S", 0)
    with open_node(tmp_path / "data", partitions=4) as node:
        node.store.bucket("b").put("k", b"v")
    return tmp_path / "data"


@pytest.fixture
def doctor(data, capsys):
    def codes(*options):
        capsys.readouterr()
        status = run(["doctor", "--data", str(data), "--json", *OF_THIS_MACHINE, *options])
        return status, [each["code"] for each in json.loads(capsys.readouterr().out)["findings"]]

    return codes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "codes"), [([], []), (["--keep", "1"], []), (["--bucket", "b"], ["no_backup"])]
)
def test_only_a_backup_of_everything_ends_the_note(data, doctor, options, codes):
    assert doctor() == (0, ["no_backup"])
    assert run(["backup", str(data.parent / "saved"), "--data", str(data), *options]) == 0
    assert doctor() == (0, codes)


@pytest.mark.slow
def test_damage_comes_first_and_its_backup_does_not_count(data, doctor):
    lose_rows(data, "records")
    assert run(["backup", str(data.parent / "saved"), "--data", str(data), "--timeout=1"]) == 1
    assert doctor() == (1, ["damage", "no_backup"])
    # An ignored finding does not hide its effect.
    assert doctor("--ignore", "damage", "--ignore", "cluster") == (0, ["no_majority"])


@pytest.mark.slow
def test_a_store_that_cannot_be_opened_is_a_finding(data, doctor):
    (data / "store.sqlite3").write_bytes(b"x" * 8192)
    assert doctor() == (1, ["damage"])


@pytest.mark.slow
def test_a_process_that_is_near_its_limit_of_open_files_is_a_finding(doctor, monkeypatch):
    monkeypatch.setattr(process_limits, "files_open", process_limits.files_max)
    assert doctor() == (1, ["file_limit", "no_backup"])


def test_the_manual_explains_every_code():
    page = (Path(__file__).parents[4] / "docs" / "operate/doctor.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(\w+)` \| (?:note|warning|critical) ", page, re.M)) == set(Code)


def test_similar_findings_are_merged_after_ignored_ones_are_left_out(monkeypatch, capsys):
    names = [f"n{k}" for k in range(20)]
    findings = [Finding(Code.NODE_BUSY, Severity.NOTE, f"node {n}", "lags", "wait") for n in names]
    machines = Machines(map(member, names))
    monkeypatch.setattr("dyn_cli.cluster.doctor._examine", lambda *_: ("", findings, {}, machines))
    assert run(["doctor", "--ignore", "node n0"]) == 0
    assert "short on nodes n1, n2, n3 and 16 more (node_busy)" in capsys.readouterr().out
    for option in ("--all", "--json"):
        assert run(["doctor", option]) == 0
        assert capsys.readouterr().out.count("node_busy") == 20
