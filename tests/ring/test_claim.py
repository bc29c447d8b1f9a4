"""Claim: balanced, free of clashes, with few moves, and the same on every machine."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import ring
from ring import Claimant, Node, PreferenceLists, Ring, claim
from ring.claim import quotas_of
from ring.zone_quotas import allowed_tokens


@cache
def node(number: int) -> Node:
    """An id that looks like a real one: no order, no pattern."""
    return hashlib.sha256(f"node {number}".encode()).digest()[:16]


NODES = [node(number) for number in range(12)]


def equal(numbers: Sequence[int], zones: int | None = None) -> dict[Node, Claimant]:
    """Claimants of weight 1, each in its own zone, or dealt out to this many zones."""
    return {node(n): Claimant(1, f"zone {n if zones is None else n % zones}") for n in numbers}


def clashes(owners: Sequence[object], replicas: int) -> int:
    """How many windows of N consecutive tokens have an owner, or a zone, twice."""
    wrapped = [*owners, *owners[: replicas - 1]]
    windows = zip(*(wrapped[step:] for step in range(replicas)), strict=False)
    return sum(len(set(window)) < replicas for window in windows)


def moves(present: Sequence[Node], target: Sequence[Node]) -> int:
    return sum(old != new for old, new in zip(present, target, strict=True))


def forced_moves(present: Sequence[Node], target: Sequence[Node]) -> int:
    """How many tokens must move in any case: those that nodes own above their quotas."""
    return (Counter(present) - Counter(target)).total()


def replica_load(
    owners: tuple[Node, ...], replicas: int, zones: Mapping[Node, str] | None = None
) -> Counter[Node]:
    """Of how many partitions each node is a primary."""
    load: Counter[Node] = Counter()
    for found in PreferenceLists(Ring(owners, replicas, zones or {})).all():
        load.update(found.primaries)
    return load


def growth_and_shrinking(most: int) -> Iterator[list[int]]:
    """Nodes join one at a time; then the oldest one leaves, until there is one."""
    for count in range(1, most + 1):
        yield list(range(count))
    for gone in range(1, most):
        yield list(range(gone, most))


def assert_balanced(owners: Sequence[Node], claimants: Mapping[Node, Claimant]) -> None:
    counts = Counter(owners)
    total = sum(claimant.weight for claimant in claimants.values())
    for member, claimant in claimants.items():
        floor, rest = divmod(len(owners) * claimant.weight, total)
        assert floor <= counts.pop(member, 0) <= floor + bool(rest)
    assert not counts, "a node that is no claimant owns tokens"


# --- quotas ---------------------------------------------------------------------------------


@given(
    st.lists(st.sampled_from(NODES[:3]), min_size=1, max_size=40),
    st.tuples(st.integers(1, 9), st.integers(0, 9), st.integers(0, 9)),
)
def test_quotas_are_rounded_shares_that_add_up_and_stay(
    present: list[Node], weights: tuple[int, int, int]
) -> None:
    by_node = dict(zip(NODES, weights, strict=False))
    quotas = quotas_of(present, by_node)
    assert sum(quotas.values()) == len(present)
    for member, weight in by_node.items():
        exact = len(present) * weight / sum(weights)
        assert abs(quotas.get(member, 0) - exact) < 1
    settled = [member for member, quota in quotas.items() for _ in range(quota)]
    assert quotas_of(settled, by_node) == quotas


def test_shares_are_rounded_up_for_owners_then_large_remainders_then_small_ids() -> None:
    a, b, c = b"a", b"b", b"c"
    assert quotas_of([c, c, a, b], {a: 1, b: 1, c: 1}) == {a: 1, b: 1, c: 2}
    assert quotas_of([c] * 4, {a: 1, b: 2, c: 0}) == {a: 1, b: 3}
    assert quotas_of([c] * 3, {a: 1, b: 1, c: 0}) == {a: 2, b: 1}


# --- what is guaranteed ---------------------------------------------------------------------


@st.composite
def situations(draw: st.DrawFn) -> tuple[list[Node], dict[Node, Claimant], int]:
    size = draw(st.sampled_from([1, 2, 4, 8, 16]))
    present = draw(st.lists(st.sampled_from(NODES), min_size=size, max_size=size))
    claimant = st.builds(Claimant, st.integers(0, 4), st.sampled_from(["x", "y", "z", "u", "v"]))
    claimants = draw(st.dictionaries(st.sampled_from(NODES), claimant, min_size=1))
    first = next(iter(claimants))
    claimants[first] = Claimant(1 + claimants[first].weight, claimants[first].zone)
    return present, claimants, draw(st.integers(1, 5))


Situation = tuple[list[Node], dict[Node, Claimant], int]


# Here some clashes are removed only by a second pass.
TIGHT: Situation = (
    [node(n) for n in (9, 9, 4, 3, 9, 4, 0, 0, 1, 8, 1, 8, 8, 7, 2, 2)],
    {
        node(n): Claimant(weight, zone)
        for n, weight, zone in [
            *((0, 2, "d"), (2, 1, "a"), (9, 1, "a")),
            *((7, 2, "c"), (6, 1, "c"), (3, 2, "b")),
        ]
    },
    4,
)


@pytest.mark.slow
@example(TIGHT)
@given(situations())
def test_a_claim_is_balanced_and_final_whatever_the_order_of_the_claimants(
    drawn: Situation,
) -> None:
    present, claimants, replicas = drawn
    target = claim(present, claimants, replicas)
    assert_balanced(target, claimants)
    assert claim(target, claimants, replicas) == target
    assert claim(present, dict(reversed(claimants.items())), replicas) == target


GOLDEN = "53fa83d7cec76d6473bf6b76fde00e0bced9a8df3fe4128132838f60bd03c347"

SCRIPT = """
import hashlib
from ring import Claimant, claim
nodes = [hashlib.sha256(f"node {n}".encode()).digest()[:16] for n in range(9)]
digest = hashlib.sha256()
for size, zones in [(16, 3), (16, 4), (16, 5), (32, 3), (32, 5)]:
    owners = (nodes[0],) * size
    for count in [*range(1, 10), *range(8, 1, -1)]:
        joined = enumerate(nodes[:count])
        claimants = {n: Claimant(1 + i % 2, f"zone {i % zones}") for i, n in joined}
        owners = claim(owners, claimants, 3)
        digest.update(b"".join(owners))
