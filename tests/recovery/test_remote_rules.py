"""The decisions of the check with other regions, row by row.

The directory has the progress 10 unless it is ``empty``, and has listed the region "u". Another
region has the members "xyz". ``u=5`` is the complete answer of "u", and ``u=5?`` an incomplete one.
"""

from __future__ import annotations

import msgspec
import pytest

from dynamo_py.background.recovery import remote_rules as rules
from dynamo_py.background.recovery.sponsors import SponsorsAnswer
from dynamo_py.cluster.failure_units import FailureUnits
from dynamo_py.wire.peer.tombstones import Watermark
from rule_tables import Row, rows_of

TABLE = """
# One region that the directory knows is enough. Newer regions count only if all regions answer.
outcome   u=10                                      PASSED
outcome   u=11                                      TOO_OLD
outcome   u=11?                                     NO_ANSWER
outcome   u=5 v=0?                                  PASSED
outcome   u=5 v=11?                                 TOO_OLD
outcome   u=0? v=5                                  NO_ANSWER
outcome   v=5 w=0?                                  NO_ANSWER
outcome   v=5 w=5                                   PASSED

# An empty directory cannot be too old, but may copy a peer that is.
outcome   u=11 empty                                PASSED
outcome   u=11 empty peers=b                        UNCHECKED_PEERS
outcome   u=11? empty peers=b                       NO_ANSWER
outcome   u=11 empty peers=b one_region             PASSED
peers     before=bc                                 bc
peers     before=bc passed=b                        c
peers     before=b pending=c                        bc
peers     before=bd                                 b

# Sponsors answer for their region if a majority is up. Members cannot replace silent sponsors.
sponsors  watermark=5 conclusive up=xy              5
sponsors  watermark=5 conclusive up=x               5?
sponsors  watermark=5 awaited=z up=xy               5?
sponsors  watermark=5 up=xyz                        None

# Otherwise, a majority of the members answers.
members   replies=35                                5
members   replies=5                                 5?
members   replies=35 watermark=7                    7
members   replies=35 they_have_neighbourhoods       0?
members   replies=35 they_have_neighbourhoods large 5
"""


def shown(answer):
    if answer is None:
        return None
    return f"{answer.watermark}{'' if answer.is_complete else '?'}"


def outcome_of(row):
    directory = rules.UncheckedDirectory(10, frozenset("u"))
    if row.flag("empty"):
        has_others = not row.flag("one_region")
        directory = rules.as_empty(directory, row.nodes("peers"), has_other_regions=has_others)
    answers = {
        region: rules.RegionAnswer(int(text.rstrip("?")), is_complete="?" not in text)
        for region in "uvw"
        if (text := row.text(region))
    }
    return rules.outcome(directory, rules.highest_watermark(directory, answers)).name


def decide(row):
    if row.rule == "outcome":
        return outcome_of(row)
    if row.rule == "peers":
        return rules.unchecked_peers(
            set(row.nodes("before")),
            members=[b"a", b"b", b"c"],
            passed=set(row.nodes("passed")),
            pending=set(row.nodes("pending")),
        )
    nodes = [b"x", b"y", b"z"]
    members = FailureUnits(dict.fromkeys(nodes, ""), 3)
    sponsors = SponsorsAnswer(
        row.number("watermark"), awaited=row.nodes("awaited"), is_conclusive=row.flag("conclusive")
    )
    if row.rule == "sponsors":
        return shown(rules.answer_of_sponsors(sponsors, members=members, up=row.nodes("up")))
    replies = {
        node: Watermark(int(digit), row.flag("they_have_neighbourhoods"))
        for node, digit in zip(nodes, row.text("replies"), strict=False)
    }
    is_large = row.flag("large")
    return shown(
        rules.answer_of_members(sponsors, replies, members=members, has_neighbourhoods=is_large)
    )


@pytest.mark.parametrize("text", rows_of(TABLE))
def test_a_node_with_other_regions_decides_as_the_table_says(text):
    row = Row(text)
    row.check(decide(row))


def test_the_stored_row_keeps_its_format():
    row = msgspec.msgpack.encode([10, ["u"], [b"b"]])
    directory = msgspec.msgpack.decode(row, type=rules.UncheckedDirectory)
    assert (directory.progress, directory.regions, directory.unchecked_peers) == (10, {"u"}, {b"b"})
