"""The decisions of rollback detection, row by row.

This node is "a", its region is "abcde", and its directory has the progress 10. By default, all
members are up, and none has answered. ``answered`` have sent their progress and their watermark.
"""

from __future__ import annotations

from itertools import product

import pytest

from dynamo_py.background.recovery import rollback_rules as rules
from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.wire.peer.membership import AskProgress, GetTable, Progress
from dynamo_py.wire.peer.tombstones import AskWatermark
from rule_tables import Row, rows_of

OPENED = 10
PARTITION = 7

TABLE = """
# Only a node that has always been alone skips the check.
check      members=a                                                no
check      members=ab                                               yes
check      members=a unconfirmed                                    yes
check      members=a watermark=10                                   no
check      members=a watermark=11                                   yes

# The requests: Watermark, Progress and Table. "W*" asks for the watermarks of all nodes.
requests                                                            W*,P
requests   answered=b                                               -
requests   only_progress=b                                          W*
requests   only_watermark=b                                         P
requests   answered=c                                               W*,P
requests   large                                                    W,P
requests   large empty                                              W*,P
requests   large empty joined_with_roster                           W,P
requests   empty joined_with_roster                                 W*,P
requests   answered=b watermark=10                                  -
requests   answered=b watermark=11                                  T
requests   answered=b watermark=11 tables=b                         -
requests   answered=b progress=11                                   -
requests   answered=b progress=11 regions                           T
requests   answered=b progress=10 regions                           -

# Live members of this region are asked, and the silent ones last.
ask                                                                 bcde
ask        up=acdX                                                  cd
ask        asked=bbc                                                decb

# A majority of the region must answer, and this node counts.
majority   answered=b                                               no
majority   answered=bc                                              yes
majority   answered=bX                                              no
majority   answered=b only_progress=cd only_watermark=e             no
majority   answered=bc watermark=11 tables=b                        no
majority   answered=bc watermark=11 tables=bc                       yes
majority   members=abcd answered=b                                  no
majority   members=abcd answered=bc                                 yes
majority   sisters=abc answered=bc                                  no
majority   sisters=abc answered=bd                                  yes
majority   sisters=cde answered=b                                   yes
majority   members=ab                                               no
majority   members=a                                                yes
up         up=abc                                                   yes
up         up=abXY                                                  no
up         members=abcd up=ab                                       no

# The node waits briefly for the minority, if it is up or if the majority may know nothing.
minority   answered=bc                                              yes
minority   answered=bcde                                            no
minority   answered=bc unconnected=de                               no
minority   answered=bc unconnected=d                                yes
minority   answered=bc up=abcX                                      no
minority   answered=bc up=abc starting=b filling=c                  yes
minority   answered=bc up=abc starting=b                            no
minority   answered=bc up=abc starting=bc empty                     yes
minority   answered=bc up=abc starting=b empty                      no
minority   answered=bcde starting=bcde                              no
expected   answered=b only_progress=c unconnected=d                 ce

# It asks the other regions if this region may lack its watermark.
regions    answered=bc                                              no
regions    members=a                                                no
regions    answered=bc filling=bc                                   yes
regions    answered=bc filling=b                                    no
regions    answered=bc filling=bc empty                             no
regions    answered=bc progress=10                                  no
regions    answered=bc progress=11                                  yes
regions    answered=bc progress=11 watermark=11                     no
regions    answered=bc progress=11 empty                            no

# A new node asks only sponsors, unless one of them remembers it.
sponsors   conclusive empty no_partitions                           yes
sponsors   empty no_partitions                                      no
sponsors   conclusive empty                                         no
sponsors   conclusive no_partitions                                 no
sponsors   conclusive empty no_partitions progress=1                no
sponsors   conclusive empty no_partitions watermark=1               no

# The partners "bcd" name the other receivers of reports. "None" means that all members are asked.
receivers  answered=bc absentees=b:,c:                              -
receivers  answered=bc absentees=b:ade,c:ae                         e
receivers  answered=bc absentees=c:e                                e
receivers  answered=bc                                              None
receivers  answered=be absentees=b:,e:                              None
receivers  answered=bc absentees=b:,c: starting=c                   None
receivers  answered=bcd absentees=b: starting=c                     -
receivers  answered=bc absentees=b: partners=bcde                   None
receivers  answered=bc absentees=b: regular=de                      None

# Any other node needs its sponsors and those receivers, and no sign of a rollback.
few        conclusive receivers progress=10 watermark=10            yes
few        conclusive                                               no
few        receivers                                                no
few        conclusive receivers progress=11                         no
few        conclusive receivers watermark=11                        no
few        conclusive receivers empty                               no
few        conclusive receivers empty no_partitions                 yes

# One regular partner must answer, unless the node has nothing that could be old.
partners   answered=e                                               bcd
partners   answered=c                                               -
partners   answered=e empty                                         -
remember   answered=bce remembering=ce                              c

# Other regions can replace silent sponsors, but only together with local majorities.
replace    awaited=d majorities                                     yes
replace    awaited=d                                                no
replace    majorities                                               no
awaited    awaited=de majorities                                    de
awaited    awaited=de majorities regions_answered                   -
awaited    awaited=de regions_answered                              de

# The verdict.
verdict                                                             -
verdict    progress=10 watermark=10                                 -
verdict    progress=11                                              bootstrap,refill,lost
verdict    progress=11 watermark=10                                 bootstrap,refill,lost
verdict    progress=11 closed                                       bootstrap,refill,lost
verdict    progress=12 watermark=11                                 bootstrap,discard,refill,lost
verdict    watermark=11                                             bootstrap,discard,refill,lost
verdict    regions                                                  -
verdict    empty                                                    refill
verdict    empty regions                                            refill,lost
verdict    empty regions no_partitions                              refill
verdict    empty regions closed                                     -

# The progress continues above every number that was ever recorded.
floor      progress=9                                               0
floor      progress=9 own_watermark=4                               4
floor      progress=20 watermark=15 own_watermark=4                 20
floor      progress=15 watermark=20                                 20
floor      progress=15 own_watermark=30                             30

# A partition is refilled unless its primaries in sync overlap every majority.
lost       primaries=abc answered=bc in_sync=bc                     no
lost       primaries=abc answered=bc in_sync=b                      yes
lost       primaries=abc answered=b in_sync=b                       yes
lost       primaries=abc answered=bd in_sync=bd                     yes
lost       primaries=abX answered=bX in_sync=bX                     yes
lost       primaries=ab answered=b in_sync=b                        no
lost       primaries=abcde answered=bc in_sync=bc                   yes
lost       primaries=abcde answered=bcd in_sync=bcd                 no
"""


