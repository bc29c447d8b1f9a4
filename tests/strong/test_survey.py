"""The real survey among modelled nodes, which pass a hidden proposal on while it runs."""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace

import pytest

from dynamo_py.requests.strong import survey
from dynamo_py.wire.peer.ballots import Promised
from dynamo_py.wire.region_entries import HomeState, HomeTerm

HOLDERS = COORDINATOR, FORMER, NEIGHBOUR, REMOTE = b"coordinator", b"former", b"near", b"remote"
ENTRANTS = b"0", b"1"


@pytest.fixture(autouse=True)
def _short_records(monkeypatch):
    monkeypatch.setattr(survey, "number_of", len)


class SurveyedCluster:
    """A roster is the set of known changes. Each node enters and withdraws at most once."""

    def __init__(self, outsiders=survey.WHOLE_REGION_MAX, hiding=(), down=()):
        self.nodes = dict.fromkeys((*HOLDERS, *(b"%d" % n for n in range(outsiders))))
        self.rosters = dict.fromkeys(self.nodes, frozenset())
        self.up, self.home = self.nodes.keys() - down, HomeState()
        self.admitted, self.hiding = set(HOLDERS), set(hiding)
        self.pending, self.answered, self.ended = [], [], []

    def start(self):
        roster = self.rosters[COORDINATOR]
        listed = {*HOLDERS, *(node for node, _ in roster)}
        view = SimpleNamespace(
            me=COORDINATOR,
            nodes=self.nodes,
            local_nodes=dict.fromkeys(self.nodes.keys() - {REMOTE}),
            up=self.up,
            remote=True,
            regions=SimpleNamespace(home_state=self.home),
            members=SimpleNamespace(digest=0),
            roster=SimpleNamespace(digest=hash(roster)),
            placement=SimpleNamespace(digest=lambda _: 1),
            route=lambda _: SimpleNamespace(primaries=[COORDINATOR]),
            holders=lambda _: frozenset(n for n in listed if (n, "withdrew") not in roster),
        )
        proposals = SimpleNamespace(newest=lambda partition, key: b"")
        survey.Survey(proposals, self, view, 0, self.ended.append).start(frozenset())

    def ask(self, view, node, message, *, wait_s, on_reply):
        self.pending.append((node, on_reply))

    def answer(self, index):
        node, on_reply = self.pending.pop(index)
        self.answered.append(node)
        page = [(b"key", b"hidden")] * (node in self.hiding)
        on_reply(Promised(1, True, page, None, holders_digest=hash(self.rosters[node])))

    def enter(self, node, sponsor):
        self.rosters[node] = self.rosters[sponsor] = self.rosters[sponsor] | {(node, "entered")}
        self.admitted.add(node)

    def withdraw(self, node):
        self.admitted.remove(node)
        self.rosters[COORDINATOR] |= self.rosters[node] | {(node, "withdrew")}

    def move(self, node):
        self.hiding = {node}

    def steps(self):
        yield from (partial(self.answer, index) for index in range(len(self.pending)))
        for node in (FORMER, NEIGHBOUR, *ENTRANTS):
            if node in self.admitted - self.hiding:
                yield partial(self.withdraw, node)
                # A node that has answered knows the placement, and rejects a stale transfer.
                if (self.hiding | {node}).isdisjoint(self.answered):
                    yield partial(self.move, node)
            elif node in ENTRANTS and not self.rosters[node]:
                yield from (partial(self.enter, node, each) for each in sorted(self.admitted))

    def run(self):
        self.start()
        while self.pending:
            self.answer(0)
        return self.ended[0]


def test_no_proposal_escapes_a_survey():
    choices = random.Random(1)
    for _ in range(4000):
        cluster = SurveyedCluster(outsiders=3, hiding=[FORMER], down=[b"2"])
        for _ in range(choices.randrange(4)):
            choices.choice(list(cluster.steps()))()
        cluster.start()
        while cluster.pending:
            steps = list(cluster.steps()) if choices.random() < 0.7 else []
            choices.choice([*steps, partial(cluster.answer, -1)])()
        assert cluster.ended[0].failed


@pytest.mark.parametrize(("outsiders", "down"), [(5, [b"0"]), (1000, [b"0"]), (1000, [])])
def test_outsiders_are_not_asked_and_may_be_down(outsiders, down):
    cluster = SurveyedCluster(outsiders, down=down)
    assert not cluster.run().failed
    assert sorted(cluster.answered) == sorted(HOLDERS + HOLDERS[1:])


@pytest.mark.parametrize(("outsiders", "failed"), [(5, set()), (1000, {REMOTE})])
def test_only_a_large_region_depends_on_other_regions(outsiders, failed):
    assert SurveyedCluster(outsiders, down=[REMOTE]).run().failed == failed


def test_a_proposal_in_the_former_home_fails_the_survey():
    cluster = SurveyedCluster(5, hiding=[REMOTE])
    cluster.home = HomeState(opened=HomeTerm(1))
    assert cluster.run().failed == {REMOTE}
