"""The sentences of releases 0.1 to 0.5 give the same typed reasons that today's nodes send.

The sentences are literal on purpose. They are what those releases write, and must never be updated.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo_py.errors import InvalidRequest, ProtocolError, WrongState, with_cause
from dynamo_py.wire.client.changes import FollowChanges, ReadChanges
from dynamo_py.wire.client.cluster import NodeStatus, PairSync, Status, Sync
from dynamo_py.wire.client.members import Changed
from dynamo_py.wire.client.vitals import (
    Concern,
    ExpiringCertificate,
    GetVitals,
    NodeVitals,
    RecordBackup,
    Vitals,
)
from dynamo_py.wire.codec import decode_body, encode_body
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.levels import RELEASES
from dynamo_py.wire.peer.membership import NodeFacts
from dynamo_py.wire.reasons import compat, sentences
from dynamo_py.wire.reasons.kinds import Cause, PairProblem

N1 = NodeStatus("n1", "", "", "", 1, "member", "up", 8, 0, 0, 0)
STATUS = Status("c", 1, "", True, [N1], [], 8, 3)
FACTS = NodeFacts("n1", 1, "", "", 8, 0, 0, 0, 0)
SIX = [f"m{number}" for number in range(1, 7)]
START_OR_REMOVE = "n3 is down: start it, or remove it"
IN_TURNS = "a member is down, so tokens move in turns"


def of_n1(reason):
    return reason._replace(node="n1")


WAITS = {
    # Since 0.1:
    "n4 is staged to join: `dyn-cli cluster plan`, then `commit`": sentences.staged("n4", "join"),
    "n2 is staged to be replaced: `dyn-cli cluster plan`, then `commit`": sentences.staged(
        "n2", "be replaced"
    ),
    "n1 cannot give 1 token away: n3 is down": of_n1(
        sentences.tokens_blocked(1, "n3 is down", ["n3"])
    ),
    "n1 cannot give 1200 tokens away: the ring is changing": of_n1(
        sentences.tokens_blocked(1200, "the ring is changing")
    ),
    "n3 is down": sentences.other("n3 is down"),
    # Since 0.2:
    "tombstones of 1 key wait for n3, which is down": sentences.tombstones_blocked(
        1, "n3, which is down"
    ),
    "tombstones of 12 keys wait for n3, which is down": sentences.tombstones_blocked(
        12, "n3, which is down"
    ),
    # Since 0.4:
    "n1 cannot give 2 tokens away: n3 is down: start it, or remove it": of_n1(
        sentences.tokens_blocked(2, START_OR_REMOVE, ["n3"])
    ),
    "the number of replicas is changing to 5 (now 3): n3 is down": sentences.replicas_changing(
        "", 3, 5, "n3 is down"
    ),
    "the number of replicas in region eu is changing to 2 (now 3): the next step is due": (
        sentences.replicas_changing("eu", 3, 2, "the next step is due")
    ),
    # Since 0.5:
    "n1 cannot give 2 tokens away: a member is down, so tokens move in turns": of_n1(
        sentences.tokens_blocked(2, IN_TURNS)
    ),
    "n3 may have records of any partition, so all purging waits: start or remove it": (
        sentences.all_purging_blocked("n3")
    ),
}
WARNINGS = {
    "cannot settle the removal of n4, n5 without n2, n3, so purging waits in the partitions of the"
    " removed nodes: start or remove all dead nodes": sentences.removal_unsettled(
        ["n5", "n4"], ["n3", "n2"]
    ),
    "cannot settle the removal of m1, m2, m3, m4, m5 and others without m1, m2, m3, m4, m5 and"
    " others, so purging waits in the partitions of the removed nodes: start or remove all dead"
    " nodes": sentences.removal_unsettled(SIX, SIX),
    "cannot store 7 of its partitions yet: start or remove n2, n3": sentences.not_admitted(
        7, ["n2", "n3"]
    ),
    "cannot finish copying: start or remove n3": sentences.other(
        "cannot finish copying: start or remove n3"
    ),
}


def data_of(reasons):
    return [each._replace(text="") for each in reasons]


@pytest.mark.parametrize("line", WAITS)
def test_a_released_line_about_waiting_gives_its_reason(line):
    found = compat.waits_of(replace(STATUS, waiting_for=[line]))
    assert data_of(found) == data_of([WAITS[line]])
    assert sentences.wait_line(found[0]) == line


@pytest.mark.parametrize("text", WARNINGS)
def test_a_released_warning_gives_its_reason_in_a_status_and_in_the_facts_of_a_node(text):
    found = compat.warnings_of(replace(STATUS, warnings=[f"n1: {text}"]))
    assert data_of(found) == data_of([of_n1(WARNINGS[text])])
    assert sentences.warning_line(found[0]) == f"n1: {text}"
    own = compat.own_warnings_of(replace(FACTS, warnings=[text]))
    assert data_of(own) == data_of([WARNINGS[text]])


def test_a_released_warning_about_the_cluster_names_no_member():
    line = "the 3 replicas of each key are on 1 machine: add nodes on others"
    assert compat.warnings_of(replace(STATUS, warnings=[line])) == [sentences.other(line)]


@pytest.mark.parametrize(
    ("obstacle", "down"),
    [("n3 is down", ["n3"]), (START_OR_REMOVE, ["n3"]), (IN_TURNS, []), ("n2: n3 is down", [])],
)
def test_a_released_obstacle_names_the_member_that_is_down(obstacle, down):
    found = compat.blocked_tokens_of(replace(FACTS, giving=[(2, obstacle)]))
    assert found == [sentences.tokens_blocked(2, obstacle, down)]


def test_released_warnings_about_security_are_split_before_their_advice():
    exposed = Concern(
        "whoever reaches this node at port 7700, 7701 can read and write everything",
        "once all clients and nodes use TLS, run dyn-cli config set NODE security.mode=required",
    )
    assert compat.exposure_of(NodeVitals("n1", 0, exposure=": ".join(exposed))) == exposed
    assert compat.exposure_of(NodeVitals("n1", 0)) is None
    expiring = Concern(
        "the certificate of a: b in node.crt expires in 5 days, on 2027-01-05",
        "renew it (dyn-cli security renew DIR)",
    )
    assert compat.expiry_of(ExpiringCertificate("", "", 0, ": ".join(expiring))) == expiring


@pytest.mark.parametrize(
    ("problem", "kind"),
    [
        ("", PairProblem.NONE),
        ("not compared yet", PairProblem.NOT_COMPARED),
        ("5 keys differed", PairProblem.KEYS_DIFFERED),
        ("a copy is still bootstrapping", PairProblem.BOOTSTRAPPING),
        ("n2 is down", PairProblem.OTHER),
    ],
)
def test_a_released_problem_of_two_replicas_gives_its_kind(problem, kind):
    assert compat.problem_kind_of(PairSync(1, "n1", "n2", 0, 5, problem)) == kind


def test_the_released_lines_about_changed_members_give_their_reasons():
    done = ["staged: n2 leaves", "not staged any more: n3 leaves", "n4 joins"]
    assert compat.changes_of(Changed(done, [])) == [
        sentences.just_staged("n2 leaves"),
        sentences.unstaged("n3 leaves"),
        sentences.other("n4 joins"),
    ]


ERRORS = {
    "the request arrived too late": Cause.TOO_LATE,
    "there is no user 'ann': `dyn-cli security user add` adds one": Cause.UNKNOWN_USER,
    "region eu needs at least 3 nodes for 3 replicas, but has e1: start more with `dyn-cli node run"
    " --region eu --seed h:1`": Cause.TOO_FEW_NODES,
    "the members are changing: run `dyn-cli cluster wait`, and try again": Cause.MEMBERS_CHANGING,
    "the cluster has no region 'eu', only us: run `dyn-cli region add eu` to create it, or restart"
    " this node with another --region": Cause.REGION_UNDECIDED,
    "the cluster has the regions eu, us: restart this node with --region": Cause.REGION_UNDECIDED,
    "login refused: there is no user ann any more": None,
}


def causes_of(error):
    return [cause for cause in Cause if compat.has_cause(error, cause)]


@pytest.mark.parametrize(("message", "cause"), ERRORS.items())
def test_a_released_error_gives_its_cause(message, cause):
    assert causes_of(WrongState(message)) == ([cause] if cause else [])


@pytest.mark.parametrize("cause", Cause)
def test_an_error_keeps_its_cause_on_the_wire_whatever_its_message_says(cause):
    failure = to_message(with_cause(WrongState("the request arrived too late"), cause))
    assert causes_of(to_error(decode_body(*encode_body(failure)))) == [cause]


def test_a_released_error_names_the_message_that_a_node_lacks():
    error = ProtocolError(
        "the other side is of release 0.3, which has no ReadChanges: upgrade it first"
    )
    assert compat.is_unknown_message(error, ReadChanges)
    assert not compat.is_unknown_message(error, FollowChanges)


def test_a_reworded_error_still_names_the_message_that_a_node_lacks():
    with pytest.raises(ProtocolError) as raised:
        encode_body(GetVitals(), RELEASES.index("0.4"))
    error = to_error(replace(to_message(raised.value), message="too old"))
    assert compat.is_unknown_message(error, GetVitals)
    assert not compat.is_unknown_message(error, RecordBackup)


@pytest.mark.parametrize(("w", "is_lacking"), [(-3, True), (7, False)])
def test_releases_before_0_4_reject_everywhere_as_a_number(w, is_lacking):
    error = InvalidRequest(f"w={w}: it can be 1 to 3, the replicas in force")
    assert compat.lacks_everywhere(error) is is_lacking


def test_the_tools_of_release_0_5_still_recognize_todays_sentences():
    """If you reword one, say in the upgrade notes that older tools lose the finding."""
    assert [sentences.wait_line(each) for each in WAITS.values()] == list(WAITS)
    assert [each.text for each in WARNINGS.values()] == list(WARNINGS)


CERTIFICATE = ExpiringCertificate("node.crt", "n1", 9, "a: b")
PAIR = PairSync(1, "n1", "n2", 0, 0, "not compared yet")
TYPED_VITALS = NodeVitals(
    "n1",
    0,
    certificates=[CERTIFICATE._replace(concern=Concern("a", "b"))],
    exposure_concern=Concern("c", "d"),
)
REASONS = list(WARNINGS.values())


@pytest.mark.parametrize(
    ("typed", "plain"),
    [
        (replace(STATUS, wait_reasons=REASONS, warning_reasons=REASONS), STATUS),
        (replace(FACTS, giving_reasons=REASONS, warning_reasons=REASONS), FACTS),
        (replace(FACTS, without_address=[bytes(16)]), FACTS),
        (Sync([PAIR._replace(problem_kind="not_compared")], []), Sync([PAIR], [])),
        (Vitals([TYPED_VITALS]), Vitals([NodeVitals("n1", 0, certificates=[CERTIFICATE])])),
        (Changed(["a"], [], [sentences.other("a")]), Changed(["a"], [])),
    ],
    ids=["status", "facts", "addresses", "sync", "vitals", "changed"],
)
def test_release_0_5_gets_a_report_without_its_reasons(typed, plain):
    assert decode_body(*encode_body(typed)) == typed
    assert decode_body(*encode_body(typed, RELEASES.index("0.5"))) == plain
