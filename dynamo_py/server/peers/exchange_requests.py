"""Answers nodes that compare their copies with this node's: hashes, digests, records.

`dynamo_py.server.peers.replica_requests` has compared the request's placement digest before, except
for `GetRoots`, which has one for each partition. Hashes and records are answered at once, in
bounded answers; leaves in the background, since listing them reads the whole partition.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.errors import Damaged, InvalidRequest
from dynamo_py.maintenance.anti_entropy.leaf_reader import LeafReader
from dynamo_py.replica.replica import Replica
from dynamo_py.replica.trees.hash_tree import FANOUT, LEAF_LEVEL
from dynamo_py.replica.trees.range_digests import RANGES_MAX
from dynamo_py.replica.trees.trees import Trees
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.wire.peer.anti_entropy import (
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetTree,
    RangeSum,
    RangeSums,
    Records,
    Roots,
    TreeHashes,
)

RECORDS_BYTES_MAX = 256 * 1024
"""Bytes of records in one answer, about. The peer asks again for the rest."""
RECORDS_MAX = 200


class ExchangeRequests:
    """Serves this node's hash trees and records."""

    def __init__(
        self,
        replica: Replica,
        trees: Trees,
        leaf_reader: LeafReader,
        *,
        is_bootstrapping: Callable[[int], bool],
    ) -> None:
        """``is_bootstrapping`` returns whether this node is still fetching a partition's copy."""
        self._replica = replica
        self._trees = trees
        self._is_bootstrapping = is_bootstrapping
        self.leaves = leaf_reader.answer
        self.answer_later = leaf_reader.answer_later
        self.handlers: NodeHandlers = {
            GetTree: lambda asked, reply: reply(self._hashes(asked)),
            GetRangeSums: lambda asked, reply: reply(self._range_sums(asked)),
            GetRecords: lambda asked, reply: reply(self._records(asked)),
        }

    def roots(self, asked: GetRoots, is_current: Callable[[int, int], bool]) -> Roots:
        """The roots of the built trees.

        ``is_current`` returns whether a placement digest of a partition is this node's.
        """
        found: list[int | None] = []
        for partition, placement_digest in asked.asked:
            tree = self._trees.tree(partition) if is_current(partition, placement_digest) else None
            found.append(None if tree is None else tree.root())
        bootstrapping = [
            i for i, (partition, _) in enumerate(asked.asked) if self._is_bootstrapping(partition)
        ]
        return Roots(found, bootstrapping)

    def _hashes(self, asked: GetTree) -> TreeHashes:
        level, indices = asked.level, asked.indices
        if level >= LEAF_LEVEL or len(indices) > FANOUT or any(i >= FANOUT**level for i in indices):
            raise InvalidRequest(f"no such nodes in a hash tree: {indices} on level {level}")
        tree = self._trees.tree(asked.partition)
        if tree is None:
            return TreeHashes([])
        return TreeHashes([hash_ for index in indices for hash_ in tree.children(level, index)])

    def _range_sums(self, asked: GetRangeSums) -> RangeSums:
        ranges = self._trees.ranges(asked.partition, asked.start, RANGES_MAX)
        return RangeSums([RangeSum(*each) for each in ranges])

    def _records(self, asked: GetRecords) -> Records:
        rows: list[tuple[bytes, bytes]] = []
        damaged: list[bytes] = []
        answered = size_bytes = 0
        for key in asked.keys[:RECORDS_MAX]:
            answered += 1
            try:
                record = self._replica.get(asked.partition, key)
            except Damaged:
                damaged.append(key)
                continue
            if record is not None:
                rows.append((key, record))
                size_bytes += len(key) + len(record)
                if size_bytes >= RECORDS_BYTES_MAX:
                    break
        return Records(rows, answered, damaged)
