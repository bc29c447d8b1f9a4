"""Restarts background loops that fail.

A loop that raises a `DynamoError`, for example because the disk is full or a node is unreachable,
is restarted with exponential backoff. Any other exception is a bug. It stops the node, because the
node's state can no longer be trusted.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import trio

from dynamo_py.errors import DynamoError
from dynamo_py.runtime.backoff import Backoff
from dynamo_py.runtime.observability.log import get_logger

PAUSE_FIRST_S = 0.1
PAUSE_MAX_S = 5.0
"""Maximum pause before a loop is restarted. The pause doubles with each failure, and is reset to
`PAUSE_FIRST_S` if the loop ran for longer than this."""

log = get_logger("dynamo_py.background.supervise")


class Supervisor:
    """Runs the background loops of one node, and counts their failures."""

    def __init__(self, random_: random.Random) -> None:
        self._random = random_
        self._failures = 0

    async def supervise(self, name: str, loop: Callable[[], Awaitable[None]]) -> None:
        """Run ``loop`` until cancelled, and restart it when it fails or returns."""
        backoff = Backoff(PAUSE_FIRST_S, PAUSE_MAX_S)
        while True:
            failed = False
            started = trio.current_time()
            try:
                await loop()
            # This catches a single error as well as a nursery's exception group.
            except* DynamoError as group:
                failed = True
                self._failures += 1
                reason = "; ".join(_messages(group))
                log.warning("background work failed", loop=name, reason=reason)
            ran_well = not failed or trio.current_time() - started > PAUSE_MAX_S
            if ran_well:
                backoff.reset()
            else:
                backoff.double()
            # The jitter keeps loops that have failed together from restarting together.
            await trio.sleep(backoff.pause_s * self._random.uniform(0.5, 1.0))

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        return {"background_failures_total": self._failures}


def _messages(group: ExceptionGroup[DynamoError]) -> list[str]:
    """Return the message of each error in ``group``, including its nested groups."""
    found = []
    for error in group.exceptions:
        found += _messages(error) if isinstance(error, ExceptionGroup) else [error.message]
    return found
