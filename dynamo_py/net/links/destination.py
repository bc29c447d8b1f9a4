"""The state that a node or an asynchronous client keeps for each address that it dials. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable
from random import Random

from dynamo_py.net.links.dialing import Dialer
from dynamo_py.net.links.link import LinkCore
from dynamo_py.net.links.on_demand import FAILURE_S, DialQueue, LinkUsage


class Destination[L: LinkCore](Dialer):
    """One address, and the link to it if there is one."""

    link: L | None = None
    queue: DialQueue | None = None
    """The messages that wait for the current dial."""
    is_being_tested = False
    """Whether the link is being compared with a new connection, to see if it is dead."""
    bulk_retry_s = -math.inf
    """The earliest time for another attempt to open a bulk link, after one has failed."""
    changes = 0
    """A counter that rises whenever a link is established or lost, or an attempt to connect
    fails."""
    unbroken_since = 0
    """The value of `changes` since which all links have led to one process, and none has failed."""
    stops = 0
    """The number of times that its task was cancelled. A task may notice its cancellation late."""
    why_unresolved = ""
    """The error of the latest lookup, if it has failed and the address belongs to a member."""
    _process = ""
    _failed_s = -math.inf

    def __init__(self, address: str, monotonic: Callable[[], float], random: Random) -> None:
        super().__init__(monotonic, random)
        self.address = address
        self.usage = LinkUsage()

    def record_link(self, link: L) -> None:
        """Record that ``link`` has been established."""
        self.link, self._failed_s = link, -math.inf
        self.changes += 1
        # A different or unidentified process starts a new unbroken series of links.
        if not link.process or link.process != self._process:
            self._process, self.unbroken_since = link.process, self.changes

    def record_failure(self) -> None:
        """Record that the link has been lost, or that an attempt to connect has failed."""
        self.link, self._failed_s = None, self._monotonic()
        self.changes += 1
        # The series can resume only with the next link, which will be the next change.
        self.unbroken_since = self.changes + 1

    @property
    def is_failing(self) -> bool:
        """Whether there is no link because of a failure that is recent, or is being rechecked."""
        if self.link is not None or self.is_new:
            return False
        return self.is_given_up or self.is_dialing or self._monotonic() < self._failed_s + FAILURE_S
