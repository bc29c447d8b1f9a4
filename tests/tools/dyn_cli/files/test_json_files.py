"""An import accounts for every row and every field of a JSON file."""

from __future__ import annotations

import gzip
import io
import json
import tracemalloc
from decimal import Decimal
from random import Random

import cbor2
import pytest

from dyn_cli.files import json_values
from dyn_cli.files.columns import choose_columns, key_and_value
from dyn_cli.files.json import reader as json_file
from dyn_cli.files.json.reader import CUT_OFF, MORE_PAGES, Shape, Splitter
from dyn_cli.files.plans import ImportOptions, find_plan, read_plan
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, values_of
from dyn_cli.files.stream import ROW_TOO_LARGE
from dyn_cli.framework.failures import Refused
from dynamo_py.errors import InvalidRequest
from fuzzers import json_files

OID = "65a1b2c3d4e5f60718293a4b"


@pytest.fixture
def imported(tmp_path):
    """Return the values that an import stores by key, and the reasons for rejected rows."""

    def run(data, *, codec=None, name="rows.json", **options):
        path, wishes = tmp_path / name, ImportOptions(**options)
        path.write_bytes(data if isinstance(data, bytes) else data.encode())
        plan, run.guesses = find_plan(path, wishes)
        columns = choose_columns(path, plan, wishes)
        stored, reasons = {}, []
        for row in read_plan(path, plan, 0, 1):
            try:
                if isinstance(row.content, str):
                    raise InvalidRequest(row.content)
                if isinstance(row.content, Saved):
                    key, value = row.content.key_bytes, values_of(row.content, codec)[0].value
                else:
                    key, value = key_and_value(row.content, columns, codec)
                stored[key.decode()] = cbor2.loads(value) if codec == "cbor" else value.decode()
            except UNREADABLE_ROW as error:
                reasons.append(str(error))
        return stored, reasons

    return run


@pytest.fixture
def small_buffers(monkeypatch):
    """Let small files cross the borders of buffers."""
    monkeypatch.setattr(json_file, "CHUNK_BYTES", 61)
    monkeypatch.setattr(json_file, "_PEEK_BYTES", 300)


# --- generated files ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 120])
def test_generated_files_are_accounted_for(first, tmp_path, request):
    if first:
        request.getfixturevalue("small_buffers")
    for seed in range(first, first + 60):
        json_files.check_generated(tmp_path / f"{seed}.json", seed)


@pytest.mark.slow
@pytest.mark.usefixtures("small_buffers")
def test_no_text_of_a_mutated_file_is_skipped(tmp_path):
    for seed in range(100):
        json_files.check_input(tmp_path / f"{seed}.json", json_files.fuzz_input(Random(seed)))


# --- no field is dropped --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rows", "key"),
    [
        (['{"id":1,"value":5}', '{"id":2,"value":7,"unit":"kg"}'], "id"),
        (['{"key":"pe","value":"PE","text":"Peru"}'], "key"),
        (['{"key":"home","text":"Welcome","counter":41}'], None),
        (['{"key":"a","text":"x"}', '{"key":"b","text":"y","author":"Ann"}'], None),
        (['{"key":"a"}'], None),
        (['{"note":"no key"}', '{"id":1,"a":1,"a":2}'], "id"),
    ],
)
def test_whole_rows_are_stored_whatever_the_first_row_looks_like(imported, rows, key):
    stored, _ = imported("\n".join(rows), key=key)
    assert list(stored.values()) == [row for row in rows if "no key" not in row]


@pytest.mark.parametrize("key", ["id", "key"])
def test_a_late_row_with_more_fields_is_rejected_with_the_option_that_stores_it(imported, key):
    last = f'{{"{key}":"last","value":7,"unit":"kg"}}'
    text = "".join(f'{{"{key}":"k{n}","value":{n}}}\n' for n in range(1000)) + last
    stored, (reason,) = imported(text, key=key)
    assert (len(stored), stored["k5"]) == (1000, "5")
    assert "--value . stores whole rows" in reason
    assert imported(text, key=key, value=".")[0]["last"] == last


