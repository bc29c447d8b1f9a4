"""The rules for a replica's sources. Each letter is a node, and capitals are in another region."""

from __future__ import annotations

from itertools import combinations, product

import pytest

from dynamo_py.background.recovery import sources as rules

# This node is "a". A result is "=" for no change, "-" for in sync, and has "!" if it is depleted.
TABLE = """
change was=bcd now=abc confirmed                            -
change was=bcd now=abc                                      bcd
change was=bc  now=abc confirmed                            bc
change was=bcd now=abe                                      bcde
change was=bcd now=abc handover=abcf                        bcdf
change was=bcd now=abc removed=d                            bc!
change was=bcd now=abc removed=d down=c                     XYbc!
change was=bcd now=abc down=cd                              bcd
change was=bcd now=abc lost                                 XYbcd
change was=b   now=a   removed=b                            XY!
change was=b   now=a   removed=b remote=                    -!
change was=abc now=abd                                      =
change was=ab  now=abc                                      =
change was=abc now=abd sources=c                            cd
change was=abc now=acb sources=c                            =
change was=abc now=abd sources=c removed=c                  XYcd
change was=abc now=abd sources=e removed=e leavers=e        de
change was=abc now=ab                                       bc
change was=abc now=ab  sources=e                            bce
change was=abc now=ab  step_down                            =
change was=abc now=a   step_down                            bc
change was=abc now=ad  step_down                            bcd
change was=ab  now=a   removed=b                            -!
change was=ab  now=a   removed=b sources=b                  XY!
step   was=abc now=ab  handover=abc                         =
step   was=abc now=ab  handover=abd                         bcd
step   was=abc now=ab  handover=abc skipped                 bc
step   was=a   now=a   skipped                              XY
removal        now=abc sources=d                            =
removal        now=abc sources=d removed=d                  bcd!
removal        now=abc sources=d removed=d down=c           bd!
damage         now=abc sources=d                            XYbcd!
damage         now=a   remote=                              -!
reset          now=abc sources=d                            bcd!
reset          now=abc sources=Z removed=Zc                 Zb!
reset          now=a                                        XY!
reset          now=a   closed                               -!
refill         now=abc sources=b                            =
refill         now=abc sources=bZ                           XYb
refill         now=abc sources=d removed=d                  XYd
refill         now=abc sources=d removed=d leavers=d        =
refill         now=abc sources=c removed=c leavers=c        XYc
stand_ins      now=abcd sources=d down=d                    bc
stand_ins      now=abcd sources=cd down=d                   -
stand_ins      now=abcd sources=d down=cd                   -
stand_ins      now=abcd                                     -
"""


def decide(event: str, given: dict[str, str]) -> rules.SourcePlan | None:
    def nodes(name: str, default: str = "") -> tuple[bytes, ...]:
        return tuple(letter.encode() for letter in given.get(name, default))

    facts = rules.ReplicaFacts(
        me=b"a",
        primaries=nodes("now"),
        sources=nodes("sources"),
        handover=nodes("handover"),
        remote=nodes("remote", "XY"),
        down={*nodes("down"), *nodes("removed")},
        removed=set(nodes("removed")),
        leavers=set(nodes("leavers")),
        foreign={b"X", b"Y", b"Z"},
        is_region_open="closed" not in given,
        is_lost="lost" in given,
    )
    if event == "change":
        flags = {"is_confirmed": "confirmed" in given, "is_step_down": "step_down" in given}
        return rules.after_change(facts, nodes("was"), **flags)
    if event == "step":
        return rules.after_step(facts, nodes("was"), is_skipped="skipped" in given)
    if event == "stand_ins":
        return rules.SourcePlan(frozenset(rules.stand_ins(facts)))
    if event == "removal":
        return rules.after_removal(facts)
    if event == "refill":
        return rules.for_refill(facts)
    return {"damage": rules.after_damage, "reset": rules.after_reset}[event](facts)


@pytest.mark.parametrize("row", [" ".join(row.split()) for row in TABLE.strip().splitlines()])
def test_an_event_gives_a_replica_these_sources(row):
    event, *words, expected = row.split()
    plan = decide(event, dict(word.partition("=")[::2] for word in words))
    if plan is None:
        assert expected == "="
    else:
        assert (b"".join(sorted(plan.sources)).decode() or "-") + "!" * plan.is_depleted == expected


def test_no_change_releases_a_replica_from_a_node_that_may_have_its_writes():
    subsets = ["".join(each) for size in range(4) for each in combinations("bcde", size)]
    for was, now, sources in product(subsets, repeat=3):
        new = decide("change", {"was": was, "now": "a" + now})
        assert new is not None
        assert new.sources >= {each.encode() for each in was + now}
        kept = decide("change", {"was": "a" + was, "now": "a" + now, "sources": sources})
        assert kept is None or kept.sources >= {each.encode() for each in sources}
