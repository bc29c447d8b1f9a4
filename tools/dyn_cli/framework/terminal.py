"""Progress of long commands, and commands that show what changes."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dyn_cli.framework.output import counted, is_terminal

if TYPE_CHECKING:
    from dynamo_py.client.scans.partition_walk import WorkProgress


@contextmanager
def progress_line(
    first: str, *, without_terminal: Callable[[str], None] = lambda text: None
) -> Iterator[Callable[[str], None]]:
    """Shows ``first``, and then each text that the yielded function is given, until the end.

    It is a line on stderr that is overwritten. Where nobody looks, ``without_terminal`` gets each
    text that differs from the one before.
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

    from dynamo_py.observability.printable import printable

    with Console(stderr=True).status(Text(printable(first))) as status:
        yield lambda text: status.update(Text(printable(text)))


def progress_text(progress: WorkProgress, done: str) -> str:
    """``1200 keys deleted, 25% of the ring``."""
    share = progress.partitions_done / progress.partitions
    return f"{counted(progress.keys, 'key')} {done}, {share:.0%} of the ring"


@contextmanager
def screen(first: str) -> Iterator[Callable[[str], None]]:
    """Shows each text that the yielded function is given in place of the one before."""
    from rich.live import Live
    from rich.text import Text

    with Live(Text(first), screen=True, auto_refresh=False) as live:
        # As wide as the terminal: what counts is at the left.
        yield lambda text: live.update(
            Text.from_ansi(text, no_wrap=True, overflow="crop"), refresh=True
        )


async def ask_until(
    is_done: Callable[[], Awaitable[bool]], on_error: Callable[[str], None], *, again_s: float
) -> None:
    """Ask again and again. Errors that are worth a retry go to ``on_error``; others are raised."""
    import trio

    from dynamo_py.errors import DynamoError

    while True:
        try:
            if await is_done():
                return
        except DynamoError as error:
            if not error.retryable:
                raise
            on_error(error.message)
        await trio.sleep(again_s)
