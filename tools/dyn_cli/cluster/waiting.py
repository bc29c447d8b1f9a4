"""The conditions of `cluster wait`, and the loop that polls for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dyn_cli.cluster.hints import pending_hints
from dyn_cli.cluster.in_sync import InSync
from dyn_cli.cluster.region_changes import CaughtUp
from dyn_cli.cluster.transfers import pending_changes
from dyn_cli.framework.command import for_this_store
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import TimedOut
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import note
from dyn_cli.framework.terminal import poll_until, progress_line

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import NodeStatus, Status

POLL_S = 0.2
CONVERGED = "converged"
HINTS = "hints"
REGIONS = "regions"
SYNC = "sync"
TRANSFERS = "transfers"

Pending: TypeAlias = "Callable[[Store, Status], Awaitable[list[str]]]"
"""An async function that returns the reasons why a condition does not hold yet, or [] if it
holds."""


async def _pending_agreement(store: Store, found: Status) -> list[str]:
    if found.converged:
        return []
    return list(found.waiting_for) or ["the members do not agree yet"]


def _ignoring(
    check: Callable[[Store, Status, set[str]], Awaitable[list[str]]], names: Sequence[str]
) -> Pending:
    """Make ``check`` ignore the named nodes and machines, but only while they are down."""

    async def pending(store: Store, found: Status) -> list[str]:
        named = set(names)
        named.update(seen.name for seen in found.nodes for name in names if _is_called(seen, name))
        running = (seen.name for seen in found.nodes if seen.state != "down")
        return await check(store, found, named.difference(running))

    return pending


def noting_unknown(names: Sequence[str]) -> Pending:
    """Return a condition that always holds, and warns once of each name that is no member's."""
    unchecked = dict.fromkeys(names)

    async def pending(store: Store, found: Status) -> list[str]:
        from dynamo_py.runtime.observability.shell import quoted

        for name in unchecked:
            if not any(_is_called(seen, name) for seen in found.nodes):
                note(f"--ignore {quoted(name)} names no node or machine of the cluster")
        unchecked.clear()
        return []

    return pending


def _is_called(node: NodeStatus, name: str) -> bool:
    """Return whether ``name`` is the name of the node or of its machine."""
    from dynamo_py.wire.machine_names import MachineName

    machine = MachineName(node.region, node.machine)
    return name == node.name or (bool(node.machine) and machine.is_called(name))


class _Condition(NamedTuple):
    meaning: str
    new_check: Callable[[Sequence[str]], Pending]
    """Creates the check for one wait, given the nodes to ignore. A check may keep state."""
    done: str
    """The message once the condition holds. It is formatted with the cluster's status."""


CONDITIONS = {
    CONVERGED: _Condition(
        "all live nodes agree on members, addresses and token owners",
        lambda ignored: _pending_agreement,
        "converged at table version {0.table_version}",
    ),
    TRANSFERS: _Condition(
        "all membership changes are complete",
        partial(_ignoring, pending_changes),
        "no transfers are running",
    ),
    HINTS: _Condition(
        "no node holds hints for another",
        partial(_ignoring, pending_hints),
        "no node holds hints",
    ),
    SYNC: _Condition(
        "all replicas are equal",
        lambda ignored: _ignoring(InSync().pending, ignored),
        "all replicas are equal",
    ),
    REGIONS: _Condition(
        "every region has all writes from before the wait",
        lambda ignored: CaughtUp().pending,
        "all regions have caught up",
    ),
}


class Waiting:
    """Polls the cluster until all conditions hold, and remembers what was pending at the last
    poll."""

    def __init__(
        self,
        conditions: Sequence[Pending],
        show: Callable[[str], None] = lambda text: None,
        *,
        poll_s: float = POLL_S,
    ) -> None:
        self._conditions = conditions
        self._show = show
        self._poll_s = poll_s
        self.pending = "no node has answered"
        """A one-line summary of the conditions that were unmet at the last poll."""

    def _set_pending(self, pending: str) -> None:
        self.pending = pending
        self._show(f"waiting: {for_this_store(pending)}")

    async def until_met(self, store: Store) -> Status:
        """Wait until all conditions hold in the same poll, and return the status from that poll."""
        status: Status

        async def is_met() -> bool:
            nonlocal status
            status = await store.admin.status()
            pending = []
            for unmet_reasons in self._conditions:
                pending += await unmet_reasons(store, status)
            if pending:
                self._set_pending("; ".join(dict.fromkeys(pending)))
            return not pending

        await poll_until(is_met, self._set_pending, poll_s=self._poll_s)
        return status


def wait_for(settings: Settings, conditions: Sequence[Pending]) -> Status:
    """Wait until all ``conditions`` hold, showing progress. Raises `TimedOut`."""
    with progress_line("connecting", without_terminal=note) as show:
        waiting = Waiting(conditions, show)
        try:
            return with_store_in_trio(
                settings, waiting.until_met, timeout_s=settings.timeout_s, waits_for_nodes=True
            )
        except TimeoutError:
            limit_s = settings.timeout_s
            raise TimedOut(f"not done within {limit_s:g} s: {waiting.pending}") from None
