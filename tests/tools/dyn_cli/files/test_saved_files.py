"""Ten files mean the same in all the ways in which people, spreadsheets and programs save them."""

from __future__ import annotations

import csv
import gzip
import io
import json
from functools import partial
from itertools import pairwise

import pytest

from dyn_cli.files.plans import ImportOptions, find_plan, read_plan

TABLES = {
    "orders": [
        ["id", "customer", "price", "count", "at", "paid"],
        ["A1", "Müller", "12.50", "1", "2024-03-01T10:15:00Z", "true"],
        ["A2", "O'Brien, Ann", "-1250.00", "12", "2024-12-24T08:00:00Z", "false"],
    ],
    "people": [
        ["email", "name", "phone", "zip", "notes"],
        ["ann@example.com", "Ann Müller", "+49 351 123456", "01067", 'Likes "early" calls'],
        ["josé@example.com", "José", "0034 911 234 567", "10115", "two\nlines"],
        ["li@example.com", "Li Wei", "", "20095", ""],
    ],
    "products": [
        ["sku", "title", "price", "stock", "ean"],
        ["00123", "Screws; 4 \u00d7 40 mm", "3.49", "1200", "4006381333931"],
        ["1E5", "Café table", "149", "3", "4006381333948"],
    ],
    "sensors": [
        ["time", "sensor", "temperature", "humidity"],
        ["2024-01-01 00:00:00", "roof-1", "-3.25", "81"],
        ["2024-01-01 00:10:00", "cellar-2", "11.0", ""],
    ],
    "cities": [
        ["id", "name", "lat", "lon", "population"],
        ["2867714", "München", "48.13743", "11.57549", "1260391"],
        ["3067696", "Praha", "50.08804", "14.42076", "1165581"],
    ],
    "accounts": [
        ["Buchungstag", "Empfänger", "Betrag", "Währung", "Referenz"],
        ["01.03.2024", "Stadtwerke Köln", "-85.00", "EUR", "0001"],
        ["04.03.2024", "Bäckerei Schön", "7.80", "EUR", "0002"],
    ],
}
TEXTS = {"zip", "phone", "sku", "Referenz"}
"""Columns that are text although some of their cells look like numbers."""
DOCUMENTS = {
    "users": [
        {"id": "u1", "name": "Ann Müller", "score": 1.0, "tags": ["a"], "at": {"zip": "01067"}},
        {"id": "u2", "name": "José", "score": None, "tags": [], "at": {}},
    ],
    "events": [
        {"id": 1, "ok": True, "bytes": 12345678901234, "text": "a\r\nb"},
        {"id": 2, "ok": False, "text": 'a "quoted" }{ text'},
    ],
    "products": [{"sku": "00123", "price": 3.49}, {"sku": "00124", "title": "Café\\"}],
    "countries": [{"code": "CI", "name": "Côte d'Ivoire"}, {"code": "DE", "area": 357588.0}],
}


def number(cell: str) -> float | None:
    """The number in a cell; None for texts, and for those that begin with a zero."""
    try:
        return json.loads(cell)
    except ValueError:
        return None


def meaning(rows: list[list[str]]) -> list[dict[str, object]]:
    """What a table says."""
    header, *others = rows
    are_numbers = {
        name: name not in TEXTS and all(number(cell) is not None or not cell for cell in column)
        for name, column in zip(header, zip(*others, strict=True), strict=True)
    }
    return [
        {
            name: number(cell) if are_numbers[name] and cell not in ("true", "false") else cell
            for name, cell in zip(header, row, strict=True)
        }
        for row in others
    ]


def table(rows: list[list[str]], delimiter=",", end="\n", **options) -> str:
    """A table as text."""
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, lineterminator=end, **options).writerows(rows)
    return text.getvalue()


def with_commas(rows: list[list[str]]) -> list[list[str]]:
    """The numbers with decimal commas."""
    return [
        [cell.replace(".", ",") if isinstance(number(cell), float) else cell for cell in row]
        for row in rows
    ]


def in_columns(rows: list[list[str]], *, after: str = "") -> list[list[str]]:
    """With something after each text."""
    header, *others = rows
    return [header, *([c + after if c and number(c) is None else c for c in r] for r in others)]