@pytest.mark.parametrize("count", [2, 1000])
@pytest.mark.parametrize("other", ['"note":"x"', '"text":"x"', '"note":1,"note":2'])
def test_naming_the_value_drops_the_other_fields_of_any_row(imported, count, other):
    text = '{"key":"a","value":"x"}\n' * count + f'{{"key":"c","value":[3, 4],{other}}}'
    assert "--value value only that column" in imported(text)[1][0]
    assert imported(text, value="value") == ({"a": '"x"', "c": "[3, 4]"}, [])


def test_naming_the_value_still_reads_all_kinds_of_exported_rows(imported):
    text = '{"key":"a","value":1}\n{"key":"b","text":"x"}\n{"key":"c","value":1,"value":2,"n":1}'
    stored, (reason,) = imported(text + '\n{"key":"d","value":4}', value="value")
    assert stored == {"a": "1", "b": "x", "d": "4"}
    assert "more than once" in reason


def test_a_carriage_return_in_the_first_row_is_not_a_line_break(imported):
    assert imported('{"key":"a","value":{"a":\r1}}\n') == ({"a": '{"a":\r1}'}, [])
    stored, reasons = imported('{"id":1}\r{"id":"2}\r{"id":3}\r', key="id")
    assert (list(stored), len(reasons)) == (["1", "3"], 1)


@pytest.mark.parametrize(
    ("text", "unwrap", "message"),
    [
        ("[{}]", "dynamodb", "has only empty objects$"),
        ("[{}]", "mongodb", "has only empty objects$"),
        ("[{}]", None, "has no columns$"),
        ('{}\n{"id":1}', "dynamodb", "line 2: it is not a DynamoDB item"),
    ],
)
def test_a_file_without_columns_is_refused_in_plain_words(imported, text, unwrap, message):
    with pytest.raises(Refused, match=message):
        imported(text, unwrap=unwrap)


@pytest.mark.parametrize(
    "row",
    [
        '"text":"x","counter":1',
        '"text":"x","text":"y"',
        '"map":{"n_counter":1,"n_counter":2}',
        '"text":"x","siblings":[{"text":"y","value":1}]',
        '"text":"x","siblings":[{"text":"y","siblings":[{"text":"z"}]}]',
    ],
)
def test_an_exported_row_is_rejected_rather_than_stored_in_part(imported, row):
    text = f'{{"key":"a","text":"x"}}\n{{"key":"b",{row}}}\n{{"key":"c","value":{{"a":1,"a":2}}}}'
    stored, reasons = imported(text)
    assert (stored, len(reasons)) == ({"a": "x", "c": '{"a":1,"a":2}'}, 1)


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ('{"id":2,"\\u0069d":3,"v":1}', {}),
        ('{"id":2,"v":1,"v":2}', {"value": "v"}),
        ('{"id":2,"v":{"a":1,"a":2}}', {"codec": "cbor"}),
    ],
)
def test_a_repeated_name_is_rejected_if_one_of_its_values_would_be_lost(imported, row, options):
    stored, (reason,) = imported(f'{{"id":1,"v":0,"q\\"":0}}\n{row}', key="id", **options)
    assert list(stored) == ["1"]
    assert "occurs more than once" in reason


def test_numbers_keep_their_values_in_cbor(imported):
    floats = ["0.1", "1.250", "0.10000000000000001", "1E+300"]
    decimals = ["1." + "3" * 37, "1e400", "1e-400", "9007199254740993.0"]
    numbers = ",".join([str(2**70), *floats, *decimals])
    wanted = [2**70, *map(float, floats), *map(Decimal, decimals)]
    for text in (f'{{"key":"a","value":[{numbers}]}}', f'{{"id":"a","value":[{numbers}]}}'):
        stored, _ = imported(text, codec="cbor", key=text.split('"')[1])
        assert [(type(each), each) for each in stored["a"]] == [(type(n), n) for n in wanted]


