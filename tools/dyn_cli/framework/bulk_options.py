"""Options and messages shared by `backup`, `restore`, `export` and `import`."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import for_this_store
from dyn_cli.framework.failures import die_of
from dyn_cli.framework.key_options import checked_bucket
from dyn_cli.framework.options import FormerlySingle
from dyn_cli.framework.output import counted, note, span
from dyn_cli.framework.terminal import progress_line

if TYPE_CHECKING:
    from dynamo_py.backup.format import Manifest, RegionLag
    from dynamo_py.backup.places import BackupPlace
    from dynamo_py.backup.reading import FileFault

WAIT_S = 60.0
"""How long to wait for nodes that are down, unless the user passes ``--timeout``."""
DEGRADED = (
    "writes from before it began may be missing, since too few replicas had caught up: make another"
    " one after `dyn-cli cluster wait --for hints,sync`"
)


def _checked_buckets(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    return tuple(dict.fromkeys(checked_bucket(context, option, value) for value in values))


buckets_option = click.option(
    "--bucket",
    "buckets",
    multiple=True,
    callback=_checked_buckets,
    help="Include only this bucket. May be repeated.",
)


def _checked_prefix(context: click.Context, option: click.Parameter, value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise click.BadParameter("it is text, in UTF-8", context, option) from None
    return value


prefix_option = click.option(
    "--prefix", default="", callback=_checked_prefix, help="Include only keys with this prefix."
)


def _checked_prefixes(
    context: click.Context, option: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    from dynamo_py.backup.format import without_overlaps

    return without_overlaps(_checked_prefix(context, option, value) for value in values)


prefixes_option = click.option(
    "--prefix",
    "prefixes",
    cls=FormerlySingle,
    multiple=True,
    callback=_checked_prefixes,
    help="Include only keys with this prefix. May be repeated.",
)


@contextmanager
def reporting_aborts(state: Callable[[], str]) -> Iterator[None]:
    """Tell the user what a job leaves behind if an error or a signal ends the block.

    ``state`` describes the partial result, or returns "" if the job has changed nothing.
    """

    def report() -> None:
        if text := state():
            note(f"{text}; run the same command again to resume")

    def report_and_die(number: int, _frame: object) -> None:
        # An exception from this handler could surface inside the event loop's own code.
        try:
            report()
        finally:
            die_of(number)
            os._exit(128 + number)  # PID 1 in a container survives its own signal.

    # Ctrl-C arrives as an exception. Python allows signal handlers only in the main thread.
    is_main = threading.current_thread() is threading.main_thread()
    ending = (signal.SIGTERM, signal.SIGHUP) if is_main else ()
    fatal = [number for number in ending if signal.getsignal(number) is signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, report_and_die)
    try:
        yield
    except BaseException:
        report()
        raise
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def describe_faults(faults: list[FileFault]) -> str:
    """Describe damaged or missing backup files, with the number of keys per bucket in each."""
    texts = []
    for file, what, keys in faults:
        counts = [f"{counted(count, 'key')} of {bucket}" for bucket, count in keys.items()]
        contents = f" ({', '.join(counts)})" if counts else ""
        texts.append(f"{file} is {what}{contents}")
    return "; ".join(texts)


def find_faults(place: BackupPlace, manifest: Manifest) -> list[FileFault]:
    """Read the whole backup, and return the files that are damaged or missing."""
    from dynamo_py.backup.reading import faults_in

    count = len(manifest.records) + 1  # One more file holds the settings.
    faults = []
    with progress_line("checking the backup") as show:
        for number, fault in enumerate(faults_in(place, manifest), 1):
            show(f"{number} of {counted(count, 'file')} checked")
            if fault is not None:
                faults.append(fault)
    return faults


def note_lag(lag: RegionLag | None, *, can_repeat: bool = True) -> None:
    """Warn if a backup or an export was read in a region that may have lacked writes.

    ``can_repeat`` adds the advice to read it again, which does not help during a restore.
    """
    # `lag` is None without regions. `lag.gaps` names the writes that may be missing.
    if lag is not None and lag.gaps:
        advice = for_this_store(": make another one after `dyn-cli cluster wait --for regions`")
        note(
            f"writes of other regions may be missing, because region {lag.region} was"
            f" {describe_lag(lag)}{advice if can_repeat else ''}"
        )


def describe_lag(lag: RegionLag) -> str:
    """Return a phrase such as ``behind eu by at least 5 min``.

    ``lag.behind`` has the lag in seconds for each region whose writes may be missing. It is None if
    the lag is unknown.
    """
    if lag.behind is None:
        return "unable to report its lag"
    if not lag.behind:
        return "up to date"
    phrases = []
    for region, lag_s in sorted(lag.behind.items()):
        amount = f"at least {span(int(lag_s))}" if lag_s >= 1 else "an unknown time"
        phrases.append(f"{region} by {amount}")
    return f"behind {', and '.join(phrases)}"


def lag_fields(lag: RegionLag | None) -> dict[str, object]:
    """Return the JSON fields that say which region was read, and how far it was behind."""
    return {
        "region": lag and lag.region,
        "behind": bool(lag and lag.gaps),
        "lag_seconds": lag.behind if lag else {},
    }
