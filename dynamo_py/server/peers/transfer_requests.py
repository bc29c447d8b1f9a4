"""Answers the peers' requests of an ownership transfer, and requests for sizes.

`dynamo_py.server.peers.replica_requests` has checked the placement digest of a request before.
"""

from __future__ import annotations

from collections.abc import Callable

from dynamo_py.maintenance.ownership_transfer.receiver import TransferReceiver
from dynamo_py.replica.trees.trees import Trees
from dynamo_py.server.dispatch import NodeHandlers
from dynamo_py.wire.client.cluster import GetTransfers, Transfers
from dynamo_py.wire.peer.transfers import ConfirmCopy, CopyPartition, GetSizes, PartitionSize, Sizes


class TransferRequests:
    """Answers these requests on one node."""

    def __init__(
        self,
        receiver: TransferReceiver,
        trees: Trees,
        held: Callable[[], list[int]],
        transfers: Callable[[], Transfers],
    ) -> None:
        """``held`` returns the partitions that this node is a primary of."""
        self._trees = trees
        self._held = held
        self.handlers: NodeHandlers = {
            CopyPartition: receiver.copy_partition,
            ConfirmCopy: receiver.confirm_copy,
            GetSizes: lambda asked, reply: reply(self.sizes()),
            GetTransfers: lambda asked, reply: reply(transfers()),
        }

    def sizes(self) -> Sizes:
        """The sizes of the partitions whose hash trees are built; asking starts building others."""
        sizes = []
        for partition in self._held():
            if self._trees.tree(partition) is not None:
                sizes.append(PartitionSize(partition, *self._trees.size(partition)))
        return Sizes(sizes)
