"""The `changes` command, which prints a bucket's change feed."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dyn_cli.data.keys import found_document, value_lines
from dyn_cli.framework.command import command, usage_error
from dyn_cli.framework.connection import with_store
from dyn_cli.framework.failures import Interrupted, OutputClosed, die_of, interruptible, message_of
from dyn_cli.framework.key_options import bucket_option
from dyn_cli.framework.options import Settings, UserPath
from dyn_cli.framework.output import (
    check_output_open,
    is_terminal,
    line_of,
    note,
    print_bytes,
    print_json,
    print_text,
    shown,
    typed,
)

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.changes.changes import Change, Changes

SAVE_S = 1.0
"""Minimum time between two updates of the cursor file while the command runs."""
QUIET_S = 5.0
"""Interval at which the cursor is saved, and stdout is checked, while no key changes."""
CURSOR_FILE_BYTES_MAX = 1024 * 1024
"""Maximum number of bytes that are read from a cursor file. Every cursor is shorter."""


@command("changes")
@bucket_option
@click.option("--prefix", default="", help="Print only keys with this prefix.")
@click.option(
    "--cursor",
    help="Resume from this cursor. `now` skips the existing keys.  [default: start with all keys]",
)
@click.option(
    "--cursor-file",
    type=UserPath(dir_okay=False, path_type=Path),
    help="Save the cursor in this file. If the file has a cursor, it overrides --cursor.",
)
@click.option("--follow", is_flag=True, help="Wait for further changes until interrupted.")
def changes(
    settings: Settings,
    bucket: str,
    prefix: str,
    cursor: str | None,
    cursor_file: Path | None,
    follow: bool,
) -> None:
    """Print the keys that have changed, with their current values.

    Each line has a key, a tab and a value. A deleted key has no tab and no value, and a key with
    siblings has several lines. With --json, each change is one document, which contains the cursor
    that resumes after it. The final cursor goes to --cursor-file, or otherwise to stderr.

    \b
    Examples:
      dyn-cli changes --bucket carts --cursor now --follow
      dyn-cli changes --bucket carts --cursor-file carts.cursor --json >> carts.jsonl
    """
    from dynamo_py.errors import CursorExpired
    from dynamo_py.runtime.loop.real_clock import clock_and_random

    progress = _Progress(cursor_file, clock_and_random().clock.monotonic)
    saved = progress.load()
    if saved and cursor:  # This is no error, because a job may pass the start of its first run.
        note("--cursor has no effect once --cursor-file has a cursor")
    start = saved or cursor

    async def print_feed(store: Store) -> None:
        raw = store.bucket(bucket, codec="raw")  # Values in any format can be printed as bytes.
        feed = raw.changes(start, os.fsencode(prefix), follow, timeout=settings.timeout_s)
        await feed.start()
        await _print_changes(feed, progress, bucket, follow=follow, is_json=settings.is_json)

    with _cleanup_at_signals():
        try:
            with_store(settings, print_feed, timeout_s=settings.timeout_s)
        except CursorExpired as error:
            advice = f"delete {typed(os.fsencode(cursor_file or ''))}" if saved else "omit --cursor"
            raise CursorExpired(f"{message_of(error)} ({advice})") from None
        except OutputClosed:
            raise  # `changes | head` ends silently.
        except BaseException:
            progress.report()
            raise
        finally:
            progress.save()
        progress.report()


@contextmanager
def _cleanup_at_signals() -> Iterator[None]:
    """Let the block clean up before SIGTERM or SIGHUP ends the process, as it can after Ctrl-C."""
    try:
        with interruptible(signal.SIGTERM, signal.SIGHUP):
            yield
    except Interrupted as interruption:
        die_of(interruption.number)
        # `die_of` returns only for PID 1 in a container, which the signal cannot kill.
        raise KeyboardInterrupt from None


class _Progress:
    """Tracks the cursor after the last change that was printed completely."""

    def __init__(self, file: Path | None, monotonic: Callable[[], float]) -> None:
        self._file = file
        self._monotonic = monotonic
        self._cursor = self._saved = ""
        self._save_at_s = monotonic()

    def load(self) -> str:
        """Return the text of the cursor file, or "" if there is no file."""
        if self._file is None or not self._file.exists():
            return ""
        if not self._file.is_file():
            raise usage_error(f"--cursor-file: {self._file} is not a regular file")
        with self._file.open("rb") as file:
            data = file.read(CURSOR_FILE_BYTES_MAX)
        # An editor may have saved the file with a byte order mark, or as UTF-16.
        return data.decode(json.detect_encoding(data), errors="replace").strip()

    def advance(self, cursor: str) -> None:
        """Record a new cursor, and save it if that is due."""
        self._cursor = cursor
        if self._monotonic() >= self._save_at_s:
            self.save()

    def save(self) -> None:
        """Replace the cursor file atomically, if there is one."""
        from dynamo_py.storage.durable_files import replace_file

        if self._file is not None and self._cursor != self._saved:
            replace_file(self._file.resolve(), f"{self._cursor}\n".encode())
            self._saved = self._cursor
        self._save_at_s = self._monotonic() + SAVE_S

    def report(self) -> None:
        """Print the cursor to stderr, unless it is kept in a file."""
        if self._file is None and self._cursor:
            note(f"resume with --cursor {typed(self._cursor.encode())}")


async def _print_changes(
    feed: Changes, progress: _Progress, bucket: str, *, follow: bool, is_json: bool
) -> None:
    """Print changes until the feed has caught up or, with ``follow``, until interrupted."""
    progress.advance(feed.cursor)  # An unwritable file fails before anything is printed.
    wait_s = QUIET_S
    while follow or not feed.caught_up:
        change = await feed.poll(wait_s)
        if change is None:
            check_output_open()
        else:
            _print_change(change, bucket, is_json=is_json)
        progress.advance(feed.cursor)
        # After a change, return from the poll soon, so that the new cursor is saved promptly.
        wait_s = QUIET_S if change is None else SAVE_S


def _print_change(change: Change, bucket: str, *, is_json: bool) -> None:
    """Print one change: a JSON document, a line for each value, or only the key if it is
    deleted."""
    key = change.key if isinstance(change.key, bytes) else change.key.encode()
    if is_json:
        found = found_document(change, change.values)
        print_json({"bucket": bucket, "key": shown(key), **found, "cursor": change.cursor})
        return
    is_for_people = is_terminal(sys.stdout)
    name = typed(key) if is_for_people else line_of(key)
    if change.exists:
        print_bytes(b"".join(value_lines(name, change)))
    else:
        print_text(f"{name} (deleted)" if is_for_people else name)
