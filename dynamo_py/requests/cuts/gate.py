"""Delays a node's replies while a cut is being taken, and limits the total delay.

Requests are still executed in their usual order. To clients and other nodes, a closed gate looks
like a slow network.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import trio

from dynamo_py.runtime.loop.timers import Timer, Timers
from dynamo_py.runtime.observability.unexpected_errors import OnUnexpected

PAUSE_S_MAX = 0.5
"""Maximum time for which the gate stays closed, even if several cuts overlap."""
REPLIES_MAX = 10_000
"""Maximum number of delayed replies, or batches of replies. Beyond it, the gate opens."""
USER_SHARE, NODE_SHARE = 0.02, 0.05
"""The long-term fraction of the time for which one user, and all users, may close the gate."""
BURST_S = 50.0
"""The period whose share may be used in advance."""
EXACT_FACTOR = 2.5
"""Programs' snapshots have their own shares, which are larger by this factor, with the same burst.
Read-only transactions need a snapshot within their timeout, even if busy nodes pause for long."""
CHARGED_S_MIN = 0.005
"""Minimum time that is charged for a cut, which limits the rate of cuts on a fast network."""


class PauseAccount(NamedTuple):
    """The account to which the pause of a cut is charged."""

    user: str | None
    """None stands for all users together."""
    is_exact: bool
    """Whether the account is for programs' snapshots, which must not use the quota of backups."""

    @property
    def factor(self) -> float:
        """The factor by which the account's shares exceed `USER_SHARE` and `NODE_SHARE`."""
        return EXACT_FACTOR if self.is_exact else 1.0


class ReplyGate:
    """The gate that replies about keys pass. Check `is_closed` first, and then call `delay`."""

    def __init__(
        self,
        timers: Timers,
        monotonic: Callable[[], float],
        *,
        on_abandoned: Callable[[bytes, str], None],
        on_unexpected: OnUnexpected,
    ) -> None:
        """``on_abandoned`` gets the id of each cut whose pause ends too early, and the reason."""
        self._timers = timers
        self._monotonic = monotonic
        self._on_abandoned = on_abandoned
        self._on_unexpected = on_unexpected
        self.is_closed = False
        self._cuts: dict[bytes, tuple[PauseAccount | None, float]] = {}
        """The account and the start time of each cut that keeps the gate closed."""
        self._delayed: list[Callable[[], None]] = []
        self._timer = Timer(())
        self._repaid_s: dict[PauseAccount, float] = {}
        """The time at which each account's share covers its past pauses."""
        self.paused_s = 0.0
        """The sum of the pauses of all cuts."""

    def quota_wait_s(self, account: PauseAccount) -> float:
        """Return the time until both the user and this node are within their share of pauses."""
        return max(0.0, self.burst_used(account) - 1) * BURST_S / account.factor

    def burst_used(self, account: PauseAccount) -> float:
        """Return the used fraction of the user's or this node's burst, whichever is larger."""
        now_s = self._monotonic()
        self._repaid_s = {payer: at_s for payer, at_s in self._repaid_s.items() if at_s > now_s}
        payers = account, account._replace(user=None)
        repaid_s = max(self._repaid_s.get(payer, now_s) for payer in payers)
        return (repaid_s - now_s) * account.factor / BURST_S

    def close(self, cut: bytes, account: PauseAccount | None) -> None:
        """Delay replies until `release` is called for this cut, or until a bound is reached."""
        if not self.is_closed:
            self.is_closed = True
            self._timer = self._timers.set(PAUSE_S_MAX, self.force_open)
        self._cuts[cut] = account, self._monotonic()

    def is_closed_for(self, cut: bytes) -> bool:
        """Return whether this cut keeps the gate closed."""
        return cut in self._cuts

    def delay(self, send: Callable[[], None]) -> None:
        """Call ``send`` when the gate opens."""
        self._delayed.append(send)
        if len(self._delayed) >= REPLIES_MAX:
            self.force_open()

    async def wait_open(self) -> None:
        """Wait for as long as a reply would be delayed."""
        if self.is_closed:
            opened = trio.Event()
            self.delay(opened.set)
            await opened.wait()

    def release(self, cut: bytes) -> None:
        """End a cut's pause, and send the delayed replies unless another cut is being taken."""
        if cut not in self._cuts:
            return
        self._charge(*self._cuts.pop(cut))
        if self._cuts:
            return
        self.is_closed = False
        self._timer.cancel()
        delayed, self._delayed = self._delayed, []
        for send in delayed:
            try:
                send()
            # A failure of one reply must not keep the others from being sent.
            except Exception as error:
                self._on_unexpected(error)

    def force_open(self) -> None:
        """Abandon the cuts that are being taken, and send the delayed replies."""
        for cut in list(self._cuts):
            self._on_abandoned(cut, "it was not confirmed in time")
            self.release(cut)

    def _charge(self, account: PauseAccount | None, started_s: float) -> None:
        """Charge a finished pause to the shares of its user and of the whole node.

        A pause of 1 ms with a share of 2 % takes 50 ms to repay. Further cuts have to wait
        while more than `BURST_S` of repayment is outstanding.
        """
        now_s = self._monotonic()
        self.paused_s += now_s - started_s
        if account is None:
            return
        # A longer pause means that this process was frozen, which the user has not caused.
        charged_s = min(max(now_s - started_s, CHARGED_S_MIN), PAUSE_S_MAX)
        for payer, share in ((account, USER_SHARE), (account._replace(user=None), NODE_SHARE)):
            earlier_repaid_s = max(now_s, self._repaid_s.get(payer, now_s))
            self._repaid_s[payer] = earlier_repaid_s + charged_s / (share * account.factor)

    def _check(self) -> None:
        assert self.is_closed == bool(self._cuts)
        assert self.is_closed or not self._delayed, "a delayed reply would never be sent"
        assert self.is_closed == bool(self._timer.steps), "the pause would have no bound"
        assert len(self._delayed) < REPLIES_MAX
