"""A diagnosis depends on the nodes' typed reasons, and not on the wording of their sentences."""

from __future__ import annotations

from msgspec.structs import replace

from dynamo_py.server.diagnosis.condensing import summed_token_waits
from dynamo_py.server.diagnosis.diagnose import diagnose
from dynamo_py.server.diagnosis.findings import Code
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.wire.client.cluster import NodeStatus, Status
from dynamo_py.wire.client.vitals import Concern, ExpiringCertificate, NodeVitals
from dynamo_py.wire.reasons import sentences

EXPOSED = Concern("anyone can connect", "make certificates")
EXPIRING = Concern("node.crt expires in 9 days", "renew it")
WAITS = [sentences.staged("n4", "leave"), sentences.tombstones_blocked(5, "n3, which is down")]
WARNINGS = [
    sentences.removal_unsettled(["n9"], ["n3"])._replace(node="n1"),
    sentences.not_admitted(4, ["n3"])._replace(node="n2"),
]


def situation(waits, warnings, concern_line=sentences.concern_line, *, is_typed=True):
    """Four nodes, of which n3 is down, and n1 has trouble with its security."""
    nodes = [
        NodeStatus(name, "", "", "", 1, "member", "down" if name == "n3" else "up", 8, 0, 0, 0)
        for name in ("n1", "n2", "n3", "n4")
    ]
    status = Status("c", 1, "", True, nodes, list(map(sentences.wait_line, waits)), 32, 3)
    status = replace(status, warnings=list(map(sentences.warning_line, warnings)))
    certificate = ExpiringCertificate("node.crt", "n1", 9 * 86_400, concern_line(EXPIRING))
    n1 = NodeVitals("n1", 10**8, certificates=[certificate], exposure=concern_line(EXPOSED))
    if is_typed:
        status = replace(status, wait_reasons=waits, warning_reasons=warnings)
        certificates = [certificate._replace(concern=EXPIRING)]
        n1 = n1._replace(certificates=certificates, exposure_concern=EXPOSED)
    return Situation(status, vitals=[n1, NodeVitals("n2", 10**8), NodeVitals("n4", 10**8)])


def reworded(reasons):
    return [each._replace(text="says this in other words") for each in reasons]


def advice_first(concern):
    return f"{concern.advice}, because {concern.problem}"


def test_the_reasons_give_their_findings():
    findings = {each.code: each for each in diagnose(situation(WAITS, WARNINGS))}
    assert findings[Code.NODE_DOWN].evidence.endswith(
        "holds up the purging of deleted keys and the admission of n2 to new partitions"
    )
    assert findings[Code.UNSETTLED_REMOVAL].culprit == "node n3"
    assert "the partitions of n9 until" in findings[Code.UNSETTLED_REMOVAL].evidence
    assert findings[Code.CHANGE_STAGED].evidence == "n4 is staged to leave"
    assert findings[Code.INSECURE].evidence == EXPOSED.problem
    assert findings[Code.CERTIFICATE_EXPIRING].evidence == EXPIRING.problem


def test_rewording_the_sentences_does_not_change_the_diagnosis():
    for waits in (WAITS, [sentences.all_purging_blocked("n3")]):
        expected = diagnose(situation(waits, WARNINGS))
        assert diagnose(situation(reworded(waits), reworded(WARNINGS), advice_first)) == expected
        # Without the typed reasons, the same rewording loses findings.
        untyped = situation(reworded(waits), reworded(WARNINGS), advice_first, is_typed=False)
        assert diagnose(untyped) != expected


def test_the_sentences_of_release_0_5_give_the_same_diagnosis():
    for waits in (WAITS, [sentences.all_purging_blocked("n3")]):
        expected = diagnose(situation(waits, WARNINGS))
        assert diagnose(situation(waits, WARNINGS, is_typed=False)) == expected


def test_blocked_tokens_are_summed_by_the_member_that_is_down_whatever_the_wording():
    waits = [
        sentences.tokens_blocked(2, "no reply from n3", ["n3"])._replace(node="n1"),
        sentences.tokens_blocked(3, "n3 has to be started", ["n3"])._replace(node="n2"),
    ]
    assert summed_token_waits(reworded(waits)) == [
        "n1 and n2 cannot give 5 tokens away: n3 is down"
    ]
