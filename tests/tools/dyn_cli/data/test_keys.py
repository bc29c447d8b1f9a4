"""`get`, `put`, `delete` and `scan`."""

from __future__ import annotations

import io
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio

from dyn_cli.data.buckets import _check_exists
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.main import error_document, run
from dynamo_py import BucketProperties
from dynamo_py.client.results import Context, Fetched, Hinted, Sibling, Stored
from dynamo_py.errors import ConditionFailed, DeadlineExceeded

CONTEXT = Context(b"\xfb\xff?")
CONTEXT_TEXT = "-_8_"


class FakeBucket:
    """Returns prepared results, and records its calls."""

    def __init__(self) -> None:
        self.name = ""
        self.asked: list[tuple] = []
        self.found = fetched()
        self.done = Stored(CONTEXT, ("n1", "n2"), (), False, 1, 2)
        self.keys: list[str | bytes] = []

    def open(self, name, codec=None):
        self.name = name
        self.codec = codec
        return self

    async def _answer(self, result, *call):
        await trio.lowlevel.checkpoint()
        self.asked.append(call)
        return result

    async def get(self, key, **named):
        return await self._answer(self.found, "get", key, named)

    async def put(self, key, value, **named):
        return await self._answer(self.done, "put", key, value, named)

    async def delete(self, key, **named):
        return await self._answer(self.done, "delete", key, named)

    async def overwrite(self, key, value, **named):
        return await self._answer(self.done, "overwrite", key, value, named)

    def scan(self, prefix="", *, limit=None, values=False, **named):
        self.asked.append(("scan", prefix, named))
        found = [msgspec.structs.replace(self.found, key=key) for key in self.keys]
        return FakeScan(found if values else self.keys, limit)

    def find(self, *asked, limit, **named):
        self.asked.append(("find", *asked))
        return FakeScan([msgspec.structs.replace(self.found, key=key) for key in self.keys], limit)


class FakeScan:
    warning = ""
    degraded = False

    def __init__(self, found, limit):
        self._found = found
        self._limit = len(found) if limit is None else limit
        self._next = 0

    @property
    def cursor(self):
        return None if self._next == len(self._found) else f"c{self._next}"

    def __aiter__(self):
        return self

    async def __anext__(self):
        await trio.lowlevel.checkpoint()
        if self.cursor is None or self._next == self._limit:
            raise StopAsyncIteration
        self._next += 1
        return self._found[self._next - 1]


def fetched(*values: bytes, degraded: bool = False) -> Fetched:
    siblings = tuple(Sibling(v, 1_700_000_000.0 + i, f"a.1:{i}") for i, v in enumerate(values))
    return Fetched("k", siblings, CONTEXT, degraded, ("n1", "n2"), 2)


@pytest.fixture
def bucket(use_store, admin):
    fake = FakeBucket()
    admin.answers["bucket"] = [BucketProperties()]
    fake.admin = admin
    use_store(SimpleNamespace(bucket=fake.open, admin=admin))
    return fake


def test_a_refused_put_shows_what_the_key_has_now():
    error = ConditionFailed("written since", record="long", now_ms=1)
    error.found = fetched(b"apples")
    assert error_document(error)["error"] == {
        "type": "ConditionFailed",
        "message": "written since",
        "retryable": False,
        "outcome": "not_applied",
        "found": {"exists": True, "values": ["apples"], "context": CONTEXT_TEXT},
    }


# --- get ------------------------------------------------------------------------------------


def test_get_prints_the_bytes_of_the_value_and_nothing_else(bucket, capsysbinary):
    bucket.found = fetched(b"a\x00\xff")
    assert run(["get", "k"]) == 0
    assert capsysbinary.readouterr() == (b"a\x00\xff", b"")


@pytest.mark.parametrize("command", [["get", "k"], ["put", "k", "v"], ["delete", "k"]])
def test_values_are_bytes_whatever_codec_the_bucket_has(bucket, command):
    assert run([*command, "--json"]) in (0, 1)
    assert bucket.codec == "raw"


