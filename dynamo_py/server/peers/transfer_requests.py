"""Handles requests from other nodes for ownership transfers and partition sizes.

`dynamo_py.server.peers.replica_requests` has already checked each request's placement digest.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.background.ownership_transfer.receiver import TransferReceiver
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.storage.replica.trees.trees import Trees
from dynamo_py.wire.client.cluster import GetTransfers, Transfers
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyPartition, GetSizes, PartitionSize, Sizes


class TransferRequests:
    """Handles the ownership transfer and size requests that one node receives."""

    def __init__(
        self,
        receiver: TransferReceiver,
        trees: Trees,
        held: Callable[[], list[int]],
        transfers: Callable[[], Transfers],
    ) -> None:
        """``held`` returns the partitions for which this node is a primary."""
        self._trees = trees
        self._held = held
        self.handlers: NodeHandlers = {
            CopyPartition: receiver.copy_partition,
            ConfirmCopy: receiver.confirm_copy,
            GetSizes: lambda asked, reply: reply(self.sizes()),
            GetTransfers: lambda asked, reply: reply(transfers()),
        }

    def sizes(self) -> Sizes:
        """Return the size of each partition whose Merkle tree is built.

        This call also starts building the missing trees, so a later call returns more sizes.
        """
        sizes = []
        for partition in self._held():
            if self._trees.tree(partition) is not None:
                sizes.append(PartitionSize(partition, *self._trees.size(partition)))
        return Sizes(sizes)
