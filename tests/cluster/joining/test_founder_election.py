"""The votes by which a founder is elected: no two ballots have different results."""

from __future__ import annotations

import itertools
import random

import pytest

from dynamo_py.cluster.joining.founder_election import elected_by, vote_after
from dynamo_py.wire.peer.membership import ElectFounder, FounderVote

NODES = [bytes([k]) * 16 for k in range(1, 6)]


def test_a_node_takes_part_in_no_ballot_before_the_one_that_it_has_promised():
    promised = vote_after(FounderVote(NODES[0]), ElectFounder(2, NODES[1]))
    assert vote_after(promised, ElectFounder(2, NODES[0], NODES[0])) == promised
    assert vote_after(promised, ElectFounder(2, NODES[1], NODES[1])).founder == NODES[1]
    assert vote_after(promised, ElectFounder(2, NODES[2], NODES[2])).founder == NODES[2]


@pytest.mark.parametrize(("count", "needed"), [(3, 2), (3, 3), (5, 3)])
def test_one_founder_is_elected_in_whatever_order_requests_arrive(count, needed):
    for seed in range(300):
        generator = random.Random(seed)
        nodes = NODES[:count]
        votes = {node: FounderVote(node) for node in nodes}
        elected = set()

        def ask(message, votes=votes, generator=generator):
            """Some nodes get the message, and the answers of some of these arrive."""
            reached = [node for node in votes if generator.random() < 0.8]
            for node in reached:
                votes[node] = vote_after(votes[node], message)
            return [votes[node] for node in reached if generator.random() < 0.9]

        running = {}  # Each proposer's ballot, between its two steps.
        for number in itertools.count(1):
            proposer = generator.choice(nodes)
            if proposer in running and generator.random() < 0.7:
                ask(ElectFounder(*running.pop(proposer)))
            else:
                ballot = (number, proposer)
                promises = [
                    vote
                    for vote in ask(ElectFounder(*ballot))
                    if (vote.promised_round, vote.promised_to) == ballot
                ]
                if len(promises) >= needed:
                    latest = max(promises, key=lambda v: (v.accepted_round, v.accepted_from))
                    running[proposer] = (*ballot, latest.founder or proposer)
            elected.add(elected_by(list(votes.values()), needed))
            if number == 60:
                break
        assert len(elected - {b""}) <= 1
