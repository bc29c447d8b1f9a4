"""Handles anti-entropy requests, with which other nodes compare their replicas to this node's.

`dynamo_py.server.peers.replica_requests` has already checked each request's placement digest,
except for `GetRoots` and `GetRootSums`, which cover many partitions. Requests for Merkle tree
hashes and for records are answered immediately, with replies of bounded size. Requests for leaves
are answered in the background, because listing leaves reads many records.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.background.repair.anti_entropy.leaf_reader import LeafReader
from dynamo_py.background.repair.anti_entropy.root_sums import answer_root_sums
from dynamo_py.cluster.view import Placement
from dynamo_py.errors import Damaged, InvalidRequest
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.trees.hash_tree import FANOUT, LEAF_LEVEL
from dynamo_py.storage.replica.trees.range_digests import RANGES_MAX
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.peer.anti_entropy import (
    GetRangeSums,
    GetRecords,
    GetRoots,
    GetRootSums,
    GetSpanSums,
    GetTree,
    RangeSum,
    RangeSums,
    Records,
    Roots,
    RootSums,
    SpanSums,
    TreeHashes,
)

RECORDS_BYTES_MAX = 256 * 1024
"""Approximate maximum size of the records in one reply. The peer requests the rest separately."""
RECORDS_MAX = 200
BOUNDS_MAX = 256
"""Maximum number of bounds in one `GetSpanSums`."""


class ExchangeRequests:
    """Serves this node's Merkle trees and records to other nodes for anti-entropy."""

    def __init__(
        self,
        replica: Replica,
        trees: Trees,
        leaf_reader: LeafReader,
        *,
        is_bootstrapping: Callable[[int], bool],
    ) -> None:
        """``is_bootstrapping`` returns whether this node is still copying a partition's data."""
        self._replica = replica
        self._trees = trees
        self._is_bootstrapping = is_bootstrapping
        self.leaves = leaf_reader.answer
        self.answer_later = leaf_reader.answer_later
        self.handlers: NodeHandlers = {
            GetTree: lambda asked, reply: reply(self._hashes(asked)),
            GetRangeSums: lambda asked, reply: reply(self._range_sums(asked)),
            GetSpanSums: lambda asked, reply: reply(self._span_sums(asked)),
            GetRecords: lambda asked, reply: reply(self._records(asked)),
        }

    def roots(self, asked: GetRoots, is_current: Callable[[int, int], bool]) -> Roots:
        """Return the Merkle tree root of each requested partition.

        A root is None if the tree is not built yet, or if ``is_current`` reports that the request's
        placement digest for the partition differs from this node's.
        """
        current = {each for each in asked.asked if is_current(*each)}
        self._trees.build_empty(each.partition for each in current)
        trees = (self._trees.tree(at.partition) if at in current else None for at in asked.asked)
        found = [None if tree is None else tree.root() for tree in trees]
        # The reply refers to these partitions by their positions in the request.
        bootstrapping = [
            i for i, (partition, _) in enumerate(asked.asked) if self._is_bootstrapping(partition)
        ]
        return Roots(found, bootstrapping)

    def root_sums(self, asked: GetRootSums, placement: Placement) -> RootSums:
        """Return a hash for each block of partitions, if the sender has the same ``placement``."""
        return answer_root_sums(asked, placement, self._trees)

    def _hashes(self, asked: GetTree) -> TreeHashes:
        """Return the hashes of some tree nodes' children, or none if the tree is not built."""
        level = asked.level
        indices = asked.indices
        # Leaves have no children, and level n of the tree has FANOUT**n nodes.
        if level >= LEAF_LEVEL or len(indices) > FANOUT or any(i >= FANOUT**level for i in indices):
            raise InvalidRequest(f"no such nodes in a hash tree: {indices} on level {level}")
        tree = self._trees.tree(asked.partition)
        if tree is None:
            return TreeHashes([])
        return TreeHashes([hash_ for index in indices for hash_ in tree.children(level, index)])

    def _range_sums(self, asked: GetRangeSums) -> RangeSums:
        ranges = self._trees.ranges(asked.partition)
        page = [] if ranges is None else ranges.page(asked.start, RANGES_MAX)
        return RangeSums([RangeSum(*each) for each in page])

    def _span_sums(self, asked: GetSpanSums) -> SpanSums:
        if len(asked.bounds) > BOUNDS_MAX:
            raise InvalidRequest(f"{len(asked.bounds)} bounds, at most {BOUNDS_MAX} are allowed")
        ranges = self._trees.ranges(asked.partition)
        return SpanSums([] if ranges is None else ranges.digests_until(asked.bounds))

    def _records(self, asked: GetRecords) -> Records:
        """Return the records of the first requested keys that fit into a reply.

        The reply says how many keys it covers, so that the peer can ask for the rest.
        """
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