def test_a_long_string_is_stored_as_its_text(imported):
    text = 'é\\"😀\n' * 20_000
    assert imported(json.dumps({"id": 1, "v": text}), key="id", value="v") == ({"1": text}, [])


# --- keys -----------------------------------------------------------------------------------------


def test_a_key_or_value_may_be_a_path_unless_a_column_has_that_name(imported):
    row = '{"a":{"b":"inner","c.d":{"e":5}},"a.b":"outer","x,y":"comma"}'
    assert list(imported(row, key="a.b")[0]) == ["outer"]
    assert list(imported(row, key="x,y")[0]) == ["comma"]
    assert imported(row, key="a.c.d.e", value="a.c.d")[0] == {"5": '{"e":5}'}
    assert "--key a.b" in imported(row, key="a")[1][0]
    with pytest.raises(Refused, match=r"did you mean user\.name"):
        imported('{"user":{"name":"Ann"}}', key="user.nmae")


def test_a_key_of_several_columns_is_unambiguous(imported):
    stored, _ = imported("a,b\nx/y,z\nx,y/z\nx%2Fy,z\n", name="rows.csv", key="a,b")
    assert list(stored) == ["x%2Fy/z", "x/y/z", "x%252Fy/z"]


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ('{"bbox":[0,1],"crs":{"a":{},"b":{}},"features":[{"id":"a"}]}', '.["features"][]'),
        ('{"schema":{"fields":[{"name":"identifier"}]},"data":[{"id":1}]}', '.["data"][]'),
        ('{"took":1,"hits":{"total":1,"hits":[{"id":1}]}}', '.["hits"]["hits"][]'),
        ('{"ann":{"id":1},"bob":{"id":2}}', "to_entries[]"),
        ('{"Items":[{"id":1}],"Count":1}', '.["Items"][]'),
    ],
)
def test_the_advice_for_one_object_names_the_member_with_the_rows(imported, text, rows):
    with pytest.raises(Refused) as refusal:
        imported(text, key="id")
    assert f"jq -c '{rows}' " in str(refusal.value)


# --- MongoDB --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("annotated", "plain"),
    [
        ('{"$numberInt":"7"}', "7"),
        ('{ "$numberLong" : "9223372036854775807" }', "9223372036854775807"),
        ('{"$numberDouble":"-0.0"}', "-0.0"),
        ('{"$numberDecimal":"1.0E+400"}', "1.0E+400"),
        ('{"$date":"2024-01-12T10:00:00.12Z"}', '"2024-01-12T10:00:00.12Z"'),
        ('{"$date":{"$numberLong":"1705053600120"}}', '"2024-01-12T10:00:00.12Z"'),
        ('{"$date":1705053600000}', '"2024-01-12T10:00:00Z"'),
        ('{"$date":{"$numberLong":"-1000"}}', '"1969-12-31T23:59:59Z"'),
        ('{"$binary":{"base64":"AP8=","subType":"00"}}', '"AP8="'),
        ('{"$binary":"AP8=","$type":"00"}', '"AP8="'),
        (
            '{"$binary":{"base64":"c//SZESzTGmQ6OfR38A11A==","subType":"04"}}',
            '"73ffd264-44b3-4c69-90e8-e7d1dfc035d4"',
        ),
        (f'[{{"$ref":"a","$id":{{"$oid":"{OID}"}}}}]', f'[{{"$ref":"a","$id":"{OID}"}}]'),
        ('{"$numberDouble":"NaN"}', None),
        ('{"$date":{"$numberLong":"999999999999999999"}}', None),
        ('{"$binary":{"base64":"AP8=","subType":"80"}}', None),
        ('{"$timestamp":{"t":5,"i":1}}', None),
        ('{"$numberInt":"1","unit":"kg"}', None),
        ('{"$numberInt":"1","$numberInt":"2"}', None),
        ('{"$oid":"mine"}', None),
        ('"{\\"$numberInt\\":\\"1\\"}"', None),
    ],
)
def test_mongodb_annotations_are_removed_if_no_value_changes(imported, annotated, plain):
    stored, _ = imported(f'{{"_id":{{"$oid":"{OID}"}},"v":{annotated}}}')
    assert stored == {OID: f'{{"_id":"{OID}","v":{plain or annotated}}}'}
    assert imported.guesses == ["MongoDB's JSON, with its type annotations removed (--unwrap)"]


