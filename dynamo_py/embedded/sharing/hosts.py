"""The places where a process can run the node of a shared directory: a thread, or a subprocess.

A thread is the normal place. A subprocess is used in three cases:

- Root opens another user's store. The subprocess runs as that user, so all files stay that user's,
  and root never writes to a path that the user controls.
- C code has forked this process while the node was running. SQLite's state for the store's file was
  then copied in use, and opening the file again in this process could corrupt it.
- No thread can be started, because the process has reached a limit.
"""

from __future__ import annotations

import math
import os
import pwd
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from dynamo_py.client.backends.in_threads import InterruptibleEvent
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.sharing.owner import own
from dynamo_py.errors import DynamoError, StorageError, WrongState
from dynamo_py.net.tcp.sockets import NO_SIGPIPE
from dynamo_py.node.optional_modules import import_for_embedded_node, import_regions
from dynamo_py.runtime.application.green_threads import check_node_thread
from dynamo_py.runtime.application.node_threads import for_node

_SERVING = b"+"
"""The first byte of a subprocess's output, if its node has started."""
_PROGRAM = f"import sys; sys.path[:] = sys.argv[2:]; from {__name__} import main; main(sys.argv[1])"


class NodeHost(Protocol):
    """One attempt to become the owner, which lasts for as long as the node then runs."""

    @property
    def has_served(self) -> bool:
        """Whether the node has started to accept clients."""
        ...

    @property
    def has_ended(self) -> bool:
        """Whether the node has stopped, has failed, or was not needed."""
        ...

    def stop(self) -> Exception | None:
        """Stop the node, wait for it, and return the error that ended it, if any. Repeatable."""
        ...

    def abandon(self) -> None:
        """Close this process's copies of the parent's file descriptors, after a fork."""
        ...


class OwnerThread:
    """A `NodeHost` that runs the node in a thread of this process."""

    def __init__(self, config: NodeConfig, mark: object) -> None:
        """The caller starts `thread`. ``mark`` identifies the node (see `for_node`)."""
        check_node_thread()
        self.has_served = False
        self._ended = InterruptibleEvent()
        self._decision: dict[str, bool] = {}
        """Whether the node runs. `_run` or `cancel` decides that, whichever is called first."""
        self._failure: Exception | None = None
        # `stop` writes a byte to our end. The node runs until the other end becomes readable.
        self._ours, self._theirs = socket.socketpair()
        self.thread = threading.Thread(
            target=for_node(self._run, mark), args=(config,), name="dynamo_py node", daemon=True
        )

    @property
    def has_ended(self) -> bool:
        """See `NodeHost.has_ended`."""
        return self._ended.is_set()

    def cancel(self) -> bool:
        """Keep the node from running. Return False if its thread has already begun to run it."""
        if self._decision.setdefault("runs", False):
            return False
        self._ended.set()
        self.abandon()
        return True

    def wait(self, timeout_s: float) -> None:
        """Sleep for ``timeout_s``, or until the node has ended."""
        self._ended.wait(timeout_s)

    def _run(self, config: NodeConfig) -> None:
        try:
            if self._decision.setdefault("runs", True):
                own(config, self._theirs.fileno(), self._on_serving)
        except Exception as error:
            self._failure = error
        finally:
            self._ended.set()

    def _on_serving(self) -> None:
        self.has_served = True

    def stop(self) -> Exception | None:
        """See `NodeHost.stop`."""
        if self.cancel():
            return None
        if not self.has_ended:
            self._ours.send(b".", NO_SIGPIPE)
            self.wait(math.inf)
        self.thread.join()
        self.abandon()
        return self._failure

    def abandon(self) -> None:
        """See `NodeHost.abandon`."""
        self._ours.close()
        self._theirs.close()


class _Assignment(msgspec.Struct):
    """The argument of a subprocess."""

    config: NodeConfig
    user: tuple[int, int] | None


class OwnerProcess:
    """A `NodeHost` that runs the node in a subprocess, which ends when this process ends.

    The subprocess's standard input is a socket. It stops when that socket becomes readable, and
    it sends back `_SERVING`, an error message, or both.
    """

    def __init__(self, config: NodeConfig, user: tuple[int, int] | None) -> None:
        """``user`` holds the user id and the group id to switch to, if any."""
        assignment = msgspec.json.encode(_Assignment(config, user)).decode()
        self._output = b""
        self._is_at_end = False
        self._ours, theirs = socket.socketpair()
        with theirs:
            # `_PROGRAM` takes over this process's import path, and then calls `main`.
            self._process = subprocess.Popen(
                [_python(), "-c", _PROGRAM, assignment, *map(os.path.abspath, sys.path)],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,  # Ctrl-C must not stop it before its clients have finished.
            )
        self._ours.setblocking(False)

    def _read(self) -> None:
        """Collect the subprocess's output without blocking, and note when that output has ended."""
        if self._is_at_end:
            return
        with suppress(BlockingIOError):
            try:
                while data := self._ours.recv(4096):
                    self._output += data
            except ConnectionError:
                pass  # The subprocess has exited without reading its input.
            self._is_at_end = True

    @property
    def has_served(self) -> bool:
        """See `NodeHost.has_served`."""
        self._read()
        return self._output.startswith(_SERVING)

    @property
    def has_ended(self) -> bool:
        """See `NodeHost.has_ended`."""
        self._read()
        return self._is_at_end

    def stop(self) -> Exception | None:
        """See `NodeHost.stop`."""
        # Any byte tells the subprocess to stop. It may have exited already.
        with suppress(OSError):
            self._ours.send(b".", NO_SIGPIPE)
        status = self._process.wait()
        self._read()
        self._is_at_end = True
        self._ours.close()
        # `main` reports a failure as the name of the error's class, a space and the message.
        kind, _, message = self._output.lstrip(_SERVING).decode(errors="replace").partition(" ")
        if kind == StorageError.__name__:
            return StorageError(message)
        if kind:
            return WrongState(message)
        if status > 0:  # After a signal there is nothing to report, and another owner takes over.
            return WrongState(f"the node's process has exited with status {status}")
        return None

    def abandon(self) -> None:
        """See `NodeHost.abandon`."""
        self._ours.close()


def _python() -> str:
    """Return the path of the interpreter. In uWSGI, `sys.executable` is the server instead."""
    if Path(sys.executable or "").name.startswith("python"):
        return sys.executable
    return str(Path(sys.exec_prefix, "bin", "python3"))


def main(argument: str) -> None:
    """Run the node in the subprocess of an `OwnerProcess`."""
    assignment = msgspec.json.decode(argument, type=_Assignment)
    if assignment.user is not None:
        # The other user may not be allowed to read the code.
        import_for_embedded_node(assignment.config)
        import_regions()
        _switch_user(*assignment.user)
    try:
        own(assignment.config, sys.stdin.fileno(), lambda: _report(_SERVING))
    except DynamoError as error:
        kind = StorageError if isinstance(error, StorageError) else WrongState
        _report(f"{kind.__name__} {error.message}".encode())


def _report(output: bytes) -> None:
    with suppress(ConnectionError):  # The parent has exited.
        os.write(sys.stdin.fileno(), output)


def _switch_user(user: int, group: int) -> None:
    try:
        os.initgroups(pwd.getpwuid(user).pw_name, group)
    except KeyError:  # A container's user often has no name.
        os.setgroups([])
    os.setgid(group)
    os.setuid(user)
