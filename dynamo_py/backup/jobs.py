"""Progress files that let an interrupted restore, import or export resume.

A progress file only saves time. It may be missing, damaged or outdated, because the cluster and the
data files can change between two runs. A job therefore resumes only after its caller has checked
the saved progress against the real state, and a failure to write the file is ignored.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec


class _SavedProgress[State](msgspec.Struct):
    identity: str
    state: State


class ResumableJob[State]:
    """Saves and loads the progress of one restore, import or export."""

    def __init__(self, path: Path, arguments: object, kind: type[State]) -> None:
        """Keep the progress in the file at ``path``. Progress that was saved with different
        ``arguments`` is ignored."""
        self._path = path
        self._identity = digest_of(arguments)
        self._kind = kind

    def unchecked(self) -> State | None:
        """Return the state that an earlier run saved, or None, without checking that it is still
        valid."""
        with suppress(OSError, msgspec.MsgspecError):
            kind = _SavedProgress[self._kind]  # type: ignore[name-defined]
            saved: _SavedProgress[State] = msgspec.json.decode(self._path.read_bytes(), type=kind)
            if saved.identity == self._identity:
                return saved.state
        return None

    async def resume(self, still_holds: Callable[[State], Awaitable[bool]]) -> State | None:
        """Return the state that an earlier run saved, if the check ``still_holds`` accepts it.

        If the check fails, delete the progress file. Returns None if there is no valid state.
        """
        state = self.unchecked()
        if state is None or await still_holds(state):
            return state
        self.finish()
        return None

    def save(self, state: State) -> None:
        """Replace the progress file atomically. Only the file's owner can read it, because it may
        contain keys."""
        new = self._path.with_name(f"{self._path.name}.new")
        try:
            with open(new, "wb", opener=open_private) as file:
                file.write(msgspec.json.encode(_SavedProgress(self._identity, state)))
            os.replace(new, self._path)
        except OSError:
            with suppress(OSError):
                new.unlink()

    def finish(self) -> None:
        """Delete the progress file."""
        with suppress(OSError):
            self._path.unlink()


def digest_of(arguments: object) -> str:
    """Return a short hash that identifies a job with these arguments."""
    return sha256(ascii(arguments).encode()).hexdigest()[:16]


def open_private(path: str | Path, flags: int) -> int:
    """Open a file as `os.open` does. A new file is readable only by its owner."""
    return os.open(path, flags, 0o600)


def state_folder() -> Path:
    """Return the folder in which dyn-cli keeps state between runs, as the XDG Base Directory
    Specification defines it."""
    base = os.environ.get("XDG_STATE_HOME", "")
    return Path(base if os.path.isabs(base) else os.path.expanduser("~/.local/state"), "dyn-cli")
