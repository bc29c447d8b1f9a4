"""Sets of tokens, clashes and chains of moves, against plain loops over the owners."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ring.assignment import Assignment, Move, tokens_in


@st.composite
def assignments(draw: st.DrawFn) -> tuple[Assignment, list[int]]:
    """An assignment whose quotas add up to its tokens, and its nodes' failure domains."""
    size = draw(st.sampled_from([8, 16, 32]))
    nodes = draw(st.integers(2, 7))
    owner = st.none() | st.integers(0, nodes - 1)
    initial = draw(st.lists(owner, min_size=size, max_size=size))
    cuts = sorted(draw(st.lists(st.integers(0, size), min_size=nodes - 1, max_size=nodes - 1)))
    quotas = [end - start for start, end in zip([0, *cuts], [*cuts, size], strict=True)]
    domains = draw(st.lists(st.integers(0, 4), min_size=nodes, max_size=nodes))
    return Assignment(initial, quotas, draw(st.integers(1, 4))), domains


def clashing_pairs(assignment: Assignment, domains: list[int]) -> set[tuple[int, int]]:
    """Every pair of tokens that clash, by the definition."""
    pairs = set()
    for token, owner in enumerate(assignment.owners):
        for distance in range(1, assignment.spacing):
            other = (token + distance) % assignment.size
            other_owner = assignment.owners[other]
            if owner is None or other_owner is None:
                continue
            if domains[owner] == domains[other_owner]:
                pairs.add((token, other))
    return pairs


@given(assignments())
def test_clashing_tokens_are_those_of_the_definition(drawn: tuple[Assignment, list[int]]) -> None:
    assignment, domains = drawn
    assignment._check()
    in_a_pair = {token for pair in clashing_pairs(assignment, domains) for token in pair}
    assert set(tokens_in(assignment.clashing(domains))) == in_a_pair


@pytest.mark.slow
@given(assignments(), st.data())
def test_a_chain_gives_a_node_one_more_token_and_causes_no_clash(
    drawn: tuple[Assignment, list[int]], data: st.DataObject
) -> None:
    assignment, domains = drawn
    lacking = [n for n, quota in enumerate(assignment.quotas) if assignment.counts[n] < quota]
    if not lacking:
        return
    receiver = data.draw(st.sampled_from(lacking))
    cursor = data.draw(st.integers(0, assignment.size - 1))
    clashes, counts = clashing_pairs(assignment, domains), list(assignment.counts)
    chain = assignment.find_chain(receiver, domains, cursor)
    if chain is None:
        assert assignment.find_chain(receiver, domains, cursor, direct=True) is None
        return
    last_giver = assignment.owners[chain[-1].token]
    assignment.apply(chain)
    assignment._check()
    assert clashing_pairs(assignment, domains) <= clashes
    counts[receiver] += 1
    if last_giver is not None:
        assert counts[last_giver] > assignment.quotas[last_giver]
        counts[last_giver] -= 1
    assert assignment.counts == counts


def test_a_node_that_can_take_no_spare_token_gets_one_from_another_node() -> None:
    # Token 4 is free, but next to token 5, which node 1 owns. Node 0 takes it, and gives up
    # token 2 for it.
    assignment = Assignment([2, 3, 0, 2, None, 1, 3, 2], quotas=[1, 2, 3, 2], spacing=2)
    assert assignment.find_chain(1, range(4), cursor=0) == [Move(1, 2), Move(0, 4)]
    assert assignment.find_chain(1, range(4), cursor=0, direct=True) is None


def test_a_token_that_returns_to_its_initial_owner_has_not_moved() -> None:
    assignment = Assignment([0, 1, 0, 1], quotas=[2, 2], spacing=1)
    assignment.assign(1, 0)
    assert list(tokens_in(assignment.moved)) == [1]
    assignment.assign(1, 1)
    assert not assignment.moved
