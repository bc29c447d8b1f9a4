"""Progress lines, full-screen displays and polling for long-running commands."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dyn_cli.framework.failures import message_of
from dyn_cli.framework.output import counted, is_terminal

if TYPE_CHECKING:
    from dynamo_py.client.scans.partition_walk import WorkProgress


@contextmanager
def progress_line(
    first: str, *, without_terminal: Callable[[str], None] = lambda text: None
) -> Iterator[Callable[[str], None]]:
    """Show a progress line on stderr, and yield a function that updates its text.

    The line starts as ``first`` and is overwritten in place. If stderr is not a terminal, nothing
    is drawn, and ``without_terminal`` is called whenever the text changes.
    """
    if not is_terminal(sys.stderr):
        last = ""

        def show(text: str) -> None:
            nonlocal last
            if text != last:
                without_terminal(text)
            last = text

        yield show
        return
    from rich.console import Console
    from rich.text import Text

    from dynamo_py.runtime.observability.printable import printable

    with Console(stderr=True).status(Text(printable(first))) as status:
        yield lambda text: status.update(Text(printable(text)))


def progress_text(progress: WorkProgress, done: str) -> str:
    """Format progress as in ``1200 keys deleted, 25% of the ring``."""
    share = progress.partitions_done / progress.partitions
    return f"{counted(progress.keys, 'key')} {done}, {share:.0%} of the ring"


@contextmanager
def screen(first: str) -> Iterator[Callable[[str], None]]:
    """Take over the terminal, and yield a function that replaces the text on the screen."""
    from rich.live import Live
    from rich.text import Text

    with Live(Text(first), screen=True, auto_refresh=False) as live:
        # Crop lines at the terminal's width. The important columns are on the left.
        yield lambda text: live.update(
            Text.from_ansi(text, no_wrap=True, overflow="crop"), refresh=True
        )


async def poll_until(
    is_done: Callable[[], Awaitable[bool]], on_error: Callable[[str], None], *, poll_s: float
) -> None:
    """Call ``is_done`` repeatedly until it returns True.

    The message of a retryable error is passed to ``on_error``, and polling continues. Other errors
    are raised.
    """
    import trio

    from dynamo_py.errors import DynamoError

    while True:
        try:
            if await is_done():
                return
        except DynamoError as error:
            if not error.retryable:
                raise
            on_error(message_of(error))
        await trio.sleep(poll_s)
