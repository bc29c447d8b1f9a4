"""Progress notes that let an interrupted restore, import or export resume.

A note only saves time. It may be missing, damaged or outdated, because the cluster and the files
can change between two runs. So a job resumes only after its caller has checked the note against
the real state, and a note that cannot be written is no error.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

State = TypeVar("State")


class _Note(msgspec.Struct, Generic[State]):
    identity: str
    state: State


class ResumableJob(Generic[State]):
    """The progress note of one job."""

    def __init__(self, path: Path, arguments: object, kind: type[State]) -> None:
        """A later run resumes only if it has the same ``arguments``."""
        self._path = path
        self._identity = digest_of(arguments)
        self._kind = kind

    def unchecked(self) -> State | None:
        """Return the state that an earlier run has saved, without checking that it still holds."""
        with suppress(OSError, msgspec.MsgspecError):
            kind = _Note[self._kind]  # type: ignore[name-defined]
            note: _Note[State] = msgspec.json.decode(self._path.read_bytes(), type=kind)
            if note.identity == self._identity:
                return note.state
        return None

    async def resume(self, still_holds: Callable[[State], Awaitable[bool]]) -> State | None:
        """Return the saved state if it ``still_holds``. Otherwise discard it and return None."""
        state = self.unchecked()
        if state is None or await still_holds(state):
            return state
        self.finish()
        return None

    def save(self, state: State) -> None:
        """Replace the note atomically. It may contain keys, so only its owner can read it."""
        new = self._path.with_name(f"{self._path.name}.new")
        try:
            with open(new, "wb", opener=open_private) as file:
                file.write(msgspec.json.encode(_Note(self._identity, state)))
            os.replace(new, self._path)
        except OSError:
            with suppress(OSError):
                new.unlink()

    def finish(self) -> None:
        """Remove the note."""
        with suppress(OSError):
            self._path.unlink()


def digest_of(arguments: object) -> str:
    """Return a short name for a job with these arguments."""
    return sha256(ascii(arguments).encode()).hexdigest()[:16]


def open_private(path: str | Path, flags: int) -> int:
    """Open a file as `os.open` does. A new file is readable only by its owner."""
    return os.open(path, flags, 0o600)


def state_folder() -> Path:
    """Return the folder for state that outlasts a run, by the XDG specification."""
    base = os.environ.get("XDG_STATE_HOME", "")
    return Path(base if os.path.isabs(base) else os.path.expanduser("~/.local/state"), "dyn-cli")
