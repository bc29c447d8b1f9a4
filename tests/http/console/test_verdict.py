"""The console's advice on a planned membership change."""

from __future__ import annotations

import pytest

from dynamo_py.cluster.maps.members import JOINING, LEAVING, MEMBER, MemberMap
from dynamo_py.cluster.maps.regions import RegionMap
from dynamo_py.server.diagnosis.findings import Code, Finding, Severity
from dynamo_py.server.diagnosis.summary import Summary, Tone, summarize
from dynamo_py.server.http.console.verdict import obstacles, reason_to_wait, with_advice_to_wait
from dynamo_py.wire.peer.membership import MemberEntry
from dynamo_py.wire.reasons import sentences
from tests.diagnosis.test_machines import DOWN, members, situation

MACHINES = dict.fromkeys("abcd", 2)


@pytest.mark.parametrize(
    ("sizes", "down", "staged", "blocked"),
    [
        (dict.fromkeys("abc", 1), "", {}, "a1 b1 c1"),
        (dict.fromkeys("abc", 1), "c", {}, "a1 b1 c1"),
        (dict.fromkeys("abcd", 1), "", {}, ""),
        (dict.fromkeys("abcd", 1), "", {"d1": (MEMBER, LEAVING)}, "a1 b1 c1 d1"),
        (dict.fromkeys("abcd", 1), "c", {"d1": (JOINING, MEMBER)}, "a1 b1 d1"),
        (dict.fromkeys("abcde", 1), "e", {}, ""),
        (dict.fromkeys("abcde", 1), "bcde", {}, "a1 b1 c1 d1 e1"),
        (dict.fromkeys("abcdefg", 1), "fg", {}, "f1 g1"),
        ({"a": 2, "b": 2, "c": 1}, "", {}, "c1"),
    ],
)
def test_no_departure_is_offered_that_cannot_work(sizes, down, staged, blocked):
    found = situation(members(sizes, dict.fromkeys(down, DOWN)))
    entries = []
    for node in found.nodes:
        state, change = staged.get(node.name, (MEMBER, ""))
        entry = MemberEntry(node.name.encode(), 1, state, node.name, weight=1, zone="")
        entries.append(entry._replace(staged=change, machine=node.machine))
    assert sorted(obstacles(found, MemberMap(entries, regions=RegionMap(3)))) == blocked.split()


@pytest.mark.parametrize(
    ("changes", "removed", "reason"),
    [
        ({}, (), ""),
        ({"c": DOWN}, (), "machine c is not serving"),
        ({"c": DOWN}, ("c1",), "c2 is not serving"),
        ({"c": DOWN}, ("c1", "c2"), ""),
        ({"b1": {"state": "suspect"}}, (), "b1 is not serving"),
        ({"b1": {"state": "drained"}}, (), "b1 is not serving"),
    ],
)
def test_a_plan_waits_for_the_absent_nodes_that_it_does_not_remove(changes, removed, reason):
    found = situation(members(MACHINES, changes))
    assert reason_to_wait(found, summarize(found), removed) == reason


@pytest.mark.parametrize(
    ("severity", "removed", "waits"),
    [
        (Severity.CRITICAL, (), True),
        (Severity.CRITICAL, ("a1",), False),
        (Severity.WARNING, (), False),
    ],
)
def test_a_plan_waits_for_a_critical_finding_that_it_does_not_cure(severity, removed, waits):
    finding = Finding(Code.DISK_FAILED, severity, "disk of a1", "", "", ("a1",))
    summary = Summary(Tone.DANGER, "", findings=[finding])
    reason = reason_to_wait(situation(members(MACHINES, {})), summary, removed)
    assert ("disk of a1" in reason) == waits


@pytest.mark.parametrize("change", ["join", "leave"])
def test_the_finding_about_a_plan_gives_the_same_reason_to_wait(change):
    waits = [sentences.staged("d1", change)]
    found = situation(members(MACHINES, {"c": DOWN}), wait_reasons=waits)
    summary = summarize(found)
    reason = reason_to_wait(found, summary, ())
    advised = with_advice_to_wait(summary, reason)
    changed = [each for each in advised.findings if each not in summary.findings]
    assert [(each.code, reason in each.remedy) for each in changed] == [(Code.CHANGE_STAGED, True)]
    assert changed[0].remedy in advised.todo
