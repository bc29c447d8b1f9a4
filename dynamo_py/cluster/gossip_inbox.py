"""Spreads large gossip messages over several iterations of the event loop.

A starting node receives the records of all members at once. Processing a thousand of them in one
iteration would delay every request and probe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

from dynamo_py.runtime.loop.signal import Signal

SMALL_BYTES_MAX = 8192
"""Maximum size of a message that is always processed immediately."""
WAITING_MAX = 64
"""Maximum number of waiting messages. Gossip tolerates both their loss and their reordering."""
PAUSE_S = 0.001
"""Pause between two large messages."""


class GossipInbox:
    """Passes gossip messages to ``process``. Large messages take turns while `run` is running."""

    def __init__(self, process: Callable[[bytes], None]) -> None:
        self._process = process
        self._waiting: deque[bytes] = deque(maxlen=WAITING_MAX)
        self._work = Signal()
        self._is_running = self._is_pausing = False

    def receive(self, payload: bytes) -> None:
        """Process a message now, unless it is large and directly follows another large message."""
        # While `run` is pausing after one large message, further large messages have to wait.
        if len(payload) > SMALL_BYTES_MAX and self._is_running:
            if self._is_pausing:
                self._waiting.append(payload)
                return
            self._is_pausing = True
            self._work.set()
        self._process(payload)

    async def run(self) -> None:
        """Process the waiting messages until cancelled."""
        self._is_running = True
        while True:
            await self._work.wait()
            await trio.sleep(PAUSE_S)
            while self._waiting:
                self._process(self._waiting.popleft())
                await trio.sleep(PAUSE_S)
            self._is_pausing = False
