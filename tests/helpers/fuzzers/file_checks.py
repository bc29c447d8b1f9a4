"""Tests a file reader of `dyn-cli import` with generated files and a fuzzer, without a cluster."""

from __future__ import annotations

import importlib
import importlib.util
import os
import resource
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

import click

REPORT_S = 60
MEMORY_MB_MAX = 300
SAVED_MAX = 20
"""Maximum number of failing inputs that are printed and saved."""
CORPUS_FILES = 200


class Violation(Exception):
    """Raised if a row is lost, changed, or read differently after resuming."""


class Checks(NamedTuple):
    """The generators and checks of one format. The checks raise `Violation`."""

    suffix: str
    check_generated: Callable[[Path, int], None]
    """Writes the file for a seed, and compares the imported rows with the generated rows."""
    fuzz_input: Callable[[Random], bytes]
    check_input: Callable[[Path, bytes], None]
    """Writes a fuzzer input to a file, and checks the rules that must hold for any file."""
    input_bytes_max: int


class FileTally:
    """Counts inputs and failures, and saves the failing inputs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._inputs = self._unaccounted = self._crashes = 0
        self._report_at_s = time.monotonic() + REPORT_S

    def run(self, name: str, data: Callable[[], bytes], check: Callable[[], None]) -> None:
        """Run one check. If it fails, call ``data`` for the input, and save that under ``name``.

        A `Violation` counts as an input with unaccounted rows, and any other error as a crash.
        """
        self._inputs += 1
        try:
            check()
        except Exception as error:  # Count a crash as a finding, and continue.
            if isinstance(error, Violation):
                self._unaccounted += 1
            else:
                self._crashes += 1
            if self._unaccounted + self._crashes <= SAVED_MAX:
                self._folder.mkdir(parents=True, exist_ok=True)
                path = self._folder / f"{name}-{self._inputs}"
                path.write_bytes(data())
                click.echo(f"{path}: {error!r:.300}")
        if time.monotonic() >= self._report_at_s:
            self._report_at_s += REPORT_S
            self.report()

    def report(self) -> int:
        """Print the totals so far, and return the exit status."""
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        # macOS reports the peak in bytes, and Linux in KiB.
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        peak_mb = peak * unit_bytes // 10**6
        click.echo(
            f"{self._inputs} inputs: {self._unaccounted} with unaccounted rows,"
            f" {self._crashes} crashes, peak memory {peak_mb} MB"
        )
        return int(bool(self._unaccounted or self._crashes or peak_mb > MEMORY_MB_MAX))


def _fuzz_at_random(
    checks: Checks, path: Path, tally: FileTally, random: Random, until_s: float
) -> None:
    while time.monotonic() < until_s:
        data = checks.fuzz_input(random)
        tally.run("fuzz", partial(bytes, data), partial(checks.check_input, path, data))


def _fuzz_with_coverage(
    checks: Checks, path: Path, tally: FileTally, random: Random, until_s: float
) -> None:
    """Fuzz with atheris. This ends the process, because libFuzzer never returns."""
    atheris = importlib.import_module("atheris")
    corpus = path.with_name("corpus")
    corpus.mkdir()
    for number in range(CORPUS_FILES):
        (corpus / str(number)).write_bytes(checks.fuzz_input(random))
    # Let the fuzzer see which branches of the readers each input reaches.
    for function in _reader_functions():
        atheris.instrument_func(function)

    def test_one(data: bytes) -> None:
        tally.run("fuzz", partial(bytes, data), partial(checks.check_input, path, data))
        if time.monotonic() >= until_s:
            status = tally.report()
            # `os._exit` skips all clean-up, so remove the temporary directory here.
            shutil.rmtree(path.parent)
            os._exit(status)

    flags = [
        f"-max_len={checks.input_bytes_max}",
        f"-seed={random.randrange(1, 2**31)}",
        "-verbosity=0",
    ]
    atheris.Setup([sys.argv[0], str(corpus), *flags], test_one)
    atheris.Fuzz()


def _reader_functions() -> Iterator[object]:
    """Yield the functions and methods that the loaded modules of the file readers define."""
    for name, module in list(sys.modules.items()):
        if not name.startswith("dyn_cli.files."):
            continue
        members = [each for each in vars(module).values() if callable(each)]
        own = [each for each in members if getattr(each, "__module__", "") == name]
        classes = [each for each in own if isinstance(each, type)]
        methods = [method for each in classes for method in vars(each).values()]
        yield from (each for each in (*own, *methods) if hasattr(each, "__code__"))


def command_for(checks: Checks) -> click.Command:
    """Return the command that runs ``checks``."""

    @click.command()
    @click.option("--files", default=0, help="Number of generated files to check.")
    @click.option("--fuzz-minutes", default=0.0, help="How long to fuzz.")
    @click.option("--seed", default=0, help="The first seed. Each generated file has its own.")
    @click.option("--replay", type=click.Path(path_type=Path), help="Check a saved fuzzer input.")
    @click.option(
        "--failures",
        type=click.Path(path_type=Path),
        default=f"build/{checks.suffix}-failures",
        show_default=True,
        help="The directory for failing inputs.",
    )
    def main(
        files: int, fuzz_minutes: float, seed: int, replay: Path | None, failures: Path
    ) -> None:
        """Check that the reader accounts for every row. Exits with 1 if it does not."""
        if not (files or fuzz_minutes or replay):
            raise click.UsageError("give --files, --fuzz-minutes or --replay")
        tally = FileTally(failures)
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / f"input.{checks.suffix}"
            if replay:
                tally.run(
                    "replay",
                    replay.read_bytes,
                    partial(checks.check_input, path, replay.read_bytes()),
                )
            for each in range(seed, seed + files):
                tally.run(
                    f"seed-{each}", path.read_bytes, partial(checks.check_generated, path, each)
                )
            if fuzz_minutes:
                fuzz = (
                    _fuzz_with_coverage if importlib.util.find_spec("atheris") else _fuzz_at_random
                )
                fuzz(checks, path, tally, Random(seed), time.monotonic() + 60 * fuzz_minutes)
        sys.exit(tally.report())

    return main
