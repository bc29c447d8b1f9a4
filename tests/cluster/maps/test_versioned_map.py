"""What is gone is forgotten in time, and comes back neither with late messages nor old disks."""

from __future__ import annotations

import random

import pytest

from dynamo_py.cluster.maps import versioned_map
from dynamo_py.cluster.maps.access import NOBODY, AccessMap
from dynamo_py.cluster.maps.buckets import NO_BUCKETS, BucketMap
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.rights import READ

NAMES = [f"b{number}" for number in range(6)]
NODES = 3


class Buckets:
    """Buckets that get properties and lose them again."""

    first = NO_BUCKETS

    @staticmethod
    def change(known: BucketMap, name: str, *, is_given: bool):
        return [known.changed(SetBucket(name, r=int(is_given)), replicas=3)]

    @staticmethod
    def given(known: BucketMap) -> set[str]:
        return {entry.bucket for entry in known.entries if entry.properties.r}


class Grants:
    """Rights that are given and withdrawn, and their user, who is removed now and then."""

    first = NOBODY.merged([NOBODY.added("ann")])

    @staticmethod
    def change(known: AccessMap, name: str, *, is_given: bool):
        if name == NAMES[0] and is_given:
            return [known.removed("ann") if known.is_user("ann") else known.added("ann")]
        if not known.is_user("ann"):
            return []
        if is_given:
            return [known.given_to("ann", READ, name.encode())]
        given = {entry.scope for entry in known.given("ann", READ)}
        return [known.withdrawn("ann", READ, name.encode())] if name.encode() in given else []

    @staticmethod
    def given(known: AccessMap) -> set[str]:
        user = known.user("ann")
        return set() if user is None else {e.scope.decode() for e in known.given("ann", READ)}


class Cluster:
    """Nodes that tell each other of changes, or miss them, or are put back to an older state."""

    def __init__(self, kind, seed: int) -> None:
        self.kind = kind
        self.random = random.Random(seed)
        self.maps = [kind.first] * NODES
        self.older = list(self.maps)
        self.late: list[tuple[int, list]] = []
        """Messages that have not arrived yet, each with the node that it goes to."""
        self.expected: set[str] = kind.given(kind.first)
        self.forgotten = 0

    def exchange(self) -> None:
        for _ in range(2):
            for one in range(NODES):
                for other in range(NODES):
                    self.maps[one] = self.maps[one].merged(self.maps[other].whole)
        assert len({known.digest for known in self.maps}) == 1

    def step(self) -> None:
        node = self.random.randrange(NODES)
        match self.random.choice(["change", "change", "change", "forget", "old disk", "late"]):
            case "change":
                self.exchange()
                name, is_given = self.random.choice(NAMES), self.random.random() < 0.5
                news = self.kind.change(self.maps[node], name, is_given=is_given)
                self.maps[node] = self.maps[node].merged(news)
                self.expected = self.kind.given(self.maps[node])
                self.late += [(other, news) for other in range(NODES)]
                self.late += [(other, self.maps[node].whole) for other in range(NODES)]
            case "forget":
                if self.random.random() < 0.8:
                    self.exchange()
                if len({known.digest for known in self.maps}) == 1:
                    after = self.maps[node].with_floor(is_raised=True)
                    self.forgotten += after is not self.maps[node]
                    assert self.kind.given(after) == self.expected
                    self.maps[node] = after
            case "old disk":
                self.exchange()
                self.maps[node], self.older[node] = self.older[node], self.maps[node]
            case "late" if self.late:
                other, message = self.late.pop(self.random.randrange(len(self.late)))
                self.maps[other] = self.maps[other].merged(message)
        for known in self.maps:
            known._check()


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("kind", [Buckets, Grants])
def test_what_is_gone_is_forgotten_and_does_not_come_back(kind, seed, monkeypatch):
    monkeypatch.setattr(versioned_map, "DELETED_MAX", 0)
    cluster = Cluster(kind, seed)
    for _ in range(300):
        cluster.step()
    cluster.exchange()
    assert {frozenset(kind.given(known)) for known in cluster.maps} == {frozenset(cluster.expected)}
    assert cluster.forgotten


@pytest.mark.parametrize("kind", [Buckets, Grants])
def test_without_a_floor_a_node_of_an_earlier_release_is_heard(kind, monkeypatch):
    monkeypatch.setattr(versioned_map, "DELETED_MAX", 0)
    known = kind.first
    for is_given in (True, False):
        known = known.merged(kind.change(known, "b1", is_given=is_given))
    after = known.with_floor(is_raised=True)
    assert after.floor > 0
    assert len(after.entries) < len(known.entries)
    # That release numbers the changes of each entry by themselves.
    (older,) = [entry._replace(version=1) for entry in kind.change(after, "b2", is_given=True)]
    assert after.merged([older]) is after
    open_again = after.with_floor(is_raised=False)
    assert open_again.floor == 0
    heard = open_again.merged([older])
    assert kind.given(heard) == {"b2"}
    assert after.merged(heard.whole).digest == heard.merged(after.whole).digest == heard.digest