def test_the_option_settles_whether_annotations_are_removed(imported):
    row = f'{{"_id":{{"$oid":"{OID}"}}}}'
    assert imported(row, key="_id.$oid")[0] == {OID: f'{{"_id":"{OID}"}}'}
    assert imported(row, key="_id.$oid", unwrap="none")[0] == {OID: row}
    row = '{"id":1,"at":{"$date":"today"}}'
    assert imported(row, key="id")[0] == {"1": row}
    assert imported.guesses == ["MongoDB's type annotations as written (--unwrap)"]
    assert imported(row, key="id", unwrap="mongodb")[0] == {"1": '{"id":1,"at":"today"}'}


def test_the_default_key_is_key_and_otherwise_id(imported):
    assert list(imported('{"_id":"ann","n":1}')[0]) == ["ann"]
    assert list(imported('{"_id":"ann","key":"k"}')[0]) == ["k"]


@pytest.mark.parametrize("form", ['"%024d"', '{"$oid":"%024d"}'])
def test_documents_do_not_replace_each_other_under_a_default_key(imported, form):
    text = "".join(f'{{"_id":{form % n},"key":"k"}}\n' for n in range(2))
    with pytest.raises(Refused, match="--key _id"):
        imported(text)
    assert len(imported(text, key="_id")[0]) == 2
    assert list(imported(text, key="key")[0]) == ["k"]


def test_a_document_with_the_first_annotation_after_the_sample_is_rejected(imported):
    last = '{"_id":"last","n":{"$numberLong":"7"}}'
    text = "".join(f'{{"_id":{n}}}\n' for n in range(1000)) + last
    stored, (reason,) = imported(text)
    assert len(stored) == 1000
    assert "--unwrap mongodb" in reason
    assert imported(text, unwrap="mongodb")[0]["last"] == '{"_id":"last","n":7}'
    assert imported(text, unwrap="none")[0]["last"] == last


# --- DynamoDB -------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", ["id", "id.S", "Item.id", "Item.id.S"])
def test_an_export_from_dynamodb_is_unwrapped(imported, key):
    digits = "9" * 38
    item = {
        "id": {"S": "ann"},
        "n": {"NS": [digits, "+.5", "007"]},
        "m": {"M": {"S": {"L": [{"NULL": True}, {"BOOL": False}, {"BS": ["AP8="]}]}}},
    }
    data = gzip.compress(json.dumps({"Item": item}).encode())
    stored, _ = imported(data, name="a.json.gz", key=key)
    assert stored == {
        "ann": f'{{"id":"ann","n":[{digits},0.5,7],"m":{{"S":[null,false,["AP8="]]}}}}'
    }


@pytest.mark.parametrize("row", ['{"id":1,"size":{"S":"small"}}', '{"Item":{"name":"pen"},"id":1}'])
def test_data_that_only_resembles_dynamodb_items_is_stored_as_written(imported, row):
    assert imported(row, key="id") == ({"1": row}, [])


def page(ids, indent=4, **members):
    items = [{"id": {"N": str(each)}} for each in ids]
    return json.dumps({"ConsumedCapacity": None, "Items": items, **members}, indent=indent) + "\n"


