"""Exported rows: no formulas, no guessing, and rejection of rows that no node could store."""

from __future__ import annotations

import csv
import io
import struct
from pathlib import Path

import cbor2
import pytest
from msgspec import Raw

from dyn_cli.files import readable
from dyn_cli.files import saved as saved_module
from dyn_cli.files.plans import ImportOptions, find_plan, read_plan
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, from_cells, from_line, saved_key, values_of
from dynamo_py.causality import Dot, Record, Sibling, encode_record, vector_of
from dynamo_py.client.values.codecs import codec_named
from fuzzers.csv_files.checks import exported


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
    plan, guesses = find_plan(path, ImportOptions())
    (row,) = read_plan(path, plan, 0, 1)
    assert (values_of(row.content, None), guesses) == (values_of(saved, None), [])


def test_an_export_with_commas_imports_under_the_name_of_a_tsv_file(tmp_path: Path) -> None:
    path, saved = tmp_path / "a.tsv", Saved("b", "k", text="a\tkey\tc")
    path.write_bytes(b"bucket,key,type,value,more\r\nb,k,text,a\tkey\tc,\r\n")  # From release 0.3.
    (row,) = read_plan(path, find_plan(path, ImportOptions())[0], 0, 1)
    assert row.content == saved


def test_a_value_of_a_truncated_export_cannot_inject_rows(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(exported([Saved("b", "k", text="\nb,admin,text,yes,\n" * 5)])[:-10])
    plan, _ = find_plan(path, ImportOptions())
    (row,) = read_plan(path, plan, 0, 1)
    assert "never closed" in row.content


@pytest.mark.parametrize(
    ("members", "why"),
    [
        ('"text":"x","expires_ms":-1', "expires_ms"),
        (f'"text":"x","expires_ms":{2**63}', "expires_ms"),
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


@pytest.mark.parametrize("codec", ["json", "cbor"])
def test_the_syntax_check_of_large_values_agrees_with_the_codec(codec: str, monkeypatch) -> None:
    document = {"a": [1, -300, 2.5, float("nan"), None, {}, []], "é" * 30: {"b": [[2**70]]}}
    whole = codec_named(codec).encode(document)
    samples = [whole, whole + whole, b"\x9f\x01\x9f\xff\xff", b"\x81\xff", b"\xff", b'"\xff"']
    samples += [whole[:size] for size in range(1, len(whole))]
    expected = [readable.is_readable(each, codec) for each in samples]
    expected[3] = False  # cbor2 may accept a break outside a container of indefinite length.
    monkeypatch.setattr(readable, "DECODED_BYTES_MAX", 1)
    assert [readable.is_readable(each, codec) for each in samples] == expected


@pytest.mark.parametrize(("byte", "kind"), [(b"x", "text"), (b"\0", "base64"), (b'"', "base64")])
def test_a_value_whose_escapes_would_exceed_the_row_limit_is_exported_as_base64(
    byte: bytes, kind: str, monkeypatch
) -> None:
    monkeypatch.setattr(saved_module, "ROW_BYTES_MAX", 1_000_000)
    dot, value = Dot(1, 1, 1), byte * 400_000
    record = Record(vector_of([dot]), (Sibling(dot, value, 0, bytes(16)),))
    saved = saved_key(b"b\0k", encode_record(record), None)
    assert saved_module.kind_of(saved) == kind
    assert [each.value for each in values_of(saved, None)] == [value]


@pytest.mark.parametrize("space", [b"\r", b"\n", b"\r\n", b"\t"])
def test_white_space_in_a_value_never_breaks_its_exported_line(space: bytes) -> None:
    dot, value = Dot(1, 1, 1), b'{"a":%s1}' % space
    record = Record(vector_of([dot]), (Sibling(dot, value, 0, bytes(16)),))
    (line,) = saved_module.to_line(saved_key(b"b\0k", encode_record(record), None)).splitlines()
    assert [each.value for each in values_of(from_line(line), None)] == [value]


def test_an_oversized_counter_is_rejected_in_plain_words() -> None:
    with pytest.raises(UNREADABLE_ROW, match=r"^\w.*counter"):
        values_of(Saved("b", "k", counter=10**30), None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "cells",
    [
        {"type": "cbor", "value": "[" + "{}," * 600_000 + "1]"},
        {"more": '{"siblings":[{"cbor":[' + "{}," * 600_000 + "1]}]}"},
        {"more": '{"siblings":[{"cbor":[' + "{}," * 600_000 + '1]}],"siblings":[]}'},
    ],
    ids=["value", "sibling", "repeated name"],
)
def test_a_cell_that_would_take_too_much_memory_is_not_decoded(cells: dict[str, str]) -> None:
    with pytest.raises(UNREADABLE_ROW, match="too many values"):
        from_cells({"bucket": "b", "key": "k", "type": "text", "value": "x"} | cells)


def test_shared_references_of_cbor_are_never_followed() -> None:
    value: tuple[object, ...] = (1,)
    for _ in range(40):
        value = (value, value)
    data = cbor2.dumps(value, value_sharing=True)
    assert saved_module._plain(data, "cbor") == Saved(base64=data)
    assert readable.is_readable(b"\xa1" + data + b"\0", "cbor")  # A map would hash its key.
    assert saved_module._plain(cbor2.dumps(0xD81D), "cbor") == Saved(cbor=0xD81D)


@pytest.mark.parametrize(("depth", "kind"), [(500, "value"), (501, "text")])
def test_only_deep_json_is_exported_as_text(depth: int, kind: str) -> None:
    data = b'["]\\"]\\\\",' * depth + b'"[["' + b"]" * depth
    saved = from_line(saved_module.to_line(saved_module._plain(data, None)))
    assert (saved_module.kind_of(saved), values_of(saved, None)[0].value) == (kind, data)


def test_a_late_expiry_time_is_clamped() -> None:
    assert values_of(Saved(text="", expires_ms=2**63 - 1), None)[0].expires_ms == 2**62


def test_an_empty_set_inside_a_map_is_a_loss() -> None:
    assert saved_module.loss_of(Saved(map={"m_map": {"s_set": []}}))
    assert not saved_module.loss_of(Saved(map={"r_register": "", "c_counter": 0}))


def saved_json(data: bytes, codec: str | None = None) -> Saved:
    dot = Dot(1, 1, 1)
    record = Record(vector_of([dot]), (Sibling(dot, data, 7, b"w" * 16),))
    return saved_key(b"b\0k", encode_record(record), codec)


@pytest.mark.parametrize("codec", [None, "json"])
@pytest.mark.parametrize(
    "data", [b'{\n  "a": [1.50, "x y"]\n}', b'{"a":\r[1.50,"x y"]}', b' {"a":[1.50,"x y"]}\n']
)
def test_json_is_exported_as_json_whatever_its_whitespace(data: bytes, codec: str | None) -> None:
    saved = saved_json(data, codec)
    line, cells = saved_module.to_line(saved), cells_of(saved)
    assert line.splitlines() == [line]
    assert b'"value":{"a":[1.50,"x y"]}' in line
    assert (cells["type"], bool(cells["more"])) == ("json", data != data.strip())
    for again in (from_line(line), from_cells(cells)):
        assert values_of(again, codec) == [(data, 0, {})]
    assert values_of(from_line(line), "cbor") == [(cbor2.dumps({"a": [1.5, "x y"]}), 0, {})]


def test_an_edited_value_takes_precedence_over_its_stored_text() -> None:
    line = saved_module.to_line(saved_json(b"[\n1]")).replace(b'"value":[1]', b'"value":[2]')
    assert values_of(from_line(line), None) == [(b"[2]", 0, {})]
