"""The answers that a node needs to enter a partition (N3), or to rule out a rollback.

The first word of a row has one letter for each other member of the region:

    A   a running sponsor                 C   the same, and checked by the other regions
    S   a starting sponsor                c   the same, and checked by the other regions
    L   listed, but not admitted          o   an outsider that has answered
    -   listed, and silent                .   a silent outsider
    ?   silent, and without a listing
"""

from __future__ import annotations

import random

import pytest

from dynamo_py.background.purging.neighbourhoods import tally

# The result says whether the node may enter, and how many silent nodes it waits for. "all" means
# that it has to ask every member. A second word has the members' machines. This node is on "m".
ENTERING = """
AAA--------.      enters
AA---------.      waits:9
AAS--------.      waits:8
AAoooooo---.      waits:3
AALLLL-----.      waits:5
ALLLLLL----.      enters
ALLLLL-----.      waits:5
SLLLLLL----.      waits:4
LLLLLLL----.      waits:4
SSSSS------.      waits:6
AL..........      enters
AL?.........      waits:1
SL..........      waits:0
LL..........      waits:0,all
LLooooooooo.      waits:0,all
LLoooooooooo      enters,all
A-                enters
A--               waits:2
AA--              enters
AA---             waits:3
L-                waits:1

AAAA-------.      aaaabbbbmmmm    waits:7
AA--A------.      aaaabbbbmmmm    enters
AA------A--.      aaaabbbbmmmm    enters
A---A------.      aaaabbbbmmmm    waits:9
AAAA----LLLL      aaaabbbbmmmm    waits:4
AAAALLLLLLLL      aaaabbbbmmmm    enters
AAAA-------.      aabbccddeemm    waits:7
A-A-A------.      aabbccddeemm    enters
"""

# "alone" means that the sponsors' answers make those of most other members unnecessary, and
# "majority" that a majority has to answer too. "remote" means that the sponsors of another region
# can complete the answers. `partners` are positions in the first word.
STARTING = """
AAA--------.                                      alone
AAA--------.  no_listing                          majority
AAA--------.  empty no_listing                    alone
AAA--------.  empty found_listing                 majority
AAA--------.  empty found_listing other_region    alone
AAA--------.  empty                               alone
AAA--------                                       majority
AAS--------.                                      waits:8
AALLLL-----.                                      remote:5
ALLLLLL----.                                      majority
ALLLLLL----.  progress=9                          majority
ALLLLL-----.                                      remote:5
LLLLLLLLLLL.  progress=9                          majority
LLLLLLLLLLL?                                      remote:1

SSSSS------.                                      majority
SSSSA------.                                      majority
SSSS-------.                                      waits:7
SSSSL------.                                      waits:6
SSSSS------.  progress=5 recorded=5               majority
SSSSS------.  progress=6                          waits:6
SSSSS------.  recorded=6                          waits:6
SSSSS------.  progress=6 watermark=5              waits:6
SSSSS------.  progress=6 watermark=6              majority
SSSSS------.  progress=6 forgotten_at=6           majority
SSSSS------.  progress=6 empty                    majority

S-------....  partners=8,9,10,11                  majority
S-------....  partners=9,10,11                    waits:7
S-------....  partners=0,9,10,11                  waits:7
SS------....  partners=9,10,11                    majority
L------.....  partners=7,8,9,10,11                waits:6
S-------....  partners=8,9,10,11 progress=6       waits:7

S----------.  zones=abbbbbbbbbbc                  majority
S----------.  zones=abbbbbbbbbcc                  waits:10
S----------.  zones=abbbbbbbbbba                  waits:10
L----------.  zones=abbbbbbbbbbc                  waits:10
S----------.  zones=abbbbbbbbbbc progress=6       waits:10

SLLLLLL------.                                    remote:6
SLLLLL-------.                                    waits:7
SLLLLLo------.                                    waits:6
LLLLLL-----.                                      remote:5

AAAA-------.  machines=mmmmaaaabbbb               waits:7
AA--A------.  machines=mmmmaaaabbbb               alone
SSSSS------.  machines=mmmmmaaabbbb               waits:6
SSSSS------.  machines=mmmmaaaabbbb               majority
S-----------  machines=baaaaaaaaaaa               majority
SS----------  machines=bbbaaaaaaaaa               waits:10
SSSSS------.  machines=mmmaabbccddd               waits:6
S-------....  machines=mmmmaaaabbbb partners=8,9,10,11    waits:7

SS--                                              majority
S---                                              waits:3
LL--                                              remote:2
A-                                                majority
"""

# The result has the positions of the members that are asked next. "-" is a member that has not been
# asked yet, and "x" a listed member that has failed.
NEXT = """
-----------.      0,1,2
..-.-?-----.      2,4,5
AA---------.      2
AAA--------.      none
AAL--------.      3,4
AAS--------.      3,4
AAx--------.      3,4
AAxxxxxxxxx.      none
--                0
"""


def rows(table):
    return pytest.mark.parametrize("row", [" ".join(r.split()) for r in table.splitlines() if r])


