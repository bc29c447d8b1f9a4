"""Exported rows: no formulas, no guessing, and rejection of rows that no node could store."""

from __future__ import annotations

import csv
import io
import struct
from pathlib import Path

import pytest
from msgspec import Raw

from dyn_cli.files.plans import Wishes, find_plan, read_plan
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, from_cells, from_line, values_of
from studies.csv_files.checks import exported


def cells_of(saved: Saved) -> dict[str, str]:
    return next(csv.DictReader(io.StringIO(exported([saved]).decode(), newline="")))


@pytest.mark.parametrize("text", ["=1+1", "@SUM(A1)", "+1", "-2+3", " =1", "\t1", "\uff1d1"])
def test_a_cell_that_could_be_a_formula_is_escaped_and_restored(text: str) -> None:
    saved = Saved(text, text, text=text)
    cells = cells_of(saved)
    assert {cells["bucket"], cells["key"], cells["value"]} == {f"'{text}"}
    assert from_cells(cells) == saved
    assert from_cells(cells | {"value": text}) == saved  # A spreadsheet dropped the apostrophe.


def test_apostrophes_and_negative_numbers_are_exported_as_they_are() -> None:
    assert list(cells_of(Saved("b", "'=1", value=Raw(b"-5"))).values()) == [
        *("b", "'=1", "json", "-5", "")
    ]


@pytest.mark.parametrize(
    "text",
    [struct.pack("<4q", 1, 2, 3, 4).decode() * 20, "2024-01-01 | key | started\n" * 12_000],
    ids=["packed numbers", "log"],
)
def test_an_export_is_recognized_whatever_its_values(text: str, tmp_path: Path) -> None:
    path, saved = tmp_path / "a.csv", Saved("b", "k", text=text)
    path.write_bytes(exported([saved]))
    plan, guesses = find_plan(path, Wishes())
    assert ([row.content for row in read_plan(path, plan, 0, 1)], guesses) == ([saved], [])


def test_a_value_of_a_truncated_export_cannot_inject_rows(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(exported([Saved("b", "k", text="\nb,admin,text,yes,\n" * 5)])[:-10])
    plan, _ = find_plan(path, Wishes())
    (row,) = read_plan(path, plan, 0, 1)
    assert "never closed" in row.content


@pytest.mark.parametrize(
    ("members", "why"),
    [
        ('"text":"x","expires_ms":-1', "expires_ms"),
        (f'"text":"x","expires_ms":{2**63 - 1}', "expires_ms"),
        ('"text":"x","siblings":[{"text":"y","expires_ms":-1}]', "expires_ms"),
        ('"map":{"address_map":5}', "inner map"),
        ('"map":{"on_flag":"no"}', "flag"),
        (f'"counter":{10**30}', "counter"),
        ('"text":"x","counter":1', "more than one value"),
        ('"text":"x","siblings":[{"key":"other","text":"y"}]', "sibling"),
        ('"text":"x","fields":{"type":"set"}', "not a counter, set or map"),
        ('"text":"x","bucket":"a\\u0000b"', "bucket's name"),
    ],
)
def test_a_row_that_cannot_be_stored_as_it_is_gets_a_reason(members: str, why: str) -> None:
    with pytest.raises(UNREADABLE_ROW, match=why):
        values_of(from_line(f'{{"key":"k",{members}}}'.encode()), None)
