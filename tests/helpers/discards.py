"""The arguments of `discard_all`, for tests that have a store but no whole node."""

from __future__ import annotations

from types import SimpleNamespace

from dynamo_py.background.recovery.discard import Evidence
from dynamo_py.background.recovery.last_replica_rules import HeldReplicas, HolderFacts
from dynamo_py.storage.replica.trees.trees import Trees
from indexes import empty_index


def evidence(partitions=range(4)):
    """Return the evidence of a node that is too old. Two holders have ``partitions`` in sync."""
    in_sync = frozenset(partitions)
    answers = dict.fromkeys([b"a", b"b"], HeldReplicas(frozenset(), in_sync, in_sync))
    units = {node: node for node in answers}
    holders = HolderFacts(dict.fromkeys(partitions, answers.keys()), answers, answers, {}, units)
    return Evidence(
        opened=0, watermark=1, is_serving=False, established=set(), stored=set(), holders=holders
    )


def copies_of(home, store=None):
    """Return a stand-in for the `StoredCopies` of ``home``."""
    return SimpleNamespace(
        store=store or home.committer,
        trees=Trees(home.committer, on_damage=lambda partition: None, wall_ms=int),
        replica=home.replica,
        index=empty_index(home.committer),
        due=SimpleNamespace(rebuild=lambda: None),
    )
