"""Detects that a machine was rolled back to a time when it was the cluster's only machine.

Such a machine passes its rollback check, because its nodes ask only each other. The evidence comes
later, from a *stranger*: a member that the node's directory did not list at the start. The
stranger's `Hello` says how much progress of this node it has recorded. If that is more than the
store has made, the directory is an old copy, and the node stops (`second_cluster`).

An unknown member alone proves nothing, because it may have joined while this node was down.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import trio

from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import NodeUnavailable
from dynamo_py.net.links.links import Links
from dynamo_py.runtime.fan_out import fan_out
from dynamo_py.wire.levels import Terms

SEEDS_S = 1.0
"""Maximum time for which a starting node waits to hear from its seeds."""


class Evidence(NamedTuple):
    """The stranger that has revealed a rollback."""

    name: str
    peer_address: str


class Strangers:
    """Compares this node's progress with the progress that strangers have recorded."""

    def __init__(
        self, view: Callable[[], ClusterView], progress: Callable[[], int], *, is_store_new: bool
    ) -> None:
        self._view = view
        self._progress = progress
        self._is_in_doubt = _is_one_machine(view()) and not is_store_new
        """Whether the rollback check could miss a rollback of the whole machine."""
        self._known = frozenset(view().nodes if self._is_in_doubt else ())
        self._has_passed_check = False
        self._evidence: Evidence | None = None
        self._accused = trio.Event()
        self._cleared = trio.Event()
        """Set once a stranger has called without evidence."""

    def on_hello(self, node: bytes, name: str, terms: Terms) -> None:
        """Check a `Hello` with this node's cluster id. Raises `NodeUnavailable` to reject it."""
        view = self._view()
        # A removed member's record may be of an earlier node of this name, or predate a restore.
        if not self._is_in_doubt or node in self._known or view.members.is_removed(node):
            return
        # A call to a mere address, such as a seed, says nothing about this node. A sender without
        # terms, such as release 0.1, names neither its process nor a member.
        is_meant_for_me = terms.member == view.name_of(view.me) or not terms.process
        if max(terms.progress, terms.watermark) > self._progress() and is_meant_for_me:
            self._evidence = self._evidence or Evidence(name, terms.peer_address)
            self._accused.set()
        elif is_meant_for_me:
            self._cleared.set()
            return
        # Before the check has ended, the node accepts no data, and the caller may help the check.
        if self._has_passed_check and (self._evidence or node not in view.nodes):
            raise NodeUnavailable("this node's directory may predate that member")

    async def wait_for_evidence(self, finds_rollback: Callable[[], Awaitable[bool]]) -> Evidence:
        """Wait for evidence of a rollback that ``finds_rollback``, the usual check, has missed."""
        # Sisters alone may have found only that their directories differ slightly in age.
        if await finds_rollback() and not _is_one_machine(self._view()):
            self._is_in_doubt = False
            await trio.sleep_forever()
        self._has_passed_check = True
        await self._accused.wait()
        assert self._evidence is not None
        return self._evidence

    async def hear_from_seeds(
        self, links: Links, seeds: Sequence[str], found_at: Callable[[str], bytes | None]
    ) -> None:
        """Give a stranger at one of ``seeds`` the time to stop this node before it serves clients.

        ``found_at`` returns the node of this cluster that has answered at an address, or None.
        """

        async def hear_from(seed: str) -> None:
            await links.wait_first([seed], SEEDS_S)
            # A member that is called calls back immediately.
            if (node := found_at(seed)) and node not in self._known:
                await self._cleared.wait()

        if seeds and self._is_in_doubt:
            with trio.move_on_after(SEEDS_S):
                await fan_out(hear_from, seeds)


def _is_one_machine(view: ClusterView) -> bool:
    return len({(each.region, each.machine or each.name) for each in view.members.present}) == 1