SAVED_TABLES = {
    "as it is": lambda rows: table(rows).encode(),
    "byte-order mark": lambda rows: table(rows).encode("utf-8-sig"),
    "UTF-16": lambda rows: table(rows).encode("utf-16"),
    "UTF-16 without a mark": lambda rows: table(rows).encode("utf-16-le"),
    "Windows": lambda rows: table(rows, end="\r\n").encode("cp1252"),
    "old Mac": lambda rows: table(rows, end="\r", quoting=csv.QUOTE_ALL).encode(),
    "compressed": lambda rows: gzip.compress(table(rows).encode()),
    "semicolons": lambda rows: table(with_commas(rows), ";", "\r\n").encode("cp1252"),
    "sep=;": lambda rows: b"sep=;\r\n" + table(with_commas(rows), ";", "\r\n").encode(),
    "tabs": lambda rows: table(rows, "\t").encode(),
    "titles": lambda rows: b"Report of 2024\n\nby Ann,,,,\n" + table(rows).encode(),
    "blank lines": lambda rows: table(
        [each for row in rows for each in (row, [], [""] * 4)]
    ).encode(),
    "empty columns": lambda rows: table([[*row, "", ""] for row in rows]).encode(),
    "NUL after texts": lambda rows: table(in_columns(rows, after="\0\0")).encode(),
    "all in quotes": lambda rows: table(rows, quoting=csv.QUOTE_ALL).encode(),
    "spaces after commas": lambda rows: (
        table(rows, quoting=csv.QUOTE_ALL).replace('","', '", "').encode()
    ),
}
SAVED_DOCUMENTS = {
    "lines": lambda rows: "\n".join(map(json.dumps, rows)).encode(),
    "lines of Windows": lambda rows: "\r\n".join(map(json.dumps, rows)).encode("utf-8-sig"),
    "array": lambda rows: json.dumps(rows, ensure_ascii=False).encode(),
    "array over lines": lambda rows: json.dumps(rows, ensure_ascii=False, indent=2).encode(),
    "UTF-16": lambda rows: json.dumps(rows, ensure_ascii=False, indent=2).encode("utf-16"),
    "Windows": lambda rows: json.dumps(rows, ensure_ascii=False, indent=2).encode("cp1252"),
    "compressed": lambda rows: gzip.compress(json.dumps(rows).encode()),
    "one after the other": lambda rows: "\n".join(
        map(partial(json.dumps, indent=1), rows)
    ).encode(),
}


def read(path, data: bytes) -> list[object]:
    """The rows of a file, read again after each of them."""
    path.write_bytes(data)
    plan, _ = find_plan(path, ImportOptions())
    rows = list(read_plan(path, plan, 0, 1))
    for row, following in pairwise(rows):
        again = next(read_plan(path, plan, row.end, 1))
        assert again.content == following.content
    return [json.loads(row.content.document) for row in rows]


@pytest.mark.parametrize("way", SAVED_TABLES)
@pytest.mark.parametrize("name", TABLES)
def test_a_table_means_the_same_however_it_was_saved(name, way, tmp_path):
    assert read(tmp_path / "a.csv", SAVED_TABLES[way](TABLES[name])) == meaning(TABLES[name])


@pytest.mark.parametrize("way", SAVED_DOCUMENTS)
@pytest.mark.parametrize("name", DOCUMENTS)
def test_objects_mean_the_same_however_they_were_saved(name, way, tmp_path):
    assert read(tmp_path / "a.json", SAVED_DOCUMENTS[way](DOCUMENTS[name])) == DOCUMENTS[name]


@pytest.mark.parametrize(
    "cell",
    ["1,250.00", "\u221235.10", "(35.10)", "35.10-", "$12.50", "\uff11\uff12", "n/a", "1 250"],
)
def test_a_column_that_is_text_for_one_cell_is_named_with_it(cell, tmp_path):
    path = tmp_path / "a.csv"
    path.write_text(table([["id", "zip", "price"], ["a", "01067", "1"], ["b", "10115", cell]]))
    _, guesses = find_plan(path, ImportOptions())
    assert guesses == [f"price as text, since line 3 has {cell}"]