def test_get_of_a_missing_key_is_status_1(bucket, capsys):
    assert run(["get", "k"]) == 1
    assert capsys.readouterr() == ("", "dyn-cli: key k not found in bucket default\n")
    assert run(["get", "k", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert (found["exists"], found["values"]) == (False, [])


def test_get_of_several_values_lists_them_on_stderr_and_is_status_1(bucket, capsys):
    bucket.found = fetched(b"one", b"two" * 100)
    assert run(["get", "k"]) == 1
    shown = capsys.readouterr()
    assert shown.out == ""
    assert "1  2023-11-14T22:13:20.000+00:00  3 bytes  'one'" in shown.err
    assert "300 bytes" in shown.err
    assert f"dyn-cli put k VALUE --context={CONTEXT_TEXT}" in shown.err


def test_get_sibling_prints_one_of_several_values(bucket, capsysbinary):
    bucket.found = fetched(b"one", b"two")
    assert run(["get", "k", "--sibling", "2"]) == 0
    assert capsysbinary.readouterr().out == b"two"
    assert run(["get", "k", "--sibling", "3"]) == 1
    assert b"there is no value 3: the key has 2 values" in capsysbinary.readouterr().err


def test_get_json_has_every_field(bucket, capsys):
    bucket.found = fetched(b"one", b"\xff", degraded=True)
    assert run(["get", "k", "--json", "--bucket", "b"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "bucket": "b",
        "key": "k",
        "exists": True,
        "values": ["one", {"base64": "/w=="}],
        "context": CONTEXT_TEXT,
        "degraded": True,
        "replied": ["n1", "n2"],
    }


def test_get_notes_that_newer_writes_may_be_missing(bucket, capsys):
    bucket.found = fetched(b"one", degraded=True)
    assert run(["get", "k"]) == 0
    assert "newer writes may be missing" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["scan", "count", "find city Paris"])
@pytest.mark.parametrize("degraded", [False, True])
def test_a_degraded_listing_notes_missing_keys(bucket, capsys, monkeypatch, command, degraded):
    monkeypatch.setattr(FakeScan, "degraded", degraded)
    assert run(command.split()) == 0
    assert ("keys may be missing" in capsys.readouterr().err) == degraded


async def test_a_drop_does_not_take_a_degraded_scan_for_an_empty_bucket(monkeypatch):
    monkeypatch.setattr(FakeScan, "degraded", True)
    admin = AsyncMock(**{"buckets.return_value": {}, "bucket_names.return_value": []})
    await _check_exists(SimpleNamespace(admin=admin, bucket=FakeBucket().open), "b")


def test_get_passes_its_options_on(bucket):
    run(["get", "k", "--r", "2", "--pr", "all", "--from", "n2", "--timeout", "9"])
    run(["get", "k"])
    given = {"r": 2, "pr": "all", "node": "n2", "timeout": 9.0}
    default = {"r": None, "pr": None, "node": None, "timeout": 5.0}
    assert bucket.asked == [("get", b"k", given), ("get", b"k", default)]
    assert bucket.name == "default"


@pytest.mark.parametrize("text", ["-_8=", "-_8", "+/8=", "+/8"])
def test_a_key_may_be_given_as_base64_of_either_alphabet(bucket, text):
    run(["get", "--key-base64", "--", text])
    assert bucket.asked[0][1] == b"\xfb\xff"


def test_a_key_is_the_bytes_that_the_shell_passed_on(bucket):
    run(["get", "\udcff"])
    assert bucket.asked[0][1] == b"\xff"


# --- put and delete -------------------------------------------------------------------------


def test_put_takes_its_value_from_the_command_line(bucket, capsys):
    assert run(["put", "k", "Käse"]) == 0
    assert run(["put", "k", ""]) == 0
    assert [call[:3] for call in bucket.asked] == [
        ("put", b"k", "Käse".encode()),
        ("put", b"k", b""),
    ]
    assert capsys.readouterr() == ("stored on n1, n2\n" * 2, "")


def test_put_takes_its_value_from_a_file_or_from_stdin(bucket, tmp_path, monkeypatch):
    (tmp_path / "v").write_bytes(b"\x00\xff")
    assert run(["put", "k", "--file", str(tmp_path / "v")]) == 0
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"\xff\x00")))
    assert run(["put", "k"]) == 0
    assert [call[2] for call in bucket.asked] == [b"\x00\xff", b"\xff\x00"]


def test_what_is_typed_at_a_terminal_ends_before_the_last_line_break(bucket, monkeypatch, capsys):
    typed = io.TextIOWrapper(io.BytesIO(b"apples\n"))
    monkeypatch.setattr(typed, "isatty", lambda: True, raising=False)
    monkeypatch.setattr("sys.stdin", typed)
    assert run(["set", "k"]) == 0
    assert bucket.asked[0][2] == b"apples"
    assert "Ctrl-D" in capsys.readouterr().err


