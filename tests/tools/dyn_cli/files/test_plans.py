"""Files are read as people, spreadsheets and other programs save them."""

from __future__ import annotations

import gzip
import json

import pytest

from dyn_cli.files.columns import choose_columns
from dyn_cli.files.plans import ImportOptions, find_plan, read_plan
from dyn_cli.files.rows import Fields
from dyn_cli.framework.failures import Refused

ORDERS = """id,customer,price,zip,date
A1,Müller,12.50,01067,2024-03-01
A2,"O'Brien, Ann",1250,10115,2024-12-24
"""
CITIES = '[\n {"id": "Zürich",\n  "area": 87.9},\n {"id": "Łódź]", "area": 293}\n]'


def read(path, data, **wishes):
    """The rows of a file with these bytes; a row that cannot be read is its line and the reason."""
    path.write_bytes(data)
    plan, _ = find_plan(path, ImportOptions(**wishes))
    return [
        json.loads(row.content.document)
        if isinstance(row.content, Fields)
        else (row.line, row.content)
        for row in read_plan(path, plan, 0, 1)
    ]


def test_bad_rows_are_named_and_hide_no_others(tmp_path):
    data = b'id,name\n1,J\xc3\xb6rg\n2\n3,"Bob\n4,Eve\n5,\xff\n6,"two\nlines"\n'
    one, short, quote, four, no_text, six = read(tmp_path / "a.csv", data)
    assert (one["id"], four["id"], six["name"]) == (1, 4, "two\nlines")
    assert short == (3, "it has 1 cell, and the header has 2")
    assert quote[0] == 4
    assert no_text[0] == 6
    assert no_text[1].startswith("it has bytes that are no text in UTF-8")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "cp1250"])
def test_arrays_and_objects_over_several_lines_are_read(encoding, tmp_path):
    wishes = {"encoding": "cp1250"} if encoding == "cp1250" else {}
    rows = read(tmp_path / "cities.json", CITIES.encode(encoding), **wishes)
    assert rows == json.loads(CITIES)


def test_an_unclear_code_page_is_asked_for(tmp_path):
    with pytest.raises(Refused, match="--encoding cp1250"):
        read(tmp_path / "a.csv", "id,name\n1,Wałbrzych\n".encode("cp1250"))
    rows = read(tmp_path / "a.csv", "id,name\n1,Wałbrzych\n".encode("cp1250"), encoding="cp1250")
    assert rows == [{"id": 1, "name": "Wałbrzych"}]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "is empty"),
        (b"PK\x03\x04 workbook", "save it as CSV"),
        (b"REDIS0011", "redis-server --dir"),
        (gzip.compress(b"id\n1\n" * 1000)[:-9], "not complete"),
        (b"\0\1\2" * 100, "NUL"),
    ],
    ids=["empty", "workbook", "snapshot", "cut off", "no text"],
)
def test_a_file_of_another_kind_is_named(data, why, tmp_path):
    with pytest.raises(Refused, match=why):
        read(tmp_path / "a.csv", data)


def test_a_column_that_is_not_there_is_refused_with_the_nearest_one(tmp_path):
    path = tmp_path / "orders.csv"
    path.write_text(ORDERS)
    plan, _ = find_plan(path, ImportOptions())
    for wishes in (ImportOptions(key="customr"), ImportOptions(key="id", value="Customer")):
        with pytest.raises(Refused, match="did you mean customer"):
            choose_columns(path, plan, wishes)
    with pytest.raises(Refused, match=r"--key: .* has id, customer, price.* --columns"):
        choose_columns(path, plan, ImportOptions())


def test_one_object_that_has_all_rows_says_how_to_get_at_them(tmp_path):
    path = tmp_path / "all.json"
    path.write_text('{"people": [{"id": 1}, {"id": 2}]}')
    plan, _ = find_plan(path, ImportOptions())
    with pytest.raises(Refused, match=r"jq -c '.\[\"people\"\]\[\]'"):
        choose_columns(path, plan, ImportOptions(key="id"))


@pytest.mark.slow
@pytest.mark.parametrize("between", ["\n", ",\n"])
def test_objects_may_be_larger_than_what_is_read_at_once(between, tmp_path):
    rows = [{"id": number, "text": "\\" * 3_000_000} for number in range(2)]
    text = between.join(map(json.dumps, rows))
    assert read(tmp_path / "large.json", f"[{text}]".encode()) == rows
    assert read(tmp_path / "large.json", text.encode()) == rows


def test_a_table_with_a_type_and_a_value_may_be_the_users_own(tmp_path):
    rows = read(tmp_path / "settings.csv", b"key,type,value\nsize,number,7\n")
    assert rows == [{"key": "size", "type": "number", "value": 7}]