@pytest.mark.parametrize("indent", [None, 4])
@pytest.mark.parametrize("more", [{"NextToken": "x"}, {"LastEvaluatedKey": {"id": {"N": "2"}}}])
def test_a_scan_is_incomplete_if_its_last_page_names_a_next_one(imported, indent, more):
    first = page([1, 2], indent, Count=2, **more)
    assert imported(first, key="id") == ({"1": '{"id":1}', "2": '{"id":2}'}, [MORE_PAGES])
    stored, reasons = imported(first + page([], indent, **more) + page([3], indent), key="id")
    assert (list(stored), reasons) == (["1", "2", "3"], [])


def test_an_unknown_member_of_a_page_is_reported(imported):
    assert "'owner'" in imported(page([1], owner="Ann"), key="id")[1][0]


def test_a_table_with_a_sort_key_needs_both_parts_of_its_key(imported):
    text = "\n".join(f'{{"Item":{{"pk":{{"S":"a"}},"sk":{{"N":"{n}"}}}}}}' for n in range(2))
    with pytest.raises(Refused, match="--key pk,SORT_KEY"):
        imported(text, key="pk")
    assert list(imported(text, key="pk,sk")[0]) == ["a/0", "a/1"]


# --- damage ---------------------------------------------------------------------------------------

KIDS = '"kids":[{"id":7},{"id":8},{"id":9}]'
SHAPES = {"lines": ("", "\n", "\n"), "array": ("[\n", ",\n", "\n]"), "compact": ("[", ",", "]")}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(
    "broken",
    [
        '{"id":2,"v":"x}',
        '{"id":2,"a":[{"v":"x}],"b":1}',
        '{"id":2,"kid"{"id":7}}',
        f'{{"id":2,"v":"x,{KIDS}}}',
        f'{{"id":2,{KIDS}',
        f'"id":2,{KIDS}}}',
        f'{{"id":2,{KIDS.replace("[", "")}}}',
        f'{{"id":2,{KIDS.replace("]", "")}}}',
        f'{{"id":2,"v":NaN,{KIDS}}}',
        '{"id":2,"v":"\\ud800"}',
        '{"id":2,"v":"\udcff","w":"é"}',
        '{"id":2,"v":' + "[" * 5000 + "]" * 5000 + "}",
        '{"id":2,"w":' + "[" * 1001 + "]" * 1001 + "}",
        "null",
        "[1,2]",
    ],
    ids=lambda text: ascii(text[:40]),
)
def test_a_broken_element_is_rejected_and_the_next_one_is_read(imported, shape, broken):
    head, between, tail = SHAPES[shape]
    text = head + between.join(['{"id":1}', broken, '{"id":3}', '{"id":4}']) + tail
    stored, reasons = imported(text.encode(errors="surrogateescape"), key="id", encoding="utf-8")
    assert (list(stored), len(reasons)) == (["1", "3", "4"], 1)


def test_the_rest_of_a_broken_line_is_no_row_of_its_own(imported):
    stored, reasons = imported('{"id":1}\n{"id":2,"a":1},{"id":7}]}\n{"id":3}{"id":4}', key="id")
    assert (list(stored), len(reasons)) == (["1", "3", "4"], 1)


@pytest.mark.parametrize("number", ["9" * 5000, "1e" + "9" * 30, "[" * 200 + "]" * 200], ids=len)
def test_a_value_that_cbor_cannot_hold_is_rejected(imported, number):
    for text in (f'{{"key":"a","value":{number}}}', f'{{"key":"a","n":{number}}}'):
        stored, reasons = imported(text, codec="cbor")
        assert (stored, len(reasons)) == ({}, 1)


@pytest.mark.parametrize("rest", ["", ",", f',{{"id":2,{KIDS[:-4]}'])
def test_an_array_that_is_cut_off_is_reported(imported, rest):
    stored, reasons = imported('[{"id":1}' + rest, key="id")
    assert (list(stored), reasons[-1]) == (["1"], CUT_OFF)