def test_an_empty_standard_input_is_stored_and_said_to_be_empty(bucket, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"")))
    assert run(["put", "k"]) == 0
    assert bucket.asked[0][2] == b""
    assert "the value is empty" in capsys.readouterr().err


def test_an_empty_standard_input_replaces_nothing(bucket, monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"")))
    assert run(["set", "alice"]) == 5
    assert "nothing was stored" in capsys.readouterr().err
    assert not bucket.asked


def test_put_passes_its_options_on(bucket):
    options = f"--context {CONTEXT_TEXT} --w 3 --dw quorum --pw 1 --if-absent --ttl 1.5"
    assert run(["put", "k", "v", *options.split()]) == 0
    assert bucket.asked[0][3] == {
        "context": CONTEXT.to_bytes(),
        "w": 3,
        "dw": "quorum",
        "pw": 1,
        "if_absent": True,
        "ttl": 1.5,
        "timeout": 5.0,
    }


def test_put_json_has_every_field(bucket, capsys):
    bucket.done = Stored(CONTEXT, ("n1", "n4"), (Hinted("n4", "n2"),), True, 1, 1)
    assert run(["--json", "put", "k", "v"]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "context": CONTEXT_TEXT,
        "acked": ["n1", "n4"],
        "hinted": [{"holder": "n4", "for": "n2"}],
        "degraded": True,
    }


def test_put_notes_hints_missing_primaries_and_siblings(bucket, capsys):
    bucket.done = Stored(CONTEXT, ("n1", "n4"), (Hinted("n4", "n2"),), True, 2, 1)
    assert run(["put", "k", "v"]) == 0
    hinted, degraded = capsys.readouterr().err.splitlines()
    assert "n4 holds it as a hint for n2" in hinted
    assert "fewer than W primaries" in degraded


def test_put_says_how_to_replace_where_it_has_added_a_value(bucket, capsys):
    bucket.done = Stored(CONTEXT, ("n1",), (), False, 2, 1)
    bucket.found = fetched(b"one", b"two")
    assert run(["put", "a b", "v", "--bucket", "x"]) == 0
    said = capsys.readouterr().err
    assert "replaces nothing: the key now has 2 values" in said
    assert "dyn-cli set 'a b' VALUE --bucket x" in said
    bucket.found = fetched(b"one")  # The other version is a delete.
    assert run(["put", "k", "v"]) == 0
    assert capsys.readouterr().err == ""


def test_set_stores_in_place_of_what_is_there(bucket, capsys):
    assert run(["set", "k", "v", "--ttl", "9"]) == 0
    assert bucket.asked == [("overwrite", b"k", b"v", {"ttl": 9.0, "timeout": 5.0})]
    assert capsys.readouterr().out == "stored on n1, n2\n"


@pytest.mark.parametrize(("codec", "value"), [("json", '"v"'), ("cbor", "av"), (None, "{")])
def test_set_refuses_what_the_codec_of_the_bucket_cannot_read(bucket, capsys, codec, value):
    bucket.admin.answers["bucket"] = [BucketProperties(codec=codec)]
    assert run(["set", "k", value]) == 0
    if codec is not None:
        bucket.asked.clear()
        assert run(["set", "k", "v"]) == 5
        assert f"bucket default holds {codec.upper()}" in capsys.readouterr().err
        assert bucket.asked == []


def test_delete_passes_its_options_on(bucket, capsys):
    assert run(["delete", "k", "--context", CONTEXT_TEXT, "--w", "all"]) == 0
    named = {"context": CONTEXT.to_bytes(), "w": "all", "dw": None, "pw": None, "timeout": 5.0}
    assert bucket.asked == [("delete", b"k", named)]
    assert capsys.readouterr().out == "deleted on n1, n2\n"


def test_delete_of_a_missing_key_succeeds(bucket, capsys):
    bucket.done = Stored(CONTEXT, (), (), False, 0, 0)
    assert run(["delete", "k"]) == 0
    assert capsys.readouterr().out == "nothing to delete\n"


# --- scan -----------------------------------------------------------------------------------