print(digest.hexdigest())
"""


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["1", "2"])
def test_a_claim_is_the_same_in_every_process_and_every_version(seed: str) -> None:
    # Each node computes the target by itself. If versions disagreed, a cluster that runs two of
    # them would move tokens back and forth for ever.
    root = str(Path(ring.__file__).parents[1])
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": root},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == GOLDEN


def test_impossible_arguments_are_refused() -> None:
    with pytest.raises(ValueError, match="weight above 0"):
        claim([node(0)], {node(0): Claimant(0, "x")}, 3)
    with pytest.raises(ValueError, match="weight above 0"):
        claim([node(0)], {}, 3)
    with pytest.raises(ValueError, match="power of two"):
        claim([node(0)] * 3, equal([0]), 3)
    with pytest.raises(ValueError, match="replicas"):
        claim([node(0)], equal([0]), 0)
    with pytest.raises(ValueError, match="weight"):
        Claimant(-1, "x")


# --- clashes and moves of equal nodes -------------------------------------------------------


@pytest.mark.parametrize("most", [20, 200])
def test_from_6_nodes_on_nothing_clashes_and_hardly_a_move_is_wasted(most: int) -> None:
    least = max(6, most - 20)
    owners = claim([node(0)] * 1024, equal(range(least)), 3)
    for count in [*range(least + 1, most + 1), *range(most - 1, least - 1, -1)]:
        claimants = equal(range(count))
        target = claim(owners, claimants, 3)
        assert_balanced(target, claimants)
        assert clashes(target, 3) == 0, count
        assert moves(owners, target) <= 1.1 * forced_moves(owners, target), count
        owners = target


@pytest.mark.parametrize("size", [64, 256])
def test_a_ring_of_few_tokens_grows_to_24_nodes_and_shrinks_to_one(size: int) -> None:
    owners: tuple[Node, ...] = (node(0),) * size
    for members in growth_and_shrinking(24):
        claimants, count = equal(members), len(members)
        target = claim(owners, claimants, 3)
        assert_balanced(target, claimants)
        if count > 4:
            assert clashes(target, 3) == 0, members
        if size // count >= 2 * 3 and count > 5:
            assert moves(owners, target) <= 1.1 * forced_moves(owners, target) + 1, members
        owners = target


@pytest.mark.slow
@settings(max_examples=30)
@given(st.integers(6, 16), st.lists(st.booleans(), min_size=1, max_size=12))
def test_any_sequence_of_joins_and_departures_leaves_no_clash(
    count: int, joins: list[bool]
) -> None:
    members = list(range(count))
    owners = claim([node(0)] * 256, equal(members), 3)
    for step, joins_now in enumerate(joins):
        if joins_now or len(members) == 6:
            members.append(count + step)
        else:
            members.pop(step % len(members))
        target = claim(owners, equal(members), 3)
        assert_balanced(target, equal(members))
        assert clashes(target, 3) == 0
        assert moves(owners, target) <= 1.1 * forced_moves(owners, target)
        owners = target


@pytest.mark.slow
@settings(max_examples=40)
@given(st.integers(6, 9), st.data())
def test_a_claim_in_the_middle_of_a_change_wastes_hardly_a_move(
    count: int, data: st.DataObject
) -> None:
    def changed(members: list[int]) -> list[int]:
        joining = data.draw(st.integers(0, 2))
        leaving = data.draw(st.sets(st.sampled_from(members), max_size=len(members) + joining - 6))
        return [*(member for member in members if member not in leaving), *new[:joining]]

    members, new = list(range(count)), list(range(count, count + 2))
    present = claim([node(0)] * 128, equal(members), 3)
    members, new = changed(members), [count + 2, count + 3]
    target = claim(present, equal(members), 3)
    # Any of the tokens may have been transferred already.
    transferred = data.draw(st.sets(st.integers(0, 127)))
    middle = [target[t] if t in transferred else owner for t, owner in enumerate(present)]
    for claimants in (equal(members), equal(changed(members))):
        settled = claim(middle, claimants, 3)
        assert_balanced(settled, claimants)
        assert clashes(settled, 3) == 0
        assert moves(middle, settled) <= 1.1 * forced_moves(middle, settled) + 1
        assert claim(settled, claimants, 3) == settled


def test_a_new_claim_after_every_transfer_costs_no_more_moves() -> None:
    present = list(claim([node(0)] * 128, equal(range(6)), 3))
    for claimants in (equal(range(7)), equal(range(1, 7))):
        forced = forced_moves(present, claim(present, claimants, 3))
        transfers = 0
        while (target := claim(present, claimants, 3)) != tuple(present):
            pending = [token for token, owner in enumerate(target) if owner != present[token]]
            # In no particular order, since owners do not wait for each other.
            token = pending[transfers * 7 % len(pending)]
            present[token] = target[token]
            transfers += 1
        assert transfers <= 1.1 * forced
        assert clashes(present, 3) == 0


def test_the_tokens_of_a_dead_node_go_to_all_others() -> None:
    before = claim([node(0)] * 1024, equal(range(12)), 3)
    after = claim(before, equal(range(1, 12)), 3)
    heirs = {new for old, new in zip(before, after, strict=True) if old == node(0)}
    assert heirs == {node(n) for n in range(1, 12)}


# --- few nodes ------------------------------------------------------------------------------


def test_up_to_n_nodes_own_the_tokens_round_robin() -> None:
    owners: tuple[Node, ...] = (node(0),) * 8
    for count in (1, 2, 3):
        owners = claim(owners, equal(range(count)), 3)
    assert set(owners[:3]) == {node(0), node(1), node(2)}
    assert owners[3:] == owners[:5]


@pytest.mark.parametrize("count", [3, 4, 5])
@pytest.mark.parametrize("size", [64, 256])
def test_nodes_of_a_small_cluster_hold_their_fair_share_of_replicas(count: int, size: int) -> None:
    grown: tuple[Node, ...] = (node(0),) * size
    for members in range(1, count + 1):
        grown = claim(grown, equal(range(members)), 3)
    # Three nodes must clash where the ring closes: no power of two is a multiple of three.
    assert clashes(grown, 3) <= (2 if count == 3 else 0)
    shrunk = claim([node(0)] * size, equal(range(count + 2)), 3)
    for gone in (1, 2):
        shrunk = claim(shrunk, equal(range(gone, count + 2)), 3)
    assert count == 3 or clashes(shrunk, 3) == 0
    for owners in (grown, shrunk):
        load = replica_load(owners, 3)
        assert max(load.values()) <= 1.1 * size * 3 / count


@pytest.mark.slow
@pytest.mark.parametrize(("size", "mostly", "from_five"), [(64, 1.1, 1.5), (1024, 1.02, 1.3)])
def test_small_clusters_waste_few_moves(size: int, mostly: float, from_five: float) -> None:
    members, owners = [0], (node(0),) * size
    for step, joins in enumerate([1, 1, 1, 1, 0, 0, 1, 1, 0, 0, 0, 0], start=1):
        if joins:
            members.append(step)
        else:
            members.pop(0)
        target = claim(owners, equal(members), 3)
        assert_balanced(target, equal(members))
        # When one of five leaves, many of its tokens are near tokens of all four others, so further
        # tokens have to move.
        most = from_five if len(members) == 4 and not joins else mostly
        assert moves(owners, target) <= most * forced_moves(owners, target) + 1, members
        owners = target


# --- weights --------------------------------------------------------------------------------


def test_nodes_own_tokens_in_proportion_to_their_weights() -> None:
    weights = [1, 2, 3, 4, 5, 6, 7, 0]
    claimants = {node(n): Claimant(w, f"zone {n}") for n, w in enumerate(weights)}
    owners = claim([node(0)] * 128, claimants, 3)
    assert_balanced(owners, claimants)
    assert node(7) not in owners
    assert clashes(owners, 3) == 0
    claimants[node(6)] = Claimant(0, "zone 6")
    assert node(6) not in claim(owners, claimants, 3)


def test_only_a_node_with_more_than_an_nth_of_the_tokens_clashes_with_itself() -> None:
    claimants = equal(range(12)) | {node(0): Claimant(9, "zone 0")}
    owners = claim([node(1)] * 256, claimants, 3)
    assert_balanced(owners, claimants)
    size = len(owners)
    for token, owner in enumerate(owners):
        near = {owners[(token + 1) % size], owners[(token + 2) % size]}
        assert owner == node(0) or owner not in near


# --- zones ----------------------------------------------------------------------------------


@pytest.mark.parametrize("zones", [4, 5, 8])
def test_more_than_n_zones_are_kept_apart(zones: int) -> None:
    owners: tuple[Node, ...] = (node(0),) * 64
    for count in range(1, 17):
        claimants = equal(range(count), zones)
        owners = claim(owners, claimants, 3)
        assert_balanced(owners, claimants)
        if count > 4:
            assert clashes(owners, 3) == 0
        if count % zones == 0 and count > 4:
            labels = [claimants[owner].zone for owner in owners]
            assert clashes(labels, 3) <= 2, count


@pytest.mark.slow
def test_with_n_zones_replicas_are_balanced_without_extra_moves() -> None:
    owners = claim([node(0)] * 256, equal(range(6), zones=3), 3)
    for count in range(7, 25):
        claimants = equal(range(count), zones=3)
        target = claim(owners, claimants, 3)
        assert clashes(target, 3) == 0
        assert moves(owners, target) <= 1.1 * forced_moves(owners, target) + 1
        # Each zone holds every partition once, shared out among its nodes.
        load = replica_load(target, 3, {member: each.zone for member, each in claimants.items()})
        fair = {zone: 256 / len(range(zone, count, 3)) for zone in range(3)}
        assert all(load[node(n)] <= 1.15 * fair[n % 3] for n in range(count)), count
        owners = target


def test_nodes_that_join_n_zones_together_cause_few_clashes_of_zones() -> None:
    owners = claim([node(0)] * 256, equal(range(3), zones=3), 3)
    claimants = equal(range(9), zones=3)
    target = claim(owners, claimants, 3)
    assert clashes([claimants[owner].zone for owner in target], 3) <= 256 // 10


# --- machines -------------------------------------------------------------------------------


@pytest.mark.parametrize("machines", [2, 3, 4, 6])
@pytest.mark.parametrize("zones", [1, None])
def test_machines_with_several_nodes_hold_each_key_once_and_their_fair_share(
    machines: int, zones: int | None
) -> None:
    owners: tuple[Node, ...] = (node(0),) * 256
    claimants: dict[Node, Claimant] = {}
    for number in range(2 * machines):
        machine = f"machine {number // 2}"
        claimants[node(number)] = Claimant(1, machine if zones is None else "zone", machine)
        owners = claim(owners, claimants, 3)
    labels = {member: each.machine for member, each in claimants.items()}
    placed = Ring(owners, 3, dict.fromkeys(labels, "zone") if zones else {}, labels)
    load: Counter[Node] = Counter()
    for found in PreferenceLists(placed).all():
        load.update(found.primaries)
        on_machines = Counter(labels[member] for member in found.primaries)
        assert max(on_machines.values()) == (1 if machines >= 3 else 2)
    assert max(load.values()) <= 1.1 * 256 * 3 / len(claimants)
    assert claim(owners, claimants, 3) == owners


def test_machines_with_equally_many_nodes_have_few_sets_of_replicas() -> None:
    claimants = {node(n): Claimant(1, f"{n // 2}", f"{n // 2}") for n in range(6)}
    owners = claim([node(0)] * 256, claimants, 3)
    labels = {member: each.machine for member, each in claimants.items()}
    lists = PreferenceLists(Ring(owners, 3, {}, labels)).all()
    # Of 8 possible ones: one for each half of the ring, and others only where the halves meet.
    commonest = Counter(frozenset(found.primaries) for found in lists).most_common(2)
    assert sum(count for _, count in commonest) >= 256 - 8


@pytest.mark.parametrize("count", [6, 10, 20])
def test_two_equal_zones_share_the_replicas_evenly(count: int) -> None:
    zones = {bytes([number]) * 16: "ew"[number % 2] for number in range(count)}
    nodes = list(zones)
    owners = (nodes[0],) * 1024
    for joined in range(2, count + 1):
        owners = claim(owners, {node: Claimant(1, zones[node]) for node in nodes[:joined]}, 3)
    lists = PreferenceLists(Ring(owners, 3, zones, spreads_over_zones=True)).all()
    loads = Counter(node for found in lists for node in found.primaries)
    assert max(loads.values()) <= 1.15 * 3 * 1024 / count


def test_the_third_node_of_a_large_ring_gets_well_spread_tokens_from_each_owner():
    a, b, c = b"a", b"b", b"c"
    two = claim([a] * 1024, dict.fromkeys((a, b), Claimant(1, "")), 3)
    three = claim(two, dict.fromkeys((a, b, c), Claimant(1, "")), 3)
    for giver in (a, b):
        halfway = b"".join(
            new if old == giver else old for old, new in zip(two, three, strict=True)
        )
        assert max(map(len, halfway.split(c))) < 16


def copies_per_share(size: int, zones: int, joins: list[int], *, is_shuffled: bool) -> list[float]:
    """Let nodes join 300 others in the zones ``joins``, and return the cost of each join."""
    labels = [number % zones for number in range(300)] + joins
    zone_of = {node(number): str(label) for number, label in enumerate(labels)}
    claimants = [(each, Claimant(1, zone)) for each, zone in zone_of.items()]
    dealt = (list(zone_of)[:300] * (size // 300 + 1))[:size]
    if is_shuffled:
        Random(1).shuffle(dealt)
    owners, costs = claim(dealt, dict(claimants[:300]), 3), []
    for count in range(301, len(claimants) + 1):
        target = claim(owners, dict(claimants[:count]), 3)
        assert all(each in allowed_tokens(size, 1, count) for each in Counter(target).values())
        before, after = (
            PreferenceLists(Ring(each, 3, zone_of, spreads_over_zones=True))
            for each in (owners, target)
        )
        copies = sum(
            len({*after.of_partition(at).primaries} - {*before.of_partition(at).primaries})
            for at in before.may_differ(after)
        )
        owners = target
        costs.append(copies / (3 * size / count))
    return costs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "zones", "joins", "is_shuffled"),
    [
        (16384, 3, [0, 0, 0], False),
        (16384, 3, [0, 1, 2, 0], True),
        (16384, 5, [0, 1], False),
        (4096, 2, [0, 1] * 3, True),
        (4096, 3, [0] * 8, True),
    ],
)
def test_a_join_among_300_nodes_copies_little_more_than_its_share(size, zones, joins, is_shuffled):
    assert max(copies_per_share(size, zones, joins, is_shuffled=is_shuffled)) <= 1.2


@pytest.mark.parametrize("seed", range(3))
def test_a_large_ring_with_zones_and_weights_settles_within_its_slack(seed: int) -> None:
    random = Random(seed)
    claimants = {node(at): Claimant(random.choice([1, 2, 9]), str(at % 3)) for at in range(70)}
    owners = claim((list(claimants) * 15)[:1024], claimants, 3, prefers_own_zone=False)
    assert claim(owners, claimants, 3) == owners, "an upgrade moves no token"
    for at in range(4):
        claimants[node(70 + at)] = Claimant(9, "0")
        claimants[node(at)] = Claimant(0, str(at % 3))
        claimants.pop(node(10 + at // 2), None)
        target = claim(owners, claimants, 3)
        assert target == claim(owners, dict(reversed(claimants.items())), 3)
        owners, total = target, sum(each.weight for each in claimants.values())
        assert set(owners) <= claimants.keys()
        for each, claimant in claimants.items():
            assert owners.count(each) in allowed_tokens(1024, claimant.weight, total)


@pytest.mark.parametrize("zones", [3, 5])
def test_a_join_among_many_nodes_takes_its_tokens_from_its_own_zone(zones: int) -> None:
    claimants = {bytes([number]): Claimant(1, str(number % zones)) for number in range(91)}
    *nodes, joiner = claimants
    present = claim((nodes * 6)[:512], {node: claimants[node] for node in nodes}, 3)
    target = claim(present, claimants, 3)
    moves = {(claimants[a].zone, b) for a, b in zip(present, target, strict=True) if a != b}
    assert moves == {(claimants[joiner].zone, joiner)}
    assert (
        claim(target, claimants, 3) == claim(target, claimants, 3, prefers_own_zone=False) == target
    )


def test_the_slack_of_a_machine_leaves_each_of_its_nodes_the_minimum_of_tokens() -> None:
    claimants = {node(at): Claimant(1, str(at // 4 % 3), f"m{at // 4}") for at in range(68 * 4)}
    before = dict(list(claimants.items())[: 66 * 4])
    owners = claim((list(before)[::4] * 63)[:4096], before, 3, balances_machines=False)
    owners = claim(owners, claimants, 3, balances_machines=False)
    assert min(Counter(owners).values()) >= ring.tokens_min(4096, 1, 272, nodes=272)


@pytest.mark.parametrize(("nodes", "zones"), [(63, 3), (64, 1), (64, 8)])
def test_a_member_without_weight_and_tokens_does_not_change_the_target(nodes, zones) -> None:
    claimants = {node(at): Claimant(1, str(at % zones)) for at in range(nodes)}
    owners = (list(claimants) * 33)[:2048]
    owners[48] = node(0)  # This is within the slack.
    with_spare = claimants | {node(99): Claimant(0, "other")}
    assert claim(owners, with_spare, 3) == claim(owners, claimants, 3)