def test_inner_objects_at_the_start_of_a_line_are_no_rows(imported):
    rows = [{"id": n, "kids": [{"id": 7}, {"id": 8}]} for n in range(2)]
    stored, reasons = imported(json.dumps(rows, indent=0), key="id")
    assert (list(map(json.loads, stored.values())), reasons) == (rows, [])


def test_a_compressed_file_that_is_cut_off_is_refused(imported):
    data = gzip.compress(json.dumps([{"id": n} for n in range(1000)]).encode())[:-50]
    with pytest.raises(Refused, match="not complete"):
        imported(data, name="a.json.gz", key="id", encoding="utf-8")


# --- limits ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("huge", ['"' + "x" * 6_000_000 + '"', " " * 6_000_000 + "1"], ids=len)
def test_a_huge_row_is_skipped_without_being_kept(shape, huge, monkeypatch):
    monkeypatch.setattr(json_file, "ROW_BYTES_MAX", 1024 * 1024)
    head, between, tail = SHAPES[shape]
    text = head + between.join(['{"id":1}', f'{{"v":{huge},{KIDS}}}', '{"id":3}']) + tail
    splitter = Splitter(io.BytesIO(text.encode()), Shape(shape == "lines"))
    tracemalloc.start()
    try:
        one, two, three = splitter.lines(0) if shape == "lines" else splitter.elements()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (one.text, two.fault, three.text) == (b'{"id":1}', ROW_TOO_LARGE, b'{"id":3}')
    assert peak_bytes < 3_000_000


@pytest.mark.parametrize("padding", [0, 600_000])
def test_a_row_of_any_size_is_rejected_if_it_is_too_deep(padding, imported):
    rows = [
        f'{{"id":{depth},"a":"{"[" * padding}","b":{"[" * (depth - 1)}{"]" * (depth - 1)}}}\n'
        for depth in (2, 1000, 1001)
    ]
    stored, reasons = imported("".join(rows), name="rows.jsonl", key="id")
    assert (list(stored), reasons) == (["2", "1000"], [json_values.TOO_DEEP])


def test_a_large_row_is_held_once():
    document = ('{"id":1,"a":{"b":"😀' + "x" * 8_000_000 + '"}}').encode()
    tracemalloc.start()
    try:
        inner = json_values.members_of(json_values.members_of(document)["a"])
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(inner["b"]) == 8_000_006
    assert peak_bytes < len(document) // 2


@pytest.mark.slow
def test_rows_that_would_take_too_much_memory_are_not_decoded(monkeypatch):
    monkeypatch.setattr(json_values, "MEMBERS_MAX", 1000)
    with pytest.raises(InvalidRequest, match="more than 1000 members"):
        json_values.members_of(json.dumps(dict.fromkeys(range(60_000))).encode())
    values = "{}," * 1_000_000
    with pytest.raises(InvalidRequest, match="too many values"):
        json_values.cbor_of(f"[{values}1]".encode())
    assert cbor2.loads(json_values.cbor_of(f'"{values}"'.encode())) == values


@pytest.mark.parametrize("shape", [Shape(), Shape(has_lines=True), Shape(indent=0)], ids=repr)
@pytest.mark.parametrize(
    "unit", [b'{"a":[\n', b'{"a":[1,\n', b'{"a":1,', b'{"a":"x},{"a":1},', b'{},{"a":[\n']
)
def test_the_work_grows_linearly_with_the_damage(shape, unit, monkeypatch):
    pattern, steps = json_file._TO_BRACKET, []

    class Counted:
        @staticmethod
        def match(data, at):
            steps[-1] += 1
            return pattern.match(data, at)

    monkeypatch.setattr(json_file, "_TO_BRACKET", Counted)
    for count in (100, 400):
        steps.append(0)
        splitter = Splitter(io.BytesIO(unit * count), shape)
        assert list(splitter.lines(0) if shape.has_lines else splitter.elements())
    assert steps[1] < 5 * steps[0]