def reports_in(row):
    lists = dict(each.split(":") for each in row.text("absentees").split(",") if each)
    absentees = {node.encode(): [each.encode() for each in its] for node, its in lists.items()}
    return {
        node: Progress(
            sequence=1 if node in row.nodes("remembering") else 0,
            filling=[PARTITION] if node in row.nodes("filling") else [],
            is_starting=node in row.nodes("starting"),
            in_sync=[PARTITION] if node in row.nodes("in_sync") else [PARTITION + 1],
            absentees=absentees.get(node),
        )
        for node in row.nodes("answered") + row.nodes("only_progress")
    }


def facts_in(row):
    reports, members = reports_in(row), row.nodes("members", "abcde")
    return rules.StartFacts(
        me=b"a",
        opened=OPENED,
        had_replicas=not row.flag("empty"),
        is_primary=not row.flag("no_partitions"),
        joined_with_roster=row.flag("joined_with_roster"),
        members=members,
        units=FailureUnits({node: "big" * (node in row.nodes("sisters")) for node in members}, 3),
        up=set(row.nodes("up", "abcde")),
        has_other_regions=row.flag("regions"),
        has_neighbourhoods=row.flag("large"),
        answered={
            *product(reports, [AskProgress]),
            *product(row.nodes("answered") + row.nodes("only_watermark"), [AskWatermark]),
            *product(row.nodes("tables"), [GetTable]),
        },
        unconnected=set(row.nodes("unconnected")),
        reports=reports,
        progress=row.number("progress"),
        watermark=row.number("watermark"),
    )


def requests_to_b(facts):
    names = {
        AskWatermark(b"a", includes_all=True): "W*",
        AskWatermark(b"a", includes_all=False): "W",
        AskProgress(b"a"): "P",
        GetTable(): "T",
    }
    return ",".join(names[request] for request in rules.open_requests(facts, b"b"))


def actions_of(verdict):
    actions = {
        "bootstrap": verdict.is_rolled_back,
        "discard": verdict.is_too_old,
        "refill": verdict.may_need_refill,
        "lost": verdict.has_lost_records,
    }
    return ",".join(name for name, is_due in actions.items() if is_due)


def decide(row):
    facts = facts_in(row)
    sponsors = SponsorsAnswer(
        awaited=row.nodes("awaited"),
        is_conclusive=row.flag("conclusive"),
        has_majorities=row.flag("majorities"),
    )
    regular = set(row.nodes("regular", "bcd"))
    verdict = rules.verdict(
        facts, is_region_open=not row.flag("closed"), holds_replicas=facts.is_primary
    )
    asked = row.nodes("asked")
    primaries = row.nodes("primaries")
    return {
        "check": lambda: rules.needs_check(
            member_count=len(facts.members),
            opened=OPENED,
            watermark=facts.watermark,
            is_unconfirmed=row.flag("unconfirmed"),
        ),
        "requests": lambda: requests_to_b(facts),
        "ask": lambda: rules.members_to_ask(facts, {node: asked.count(node) for node in asked}),
        "majority": lambda: rules.has_majority_answered(facts),
        "up": lambda: rules.is_majority_up(facts),
        "minority": lambda: rules.should_wait_for_minority(facts),
        "expected": lambda: rules.expected_to_answer(facts, [b"b", b"c", b"d", b"e"]),
        "regions": lambda: rules.should_ask_regions(facts),
        "sponsors": lambda: rules.are_sponsors_enough(facts, sponsors),
        "receivers": lambda: rules.other_receivers(facts, row.nodes("partners", "bcd"), regular),
        "few": lambda: rules.are_sponsors_and_partners_enough(
            facts, sponsors, has_asked_receivers=row.flag("receivers")
        ),
        "partners": lambda: rules.awaited_partners(facts, regular),
        "remember": lambda: rules.partners_with_report(facts, regular),
        "replace": lambda: rules.can_regions_replace(sponsors),
        "awaited": lambda: rules.awaited_sponsors(
            sponsors, have_regions_answered=row.flag("regions_answered")
        ),
        "verdict": lambda: actions_of(verdict),
        "floor": lambda: rules.progress_floor(verdict, row.number("own_watermark")),
        "lost": lambda: rules.may_have_lost_majority(facts, PARTITION, primaries, len(primaries)),
    }[row.rule]()


@pytest.mark.parametrize("text", rows_of(TABLE))
def test_a_starting_node_decides_as_the_table_says(text):
    row = Row(text)
    row.check(decide(row))
