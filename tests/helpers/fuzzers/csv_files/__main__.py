"""Runs the checks of the CSV reader for longer than the tests do, in one process.

    PYTHONPATH=tests/helpers python -m fuzzers.csv_files --files 10000
    PYTHONPATH=tests/helpers python -m fuzzers.csv_files --fuzz-minutes 30
    PYTHONPATH=tests/helpers python -m fuzzers.csv_files --replay build/csv-failures/fuzz-1234

The fuzzer is coverage-guided if atheris is installed, and mutates at random otherwise.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

from fuzzers.csv_files.checks import check_export, check_table
from fuzzers.csv_files.fuzzing import INPUT_BYTES_MAX, check_input, mutated, seed_input
from fuzzers.csv_files.tables import generate_keys, generate_ordinary_table, generate_table
from fuzzers.file_checks import Checks, command_for


def check_generated(path: Path, seed: int) -> None:
    """Check the file for this seed. One seed in five gives an export, and one an ordinary table."""
    random = Random(seed)
    if seed % 5 == 0:
        check_export(path, generate_keys(random), random)
    elif seed % 5 == 1:
        check_table(path, generate_ordinary_table(random), random)
    else:
        check_table(path, generate_table(random), random)


def _fuzz_input(random: Random) -> bytes:
    return mutated(seed_input(random), random)


if __name__ == "__main__":
    command_for(Checks("csv", check_generated, _fuzz_input, check_input, INPUT_BYTES_MAX))()
