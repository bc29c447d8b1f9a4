"""Both ends of systemd's notification protocol, which sd_notify(3) describes.

A notification is a datagram with lines such as ``READY=1``. Only the main process notifies systemd.
If that process supervises several nodes, each node notifies the supervisor in the same way.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Mapping
from contextlib import suppress

from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.runtime.observability.printable import printable

STARTING_INTERVAL_S = 0.1
"""Interval between reports until the service is ready."""
INTERVAL_S_MAX = 1.0
"""Maximum interval between later reports."""
REPORTS_PER_TIMEOUT = 4
"""Minimum number of reports within the watchdog's timeout."""
STATUS_CHARACTERS_MAX = 900
"""Maximum length of a status, so that a notification fits into `DATAGRAM_BYTES_MAX` in UTF-8."""
DATAGRAM_BYTES_MAX = 4096
"""Maximum size of a notification that systemd accepts."""
STARTING = "starting"
SERVING = "serving requests"

log = get_logger("dynamo_py.node.systemd.notifications")


class Notifier:
    """Sends notifications without ever blocking. The next report makes up for a lost one."""

    def __init__(self, sender: socket.socket, address: str | None, watchdog_s: float) -> None:
        """``address`` is None if ``sender`` is connected."""
        sender.setblocking(False)
        self._sender = sender
        self._address = address
        self.watchdog_s = watchdog_s
        """Time without a report after which a ready process counts as hung. May be infinite."""
        self.is_ready = False
        """Whether readiness has been announced, which cannot be taken back."""

    @property
    def interval_s(self) -> float:
        """Time until the next call of `report` is due."""
        longest_s = INTERVAL_S_MAX if self.is_ready else STARTING_INTERVAL_S
        return min(longest_s, self.watchdog_s / REPORTS_PER_TIMEOUT)

    def report(self, status: str, *, is_ready: bool) -> None:
        """Set the line that ``systemctl status`` shows, and announce readiness or liveness."""
        line = f"STATUS={printable(status)[:STATUS_CHARACTERS_MAX]}"
        if self.is_ready:
            self._send(f"WATCHDOG=1\n{line}")
        elif is_ready:
            self.is_ready = self._send(f"READY=1\n{line}")
        else:
            self._send(line)

    def report_stop(self) -> None:
        """Announce that the process is shutting down."""
        self._send("STOPPING=1")

    def close(self) -> None:
        """Close the socket."""
        self._sender.close()

    def _send(self, text: str) -> bool:
        try:
            if self._address is None:
                self._sender.send(text.encode())
            else:
                self._sender.sendto(text.encode(), self._address)
        except OSError as error:
            log.warning("the service manager cannot be notified", reason=error.strerror or error)
            return False
        return True


def notifier_of(variables: Mapping[str, str]) -> Notifier | None:
    """Return the notifier that the environment ``variables`` ask for, or None without systemd."""
    address = variables.get("NOTIFY_SOCKET", "")
    if address.startswith("@"):  # The socket is in Linux's abstract namespace.
        address = f"\0{address[1:]}"
    elif not address.startswith("/"):
        return None
    timeout_us = variables.get("WATCHDOG_USEC", "")
    is_watched = variables.get("WATCHDOG_PID") in (None, str(os.getpid()))
    watchdog_s = int(timeout_us) / 1e6 if is_watched and timeout_us.isdecimal() else 0
    sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    return Notifier(sender, address, watchdog_s or math.inf)


class ChildReports:
    """The notifications that one child process has sent to its supervisor."""

    def __init__(self, watchdog_s: float) -> None:
        self._receiver, sender = socket.socketpair(type=socket.SOCK_DGRAM)
        self._receiver.setblocking(False)
        self.notifier = Notifier(sender, None, watchdog_s)
        """The child's end."""
        self.is_ready = False
        self.status = STARTING
        self.is_hung = False
        """Whether the child has been ready, and has then been silent for the watchdog's timeout."""
        self._heard_s = 0.0

    def receive(self, now_s: float) -> None:
        """Apply the notifications that have arrived."""
        with suppress(BlockingIOError):
            while text := self._receiver.recv(DATAGRAM_BYTES_MAX).decode():
                fields = dict(line.split("=", 1) for line in text.split("\n"))
                self.is_ready |= "READY" in fields
                self.status = fields.get("STATUS", self.status)
                self._heard_s = now_s
        self.is_hung = self.is_ready and now_s - self._heard_s > self.notifier.watchdog_s

    def close(self) -> None:
        """Close both ends."""
        self._receiver.close()
        self.notifier.close()
