"""How the study of incidents judges a diagnosis."""

from __future__ import annotations

import pytest

from studies.incidents.catalogue import INCIDENTS
from studies.incidents.diagnosis import DoctorOutput, PrintedFinding


@pytest.mark.parametrize(
    ("incident", "code", "culprit", "evidence", "is_named"),
    [
        ("slow_disk", "slow_disk", "disk of n3", "slower than n1", True),
        ("slow_disk", "hung_disk", "disk of n3", "", False),
        ("slow_disk", "slow_disk", "cluster", "n3 is slow", False),
        ("one_way_link", "broken_link", "link between n1 and n3", "", True),
        ("one_way_link", "broken_link", "network of n3", "", False),
        ("packet_loss", "lossy_link", "link between n1 and n3", "", False),
        ("region_behind", "region_behind", "cluster", "", False),
        ("large_group", "large_group", "group sorted/events/g1", "", True),
        ("siblings", "siblings", "key carts/alice", "written by bob", True),
        ("siblings", "siblings", "key carts/alice", "written by ann", False),
    ],
)
def test_a_finding_needs_the_code_and_the_culprit_and_no_innocent_node(
    incident, code, culprit, evidence, is_named
):
    diagnosis = DoctorOutput([PrintedFinding(code, "warning", culprit, evidence, "")])
    assert INCIDENTS[incident].truth.is_named_by(diagnosis) == is_named


def test_only_the_first_finding_counts():
    right = PrintedFinding("no_backup", "note", "cluster", "", "")
    wrong = PrintedFinding("node_down", "critical", "node n3", "", "")
    truth = INCIDENTS["no_backup"].truth
    assert truth.is_named_by(DoctorOutput([right]))
    assert not truth.is_named_by(DoctorOutput([wrong, right]))
    assert not truth.is_named_by(DoctorOutput([]))
    assert DoctorOutput([wrong, right]).warnings == [wrong]
