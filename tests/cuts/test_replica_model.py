"""A model of replicas, Paxos coordinators and concurrent cuts, which uses the real resolution.

Each process is a generator that yields where a message can be delayed. A seed gives the processes
very different speeds, and decides which messages are lost and which nodes a cut leaves out.
"""

from __future__ import annotations

import os
from functools import cache
from itertools import combinations, count
from random import Random

import pytest

from dynamo_py.causality import Dot, Record, VersionVector, encode_record
from dynamo_py.causality.codec import number_of
from dynamo_py.causality.version_vector import ORDERED
from dynamo_py.cluster.failure_units import ReplicaMachines
from dynamo_py.requests.cuts.resolution import candidate_of, continues
from dynamo_py.requests.strong.ballots import COUNT_BITS
from dynamo_py.wire.peer.snapshots import UnsettledState

KEYS = "xy"
SEEDS = 1500 * int(os.environ.get("DYNAMO_TEST_SEEDS", "1"))


@cache
def record_with(number):
    return encode_record(Record(VersionVector((Dot(ORDERED, 0, number),)))) if number else None


class Node:
    def __init__(self):
        self.promise, self.newest, self.record = (dict.fromkeys(KEYS, 0) for _ in range(3))
        self.pauses, self.probed = set(), set()


class Model:
    def __init__(self, seed, nodes, bug):
        self.random, self.bug = Random(seed), bug
        self.nodes, self.majority = [Node() for _ in range(nodes)], nodes // 2 + 1
        self.processes, self.ballots = {}, count(1)
        self.writes = {0: frozenset()}
        """The writes that each record number contains. A write is named by its number."""
        self.acknowledged, self.earlier, self.chosen = set(), {}, {key: [0] for key in KEYS}
        self.shown = []

    def start(self, process):
        self.processes[process] = (self.random.choice((1, 8, 64)), None)

    def run(self):
        for key in KEYS + self.random.choice(("", *KEYS)):
            self.start(self.coordinate(key, self.random.choice(self.nodes)))
        for cut in range(3):
            self.start(self.take(cut))
        while ready := [p for p, (_, wait) in self.processes.items() if not wait or wait()]:
            (process,) = self.random.choices(ready, [self.processes[p][0] for p in ready])
            try:
                self.processes[process] = (self.random.choice((1, 8, 64)), next(process))
            except StopIteration:
                del self.processes[process]
        self.check()
        return len(self.shown)

    def quorum(self):
        return self.random.sample(self.nodes, self.random.choice([self.majority, len(self.nodes)]))

    def coordinate(self, key, me):
        ballot = next(self.ballots)
        voters = [me, *(each for each in self.quorum() if each is not me)][: self.majority]
        for node in voters:
            node.promise[key] = ballot
        me.newest[key] = max(node.newest[key] for node in voters)
        for number in range((ballot << COUNT_BITS) + 1, (ballot << COUNT_BITS) + 3):
            if me.promise[key] == ballot:
                self.writes[number] = self.writes[me.newest[key]] | {number}
                self.earlier[number] = set(self.acknowledged)
                me.newest[key] = number
                self.start(self.decide(key, me, number))
            yield

    def decide(self, key, me, number):
        votes = [me]  # A pause does not delay the coordinator's own vote.
        for node in self.nodes:
            if node is not me and self.random.random() < 0.8:
                self.start(self.accept(key, node, number, votes))
        yield lambda: len(votes) >= self.majority
        self.chosen[key].append(number)
        me.record[key] = max(me.record[key], number)
        for node in self.nodes:
            self.start(self.learn(key, node, number))
        yield lambda: not me.pauses
        self.acknowledged |= self.writes[number]

    def accept(self, key, node, number, votes):
        if node.promise[key] <= number >> COUNT_BITS and node.newest[key] <= number:
            node.promise[key], node.newest[key] = number >> COUNT_BITS, number
            yield lambda: not node.pauses
            votes.append(node)

    def learn(self, key, node, number):
        if node.newest[key] == number:
            node.record[key] = number
        yield from ()

    def take(self, cut):
        earlier, nodes, snapshots, unsettled = set(self.acknowledged), self.quorum(), {}, set()
        for node in nodes:
            node.probed.add(cut)
        for node in nodes:
            yield
            snapshots[node] = {key: (node.record[key], node.newest[key]) for key in KEYS}
            if self.bug != "no pause":
                node.pauses.add(cut)
        for node in nodes:
            yield
            for key, (record, newest) in snapshots[node].items():
                listed = newest if self.bug == "ignores the pause's writes" else node.newest[key]
                if listed > record:
                    unsettled.add(key)
            node.pauses.discard(cut)
        installed = {}
        for key in sorted(unsettled):
            answering = self.random.sample(nodes, self.random.randint(self.majority, len(nodes)))
            installed[key] = yield from self.select(key, {n: snapshots[n] for n in answering})
        for node in nodes:
            yield
            if cut not in node.probed and self.bug != "cuts overlap":
                return
            node.probed.clear()
        states = {
            tuple(installed.get(key, max(snapshots[n][key][0] for n in read)) for key in KEYS)
            for read in combinations(nodes, self.majority)
        }
        assert len(states) == 1, "majorities differ"
        self.shown.append(frozenset().union(*map(self.writes.get, states.pop())))
        assert earlier <= self.shown[-1], "stale"

    def select(self, key, snapshots):
        states = {}
        for node, snapshot in snapshots.items():
            record, newest = snapshot[key]
            proposal = newest if newest > record and self.bug != "ignores proposals" else 0
            states[node] = UnsettledState(*map(record_with, (record, proposal)), node.record[key])
        candidate = candidate_of(states, ReplicaMachines(tuple(self.nodes), {}), 0)
        number = number_of(candidate.record)
        proves = int.__ge__ if self.bug == "trusts a higher ballot" else continues
        if not candidate.is_chosen and self.bug != "does not wait":
            yield lambda: any(proves(node.record[key], number) for node in snapshots)
        return number

    def check(self):
        applied = set().union(*(self.writes[max(numbers)] for numbers in self.chosen.values()))
        assert self.acknowledged <= applied, "the model's Paxos is wrong"
        for shown in self.shown:
            assert shown <= applied, "never applied"
            assert all(self.earlier[write] <= shown for write in shown), "gap"
        assert all(a <= b or b <= a for a, b in combinations(self.shown, 2)), "no order"


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
def test_snapshots_show_successive_states_whichever_nodes_are_absent(nodes):
    assert sum(Model(seed, nodes, None).run() for seed in range(SEEDS)) > SEEDS / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "symptom"),
    [
        ("no pause", "gap|majorities differ"),
        ("ignores proposals", "stale|gap"),
        ("does not wait", "never applied|no order"),
        ("trusts a higher ballot", "never applied"),
        ("cuts overlap", "no order"),
        ("ignores the pause's writes", "majorities differ"),
    ],
)
def test_each_rule_is_needed(bug, symptom):
    with pytest.raises(AssertionError, match=symptom):
        sum(Model(seed, 3, bug).run() for seed in range(100_000))
