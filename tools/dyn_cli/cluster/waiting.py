"""The conditions of `cluster wait`, and how to wait for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dyn_cli.cluster.hints import pending_hints
from dyn_cli.cluster.in_sync import InSync
from dyn_cli.cluster.transfers import pending_changes
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.failures import TimedOut
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import note
from dyn_cli.framework.terminal import ask_until, progress_line

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.cluster import Status

ASK_AGAIN_S = 0.2
CONVERGED = "converged"
HINTS = "hints"
SYNC = "sync"
TRANSFERS = "transfers"

Pending: TypeAlias = "Callable[[Store, Status], Awaitable[list[str]]]"
"""Asks what is missing until a condition holds, one reason an item; no item: it holds."""


async def _pending_agreement(store: Store, found: Status) -> list[str]:
    return [] if found.converged else list(found.waiting_for) or ["the members do not agree yet"]


class _Condition(NamedTuple):
    meaning: str
    begin: Callable[[], Pending]
    """Called once for each wait."""
    done: str


CONDITIONS = {
    CONVERGED: _Condition(
        "all live nodes agree on members and token owners",
        lambda: _pending_agreement,
        "converged at table version {0.table_version}",
    ),
    TRANSFERS: _Condition(
        "every change of members is complete", lambda: pending_changes, "no transfers are running"
    ),
    HINTS: _Condition(
        "no node holds hints for another", lambda: pending_hints, "no node holds hints"
    ),
    SYNC: _Condition("all replicas are equal", lambda: InSync().pending, "all replicas are equal"),
}


class Waiting:
    """Asks the cluster until all conditions hold, and remembers what was missing last."""

    def __init__(
        self,
        conditions: Sequence[Pending],
        show: Callable[[str], None] = lambda text: None,
        *,
        ask_again_s: float = ASK_AGAIN_S,
    ) -> None:
        self._conditions = conditions
        self._show = show
        self._ask_again_s = ask_again_s
        self.pending = "no node has answered"
        """What was missing at the last answer, in one line."""

    def _note(self, pending: str) -> None:
        self.pending = pending
        self._show(f"waiting: {pending}")

    async def until_met(self, store: Store) -> Status:
        """Wait until one round of questions finds every condition met; that round's status."""
        found: Status

        async def is_met() -> bool:
            nonlocal found
            found = await store.admin.status()
            pending = [each for ask in self._conditions for each in await ask(store, found)]
            if pending:
                self._note("; ".join(dict.fromkeys(pending)))
            return not pending

        await ask_until(is_met, self._note, again_s=self._ask_again_s)
        return found


def wait_for(settings: Settings, conditions: Sequence[Pending]) -> Status:
    """Show progress until all ``conditions`` hold; raises `TimedOut`."""
    with progress_line("connecting", without_terminal=note) as show:
        waiting = Waiting(conditions, show)
        try:
            return with_store_in_trio(
                settings, waiting.until_met, timeout_s=settings.timeout_s, is_patient=True
            )
        except TimeoutError:
            limit_s = settings.timeout_s
            raise TimedOut(f"not done within {limit_s:g} s: {waiting.pending}") from None
