"""Which records a node keeps if its directory predates a purge, row by row.

The holders of the one partition are "bc" by default, and capitals are in another region. A holder
is silent unless it is ``in_sync``, ``established`` or ``new``. ``read=b:12`` means that the keys 1
and 2 are damaged on "b", and ``b:?`` that it has lost an unknown set of records.
"""

from __future__ import annotations

from itertools import product

import pytest

from dynamo_py.background.recovery import last_replica_rules as rules
from dynamo_py.background.recovery.last_replica_rules import HeldReplicas
from rule_tables import Row, rows_of

PARTITION = 7
HERE = frozenset([PARTITION])
NOWHERE = frozenset()

TABLE = """
# Two replicas in sync replace the partition without being read.
kept     in_sync=bc                                      -
kept     in_sync=bX holders=bcX                          -
kept     in_sync=bd                                      all
kept     in_sync=b established=c                         all

# Two nodes of one machine share a disk, so they are read.
kept     in_sync=bc sisters=bc read=b:12,c:2             2
kept     in_sync=bc sisters=bc read=b:                   -

# Otherwise, the node keeps the keys that are damaged in all established replicas.
kept     in_sync=b new=c read=b:                         -
kept     established=b new=c read=b:                     -
kept     established=b new=c read=b:12                   12
kept     established=bc read=b:12,c:23                   2
kept     established=bc read=b:1,c:2                     -
kept     established=bc read=b:?,c:2                     2
kept     established=bc read=b:2,c:?                     2

# Without a usable replica, it keeps the whole partition.
kept     new=bc                                          all
kept     new=bc read=b:                                  all
kept     established=bc read=b:?,c:?                     all
kept     holders=                                        all

# It waits for silent holders only if it would keep something.
awaited                                                  bc
awaited  new=b                                           c
awaited  new=bc                                          -
awaited  in_sync=b                                       c
awaited  in_sync=b read=b:                               -
awaited  in_sync=b read=b:1                              c
awaited  in_sync=b read=b:?                              c
awaited  in_sync=bc holders=bcX                          -

# It reads local replicas first, and only if that may end the wait.
order    established=Xc in_sync=b new=d holders=bcdX     bcX
worth    new=b                                           no
worth    new=bc                                          yes
worth    established=b                                   yes
worth    established=b before=same                       no
worth    established=b before=other_answers              yes
worth    established=b before=other_holders              yes
"""


def facts_in(row):
    answers = {
        **dict.fromkeys(row.nodes("new"), HeldReplicas(HERE)),
        **dict.fromkeys(row.nodes("established"), HeldReplicas(HERE, established=HERE)),
        **dict.fromkeys(row.nodes("in_sync"), HeldReplicas(NOWHERE, HERE, HERE)),
    }
    read = dict(each.split(":") for each in row.text("read").split(",") if each)
    return rules.HolderFacts(
        holders={PARTITION: set(row.nodes("holders", "bc"))},
        local=[b"a", b"b", b"c", b"d"],
        answers=answers,
        units={node: node in row.nodes("sisters") or node for node in answers},
        unreadable={
            (node.encode(), PARTITION): None if keys == "?" else {key.encode() for key in keys}
            for node, keys in read.items()
        },
    )


def decide(row):
    facts = facts_in(row)
    if row.rule == "kept":
        kept = rules.kept(facts)
        return "all" if PARTITION in kept.partitions else kept.keys
    if row.rule == "awaited":
        return rules.awaited_holders(facts)
    if row.rule == "order":
        return rules.established_holders(facts, PARTITION)
    earlier_rounds = {
        "": None,
        "same": facts._replace(unreadable={(b"b", PARTITION): {b"1"}}),
        "other_answers": facts._replace(answers={}),
        "other_holders": facts._replace(holders={}),
    }
    return rules.is_worth_reading(facts, earlier_rounds[row.text("before")])


@pytest.mark.parametrize("text", rows_of(TABLE))
def test_an_old_node_decides_as_the_table_says(text):
    row = Row(text)
    row.check(decide(row))


@pytest.mark.parametrize(("bootstrapping", "established"), [(NOWHERE, HERE), (HERE, NOWHERE)])
def test_a_holder_stays_established_after_a_move_but_not_after_a_wipe(bootstrapping, established):
    earlier = HeldReplicas(NOWHERE, HERE, HERE)
    assert HeldReplicas(bootstrapping).including_former(earlier).established == established


def test_after_reading_every_key_is_either_kept_or_readable_on_an_established_holder():
    readable = {"": "12", "1": "2", "2": "1", "12": "", "?": ""}
    for on_b, on_c in product(readable, repeat=2):
        kept = rules.kept(facts_in(Row(f"kept established=bc read=b:{on_b},c:{on_c} -")))
        for key in "12":
            is_kept = PARTITION in kept.partitions or key.encode() in kept.keys
            assert is_kept or key in readable[on_b] + readable[on_c]
