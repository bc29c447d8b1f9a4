"""The Unix socket in a shared data directory."""

from __future__ import annotations

import os
import socket
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import trio

from dynamo_py.net.tcp.real_environment import ACCEPT_RETRY_S, TcpConnection
from dynamo_py.runtime.environment import BACKLOG_MAX, Connection
from dynamo_py.runtime.loop.event_loop import event_loop

SOCKET_FILE = "node.sock"
PATH_BYTES_MAX = 103
"""Maximum length of a socket's path on macOS and the BSDs. Linux allows 107 bytes."""
_LINK_BYTES = len(f"/tmp12345678/d/{SOCKET_FILE}")
"""The length that `_short_path` adds to the path of the temporary directory."""


@contextmanager
def _short_path(directory: Path) -> Iterator[str]:
    """Provide a path of the directory's socket that is short enough for ``bind`` and ``connect``.

    If the real path is too long, the short path leads through a symbolic link. The link is in a new
    private directory with a random name, so another user cannot replace it.
    """
    path = str(directory / SOCKET_FILE)
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        yield path
        return
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) + _LINK_BYTES > PATH_BYTES_MAX:
        parent = "/tmp"
    with ExitStack() as cleanup:
        private = tempfile.mkdtemp(dir=parent)
        cleanup.callback(os.rmdir, private)
        os.symlink(directory, f"{private}/d")
        cleanup.callback(os.unlink, f"{private}/d")
        yield f"{private}/d/{SOCKET_FILE}"


def connect_unix(directory: Path) -> socket.socket | None:
    """Return a non-blocking connection to the directory's socket, or None if it accepts none now.

    Never blocks. Raises `OSError` for a failure that waiting does not cure.
    """
    with ExitStack() as on_failure:
        connected = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        connected.setblocking(False)
        with _short_path(directory) as path:
            try:
                connected.connect(path)
            except FileNotFoundError, ConnectionError, BlockingIOError:
                return None
        on_failure.pop_all()
        return connected


def remove_socket(directory: Path) -> None:
    """Remove the socket's file, so that new clients wait for the next node. Only an owner may."""
    with suppress(OSError):  # If the file cannot be removed, `bind` reports an error.
        (directory / SOCKET_FILE).unlink()


_open_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""The listening and accepted sockets of all nodes in this process."""


def close_inherited_sockets() -> None:
    """In a forked child, close the sockets of the parent's nodes, so that they end with it."""
    for inherited in list(_open_sockets):
        inherited.close()


class UnixListening:
    """A `Listening` on the directory's socket, to which only this user and root can connect."""

    def __init__(self, directory: Path) -> None:
        """Create the socket's file, which must not exist. Raises `OSError`."""
        self.address = str(directory / SOCKET_FILE)
        with ExitStack() as on_failure:
            self._socket = on_failure.enter_context(socket.socket(socket.AF_UNIX))
            _open_sockets.add(self._socket)
            self._socket.setblocking(False)
            with _short_path(directory) as path:
                self._socket.bind(path)
            # No client can connect before `listen`, so the umask's permissions are never in force.
            os.chmod(self.address, 0o600)
            self._socket.listen(BACKLOG_MAX)
            on_failure.pop_all()

    def waiting(self) -> int:
        """Return 0, because only the HTTP port watches its backlog."""
        return 0

    def set_pace(self, backlog: int, *, is_eager: bool) -> None:
        """Do nothing, because only the HTTP port changes its pace."""

    async def accept(self) -> Connection:
        """Wait for the next connection, and return it."""
        while True:
            await event_loop().wait_readable(self._socket.fileno())
            try:
                connected, _ = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                continue
            except OSError:  # For example, the application has used up all file descriptors.
                await trio.sleep(ACCEPT_RETRY_S)
            else:
                _open_sockets.add(connected)
                return TcpConnection(connected, self.address)

    async def aclose(self) -> None:
        """Stop listening."""
        if self._socket.fileno() != -1:
            event_loop().notify_closing(self._socket.fileno())
            self._socket.close()