def facts_of(members, *, zones="", machines="", watermark=0, progress=0):
    """Return the facts about partition 0. Each member is named by its position."""
    kinds = dict(enumerate(members))
    answers = {
        node: tally.SponsorAnswer(int(kind in "ACSc"), kind in "Sc", kind in "Cc", 0, 0)
        for node, kind in kinds.items()
        if kind in "ACScLo"
    }
    if answers:
        last = max(answers)
        answers[last] = answers[last]._replace(watermark=watermark, progress=progress)
    return tally.SponsorFacts(
        partitions=1,
        region_size=len(members) + 1,
        region_machines=len({*machines, "m"}) if machines else len(members) + 1,
        machines=dict(enumerate(machines)),
        own_machine="m",
        others=dict(enumerate(zones or "a" * len(members))),
        listings={node: int(kind not in "o.") for node, kind in kinds.items() if kind != "?"},
        asked={*answers, *(node for node, kind in kinds.items() if kind == "x")},
        answers=answers,
    )


def start(members, given):
    """Return the result for a directory with the progress 5."""

    def number(name):
        return int(given.get(name, 0))

    places = {name: given.get(name, "") for name in ("zones", "machines")}
    facts = facts_of(members, **places, watermark=number("watermark"), progress=number("progress"))
    directory = tally.DirectoryFacts(
        opened=5,
        is_empty="empty" in given,
        had_listing=given.keys().isdisjoint({"no_listing", "found_listing"}),
        has_listing="no_listing" not in given,
        forgotten_at=number("forgotten_at"),
        recorded=number("recorded"),
        partners=[int(each) for each in given.get("partners", "").split(",") if each],
    )
    return tally.for_starting(
        facts,
        directory,
        is_own_region="other_region" not in given,
        is_large_region=facts.region_size > 12,
    )


@rows(ENTERING)
def test_the_answers_that_let_a_node_enter(row):
    members, *machines, expected = row.split()
    decision = tally.for_entering(facts_of(members, machines="".join(machines)))
    result = "enters" if decision.sponsored else f"waits:{len(decision.awaited)}"
    assert result + ",all" * decision.needs_every_member == expected


@rows(STARTING)
def test_the_answers_that_let_a_node_start(row):
    members, *words, expected = row.split()
    found = start(members, dict(word.partition("=")[::2] for word in words))
    if found.awaited:
        result = f"{'remote' if found.has_majorities else 'waits'}:{len(found.awaited)}"
    else:
        result = "alone" if found.is_conclusive else "majority"
    assert result == expected


@pytest.mark.parametrize(("forgotten_at", "watermark"), [(0, 7), (8, 8)])
def test_a_starting_node_learns_the_highest_watermark_and_progress(forgotten_at, watermark):
    found = start("AL-", {"watermark": 7, "progress": 9, "forgotten_at": forgotten_at})
    assert (found.watermark, found.progress, found.answered) == (watermark, 9, (0, 1))


@rows(NEXT)
def test_the_members_that_a_poll_asks_next(row):
    members, expected = row.split()
    chosen = tally.next_to_ask(facts_of(members), range(len(members)))
    assert (",".join(map(str, chosen)) or "none") == expected


@pytest.mark.parametrize(
    ("members", "is_enough"),
    [("AAC-------", True), ("AAAc------", True), ("AAA-------", False), ("CCS-------", False)],
)
def test_an_empty_node_needs_a_sponsor_that_another_region_has_checked(members, is_enough):
    assert tally.for_other_regions(facts_of(members)) == is_enough


def test_a_partition_without_sponsors_makes_the_node_wait_for_every_listed_member():
    facts = facts_of("LL-")._replace(listings={0: 0b01, 1: 0b01, 2: 0b10})
    assert tally.for_entering(facts) == tally.EntryDecision(0, [2], needs_every_member=True)


def test_only_the_members_that_list_a_lacking_partition_are_asked_and_awaited():
    """Partition 0 has its sponsors, partition 1 has none, and the poll is not about partition 2."""
    listings = {0: 0b001, 1: 0b001, 2: 0b001, 3: 0b001, 4: 0b010, 5: 0b100}
    facts = facts_of("AAA---")._replace(partitions=0b011, listings=listings)
    assert tally.next_to_ask(facts, listings) == [4]
    assert tally.for_entering(facts) == tally.EntryDecision(0b001, [4], needs_every_member=False)


def test_a_partition_whose_listed_members_have_all_answered_needs_no_other_region():
    found = start("LL..........", {})
    assert (found.awaited, found.has_majorities, found.progress) == ([], True, 0)


def test_a_region_of_one_member_needs_its_answer():
    assert tally.next_to_ask(facts_of("-")._replace(region_size=1), [0]) == [0]
    assert tally.for_other_regions(facts_of("C")._replace(region_size=1))


def test_each_partition_is_decided_as_if_it_were_the_only_one():
    draw, outcomes = random.Random(1), set()
    directory = tally.DirectoryFacts(5, False, True, True, 0, 0, ())

    def decide(facts):
        found = tally.for_starting(facts, directory, is_own_region=True, is_large_region=True)
        flags = (found.is_conclusive, found.has_majorities, tally.for_other_regions(facts))
        return tally.for_entering(facts).sponsored, set(found.awaited), flags

    for _ in range(200):
        facts = facts_of(draw.choices("CCS-", k=12), zones=draw.choices("abc", k=12))
        listings = {node: draw.getrandbits(2) | draw.getrandbits(2) for node in facts.others}
        answers = {
            node: answer._replace(admitted=listings[node] & draw.getrandbits(2))
            for node, answer in facts.answers.items()
        }
        facts = facts._replace(listings=listings, answers=answers)
        first, second, both = (decide(facts._replace(partitions=mask)) for mask in (1, 2, 3))
        flags = tuple(a and b for a, b in zip(first[2], second[2], strict=True))
        assert both == (first[0] | second[0], first[1] | second[1], flags)
        outcomes.add(both[0])
    assert outcomes == {0, 1, 2, 3}
