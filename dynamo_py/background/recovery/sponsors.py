"""The interface through which rollback detection asks a node's sponsors."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol


class SponsorsAnswer(NamedTuple):
    """The knowledge of one region's sponsors about this node."""

    watermark: int = 0
    progress: int = 0
    awaited: Sequence[bytes] = ()
    """The silent nodes that may be the only ones to know of a purge."""
    is_conclusive: bool = False
    """Whether enough running nodes have answered that the other members need not be asked."""
    has_majorities: bool = False
    """Whether most listed nodes have answered for each partition that lacks sponsors."""
    answered: Collection[bytes] = ()


class Sponsors(Protocol):
    """The nodes that know of the purges in this node's partitions."""

    @property
    def are_needed(self) -> bool:
        """Whether a majority of the members may have missed a purge."""
        ...

    async def ask(
        self, region: str, recorded: int = 0, partners: Collection[bytes] = ()
    ) -> SponsorsAnswer:
        """Ask the live sponsors in a region once.

        ``recorded`` is any progress reported so far, and ``partners`` are the regular gossip
        partners that have answered with a report.
        """
        ...

    async def have_passed_remote_check(self) -> bool:
        """Return whether each partition of this node has a sponsor that passed `remote_check`."""
        ...

    async def on_rollback(self, *, discards: bool) -> None:
        """Stop acting as a sponsor for other nodes. Raises `StorageError`."""
        ...