def test_scan_prints_one_key_per_line(bucket, capsysbinary):
    bucket.keys = ["a", b"\xff", "b c", "d\ne"]
    assert run(["scan", "--prefix", "p", "--cursor", "c"]) == 0
    assert capsysbinary.readouterr() == (b"a\n$'\\377'\nb c\n$'d\\ne'\n", b"")
    every = {"start": None, "stop": None, "reverse": False}
    assert bucket.asked == [("scan", b"p", {"cursor": "c", "timeout": None} | every)]
    assert run(["scan", "p", "--start", "p1", "--stop", "p2", "--reverse"]) == 0
    asked = {"start": b"p1", "stop": b"p2", "reverse": True, "cursor": None, "timeout": None}
    assert bucket.asked[1:] == [("scan", b"p", asked)]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ([], ()),
        (["Paris"], ("Paris",)),
        (['"30"'], ("30",)),
        ([".22"], (".22",)),
        (["-3", "4.5"], (-3, 4.5)),
        (["-Infinity", "0", "--reverse"], (float("-inf"), 0)),
    ],
)
def test_find_takes_numbers_for_numbers(bucket, capsys, typed, meant):
    bucket.keys = ["a", "b"]
    assert run(["find", "age", *typed]) == 0
    assert capsys.readouterr().out == "a\nb\n"
    assert bucket.asked == [("find", "age", *meant)]


@pytest.mark.parametrize(
    ("typed", "warning", "is_suggested"),
    [
        (["5", "20"], "price holds only text", True),
        (["5", "20", "--parse"], "price holds only booleans", False),
        (["5", "20"], "", False),
        (["2027-01-01", "2027-02-01"], "", True),
        (['"2027-01-01"', '"2027-02-01"'], "", False),
    ],
)
def test_find_suggests_parse(bucket, capsys, monkeypatch, typed, warning, is_suggested):
    monkeypatch.setattr(FakeScan, "warning", warning)
    assert run(["find", "price", *typed]) == 0
    assert ("add --parse" in capsys.readouterr().err) == is_suggested


@pytest.mark.parametrize(
    ("line", "number"),
    [
        (".05", "0.05"),
        ("--to -.5e3", "-0.5e3"),
        ("--from .05 --parse", "0.05"),
        ("--where rate=.05", "0.05"),
        *((line, None) for line in ("0.05", '".05"', ".5.1", "--prefix .05")),
    ],
)
def test_find_says_that_a_fraction_without_its_zero_is_a_text(bucket, capsys, line, number):
    assert run(["find", "price", *line.split()]) == 0
    said = capsys.readouterr().err
    assert f"write {number} for the number" in said if number else "for the number" not in said


def test_find_takes_no_mistyped_option_for_a_value(bucket, capsys):
    assert run(["find", "age", "--limt", "3"]) == 2
    assert "--limit" in capsys.readouterr().err


def test_scan_stops_at_the_limit_and_shows_the_cursor_if_there_is_more(bucket, capsys):
    bucket.keys = ["a", "b", "c"]
    assert run(["scan", "--limit", "2"]) == 0
    shown = capsys.readouterr()
    assert shown.out == "a\nb\n"
    assert "--cursor c2" in shown.err
    assert run(["scan", "--limit", "3"]) == 0
    assert capsys.readouterr().err == ""


def test_scan_json_is_a_document_for_each_key_with_its_cursor(bucket, capsys):
    bucket.keys = ["a", b"\xff"]
    assert run(["scan", "--json"]) == 0
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == [
        {"bucket": "default", "key": "a", "cursor": "c1"},
        {"bucket": "default", "key": {"base64": "/w=="}, "cursor": None},
    ]


def test_scan_shows_values_where_they_are_wanted(bucket, capsys):
    bucket.keys, bucket.found = ["a", "b"], fetched(b"apples", b"two\nlines")
    assert run(["scan", "--values", "--limit", "1"]) == 0
    assert capsys.readouterr().out == "a\tapples\na\t$'two\\nlines'\n"
    assert run(["scan", "--values", "--json"]) == 0
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [each["key"] for each in documents] == ["a", "b"]
    assert [each["cursor"] for each in documents] == ["c1", None]
    assert documents[0]["values"] == ["apples", "two\nlines"]


def test_a_page_of_a_scan_that_comes_too_late_says_so(bucket, monkeypatch, capsys):
    def scan(*prefix, **named):
        raise DeadlineExceeded("no answer within 5 s")

    monkeypatch.setattr(bucket, "scan", scan)
    assert run(["scan"]) == ExitStatus.NO_QUORUM_OR_TIMED_OUT
    assert "no answer within 5 s" in capsys.readouterr().err
