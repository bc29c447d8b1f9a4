"""The rules for settling a removal (N7). Members are small letters, and removed nodes capitals."""

from __future__ import annotations

import pytest

from dynamo_py.background.purging.neighbourhoods import removal_rules as rules

# This node is "b", and the members are b, c and d, unless the row names them. `X=cd` means that c
# and d have confirmed the removal of X. An `empty` node has withdrawn from everything, and an
# `unlisted` node is a new member that never had a listing. "-" is an empty result.
TABLE = """
to_settle  removed=X                                     X
to_settle  removed=                                      -
to_settle  removed=X  members=abc                        -
to_settle  removed=X  members=abc down=a                 X
to_settle  removed=X  empty=X                            -
to_settle  removed=XY empty=X                            XY
to_settle  removed=X  unlisted=X                         X

to_ask     removed=X  X=                                 cd
to_ask     removed=X  X=c                                d
to_ask     removed=X  X=    down=d                       c
to_ask     removed=X  X=cd                               -
to_ask     removed=XY X=cd  Y=c                          d

to_clear   removed=X  X=cd                               X
to_clear   removed=X  X=c                                -
to_clear   removed=X  X=c   down=d                       -
to_clear   removed=X  X=cd  down=cd                      X
to_clear   removed=X  X=    members=b                    X
to_clear   removed=X  X=cd  members=bcde                 -
to_clear   removed=XY X=cd  Y=cd                         XY
to_clear   removed=XY X=cdY Y=c                          X
to_clear   removed=XY X=cd  Y=c                          -
to_clear   removed=XY X=cd                               -
to_clear   removed=XY X=cd  empty=Y                      -
to_clear   removed=XYZ X=cdZ Y=cdX Z=c                   -
to_clear   removed=XYZ X=cdZ Y=cdZ Z=c                   XY

blocking   removed=XY                                    XY
blocking   removed=XY empty=X                            Y
blocking   removed=XY unlisted=Y                         X

awaited    removed=X  X=c   down=d                       X:d
awaited    removed=X  X=c   down=c                       X:
awaited    removed=X        down=d                       -
awaited    removed=X  X=c   down=d unlisted=X            -
awaited    removed=XY X=c   Y= down=cd empty=Y           X:d
awaited    removed=XY X=c   Y= down=cd                   X:d,Y:cd
"""


def facts_of(given):
    members, removed = set(given.get("members", "bcd")), given["removed"]
    return rules.RemovalFacts(
        me="b",
        members=members,
        up=members - set(given.get("down", "")),
        uncleared=list(removed),
        unsettled=set(removed) - set(given.get("empty", "")),
        listed={*members, *removed} - set(given.get("unlisted", "")),
        confirmed_by={node: set(given[node]) for node in removed if node in given},
    )


@pytest.mark.parametrize("row", [" ".join(row.split()) for row in TABLE.splitlines() if row])
def test_the_facts_lead_to_this_decision(row):
    question, *words, expected = row.split()
    result = getattr(rules, question)(facts_of(dict(word.split("=") for word in words)))
    if question == "awaited":
        result = ",".join(f"{node}:{''.join(sorted(result[node]))}" for node in sorted(result))
    elif question == "blocking":
        result = sorted(result)
    assert ("".join(result) or "-") == expected


@pytest.mark.parametrize(
    ("is_starting", "its_members", "counts"),
    [(False, 1, True), (True, 1, False), (False, 2, False)],
)
def test_only_a_running_member_with_the_same_members_confirms(is_starting, its_members, counts):
    assert rules.confirms(rules.RemovalAnswer(is_starting, its_members, own_members=1)) == counts
