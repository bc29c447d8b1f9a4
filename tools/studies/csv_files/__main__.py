"""Runs the checks of the CSV reader for longer than the tests do, in one process.

    python -m studies.csv_files --files 10000
    python -m studies.csv_files --fuzz-minutes 30
    python -m studies.csv_files --replay build/csv-failures/fuzz-1234

The fuzzer is coverage-guided if atheris is installed, and mutates at random otherwise.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import resource
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random

import click

from studies.csv_files.checks import Violation, check_export, check_table
from studies.csv_files.fuzzing import INPUT_BYTES_MAX, check_input, mutated, seed_input
from studies.csv_files.tables import generate_keys, generate_table

REPORT_S = 60
MEMORY_MB_MAX = 300
SAVED_MAX = 20
"""Maximum number of failing inputs that are printed and saved."""
CORPUS_FILES = 200


class Tally:
    """Counts inputs and failures, and saves the failing inputs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._inputs = self._unaccounted = self._crashes = 0
        self._report_at_s = time.monotonic() + REPORT_S

    def run(self, name: str, data: Callable[[], bytes], check: Callable[[], None]) -> None:
        """Run one check. If it fails, save ``data`` under ``name``."""
        self._inputs += 1
        try:
            check()
        except Exception as error:  # A crash is a result of the study.
            self._unaccounted += isinstance(error, Violation)
            self._crashes += not isinstance(error, Violation)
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
        peak_mb = peak * (1 if sys.platform == "darwin" else 1024) // 10**6
        click.echo(
            f"{self._inputs} inputs: {self._unaccounted} with unaccounted rows,"
            f" {self._crashes} crashes, peak memory {peak_mb} MB"
        )
        return int(bool(self._unaccounted or self._crashes or peak_mb > MEMORY_MB_MAX))


def check_generated(path: Path, seed: int) -> None:
    """Check the file of this seed. One in five is an export."""
    random = Random(seed)
    if seed % 5:
        check_table(path, generate_table(random), random)
    else:
        check_export(path, generate_keys(random), random)


def _fuzz_at_random(path: Path, tally: Tally, random: Random, until_s: float) -> None:
    while time.monotonic() < until_s:
        data = mutated(seed_input(random), random)
        tally.run("fuzz", partial(bytes, data), partial(check_input, path, data))


def _fuzz_with_coverage(path: Path, tally: Tally, random: Random, until_s: float) -> None:
    """Fuzz with atheris. This ends the process, because libFuzzer never returns."""
    atheris = importlib.import_module("atheris")
    corpus = path.with_name("corpus")
    corpus.mkdir()
    for number in range(CORPUS_FILES):
        (corpus / str(number)).write_bytes(mutated(seed_input(random), random))
    for name, module in list(sys.modules.items()):
        if name.startswith("dyn_cli.files."):
            members = [each for each in vars(module).values() if callable(each)]
            own = [each for each in members if getattr(each, "__module__", "") == name]
            methods = [m for each in own if isinstance(each, type) for m in vars(each).values()]
            for function in (*own, *methods):
                if hasattr(function, "__code__"):
                    atheris.instrument_func(function)

    def test_one(data: bytes) -> None:
        tally.run("fuzz", partial(bytes, data), partial(check_input, path, data))
        if time.monotonic() >= until_s:
            status = tally.report()
            shutil.rmtree(path.parent)
            os._exit(status)

    flags = [f"-max_len={INPUT_BYTES_MAX}", f"-seed={random.randrange(1, 2**31)}", "-verbosity=0"]
    atheris.Setup([sys.argv[0], str(corpus), *flags], test_one)
    atheris.Fuzz()


@click.command()
@click.option("--files", default=0, help="Number of generated files to check.")
@click.option("--fuzz-minutes", default=0.0, help="How long to fuzz.")
@click.option("--seed", default=0, help="The first seed. Each generated file has its own.")
@click.option("--replay", type=click.Path(path_type=Path), help="Check a saved fuzzer input.")
@click.option(
    "--failures",
    type=click.Path(path_type=Path),
    default="build/csv-failures",
    show_default=True,
    help="The directory for failing inputs.",
)
def main(files: int, fuzz_minutes: float, seed: int, replay: Path | None, failures: Path) -> None:
    """Check that the CSV reader accounts for every row. Exits with 1 if it does not."""
    if not (files or fuzz_minutes or replay):
        raise click.UsageError("give --files, --fuzz-minutes or --replay")
    tally = Tally(failures)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "table.csv"
        if replay:
            tally.run("replay", replay.read_bytes, partial(check_input, path, replay.read_bytes()))
        for each in range(seed, seed + files):
            tally.run(f"seed-{each}", path.read_bytes, partial(check_generated, path, each))
        if fuzz_minutes:
            fuzz = _fuzz_with_coverage if importlib.util.find_spec("atheris") else _fuzz_at_random
            fuzz(path, tally, Random(seed), time.monotonic() + 60 * fuzz_minutes)
    sys.exit(tally.report())


if __name__ == "__main__":
    main()
