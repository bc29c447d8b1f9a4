"""Generated and fuzzed CSV files. `fuzzers.csv_files` runs the same checks for longer."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from fuzzers.csv_files.checks import check_export, check_table
from fuzzers.csv_files.fuzzing import check_input, mutated, seed_input
from fuzzers.csv_files.tables import generate_keys, generate_ordinary_table, generate_table
from fuzzers.file_checks import Violation

pytestmark = pytest.mark.slow

FOUND_BY_THE_STUDY = (244, 1267, 1378, 1964, 1996, 2316, 2488, 3692, 4181, 4782)


@pytest.mark.parametrize("seeds", [range(100), range(100, 200), FOUND_BY_THE_STUDY])
def test_every_row_of_a_generated_table_is_accounted_for(seeds: range, tmp_path: Path) -> None:
    for seed in seeds:
        random = Random(seed)
        check_table(tmp_path / f"{seed}.csv", generate_table(random), random)


def test_an_ordinary_table_imports_exactly_without_further_options(tmp_path: Path) -> None:
    for seed in range(150):
        random = Random(seed)
        check_table(tmp_path / f"{seed}.csv", generate_ordinary_table(random), random)


def test_a_generated_export_has_no_formula_and_imports_unchanged(tmp_path: Path) -> None:
    for seed in range(100):
        random = Random(seed)
        check_export(tmp_path / ("a.tsv" if seed % 2 else "a.csv"), generate_keys(random), random)


def test_mutated_files_are_refused_or_fully_accounted_for(tmp_path: Path) -> None:
    for seed in range(200):
        random = Random(seed)
        check_input(tmp_path / f"{seed}.csv", mutated(seed_input(random), random))


def test_the_check_notices_a_missing_row(tmp_path: Path) -> None:
    tables = (generate_table(Random(seed)) for seed in range(100))
    table = next(each for each in tables if each.damage == "long")
    table = replace(table, rows=[*table.rows, {"id": "R99K"}])
    with pytest.raises(Violation, match="R99K is neither stored nor rejected"):
        check_table(tmp_path / "a.csv", table, Random(0))
