"""`bucket list`, `get`, `set` and `drop`."""

from __future__ import annotations

import dataclasses
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from dyn_cli.data import buckets
from dyn_cli.main import run
from dynamo_py.client import properties
from dynamo_py.client.properties import BucketProperties
from dynamo_py.client.scans.partition_walk import WorkProgress
from dynamo_py.client.scans.whole_buckets import BucketSize, BucketSizes
from dynamo_py.config import BUCKET_CODECS, BUCKET_RESOLVERS
from dynamo_py.errors import NodeUnavailable
from dynamo_py.wire.client.cluster import HintFigures, HintsKept

NOTHING = dict.fromkeys(("r", "w", "dw", "pr", "pw", "resolver", "codec", "ttl", "index"))


class FakeAdmin:
    """Keeps the properties of buckets in a dictionary."""

    def __init__(self) -> None:
        self.known: dict[str, BucketProperties] = {}

    async def buckets(self, **named):
        await trio.lowlevel.checkpoint()
        return dict(self.known)

    async def bucket(self, bucket, **named):
        await trio.lowlevel.checkpoint()
        return self.known.get(bucket, BucketProperties())

    async def set_bucket(self, bucket, **change):
        await trio.lowlevel.checkpoint()
        del change["timeout"]
        before = self.known.get(bucket, BucketProperties())
        self.known[bucket] = dataclasses.replace(before, **change)
        return self.known[bucket]


@pytest.fixture(autouse=True)
def admin(use_store) -> FakeAdmin:
    fake = FakeAdmin()
    use_store(SimpleNamespace(admin=fake))
    return fake


def test_the_command_knows_all_properties_and_choices_of_the_store():
    fields = tuple(field.name for field in dataclasses.fields(BucketProperties))
    assert fields == buckets.PROPERTIES
    assert properties.QUORUMS == buckets.QUORUMS
    assert {"resolver": BUCKET_RESOLVERS, "codec": BUCKET_CODECS} == buckets.CHOICES


def test_set_and_get_print_all_properties(capsys):
    assert run(["bucket", "set", "carts", "r=all", "w=2", "ttl=1.5", "codec=json"]) == 0
    shown = capsys.readouterr().out
    assert shown.split() == [
        "r=all", "w=2", "dw=none", "pr=none", "pw=none", "resolver=none", "codec=json", "ttl=1.5",
        "index=none",
    ]  # fmt: skip
    assert run(["bucket", "get", "carts"]) == 0
    assert capsys.readouterr().out == shown


def test_set_keeps_properties_that_are_not_named_and_none_removes_one(capsys):
    run(["bucket", "set", "carts", "r=all", "ttl=60"])
    capsys.readouterr()
    assert run(["bucket", "set", "carts", "r=none", "resolver=cart", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document == {"bucket": "carts", **NOTHING, "resolver": "cart", "ttl": 60}


def test_a_bucket_without_properties_has_null_for_each(capsys):
    assert run(["bucket", "get", "carts", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"bucket": "carts", **NOTHING}


def test_the_list_has_only_buckets_with_properties(capsys):
    assert run(["bucket", "list"]) == 0
    assert capsys.readouterr().out == "no bucket has properties\n"
    run(["bucket", "set", "carts", "pw=quorum"])
    run(["bucket", "set", "plain", "r=none"])
    capsys.readouterr()
    assert run(["bucket", "list", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document == {"buckets": [{"bucket": "carts", **NOTHING, "pw": "quorum"}]}
    assert run(["bucket", "list"]) == 0
    head, row = capsys.readouterr().out.splitlines()
    assert head.split() == ["bucket", *buckets.PROPERTIES]
    assert row.split() == ["carts", "quorum"]


@pytest.mark.parametrize(
    ("text", "choices"),
    [
        ("x=1", "r, w, dw, pr, pw, resolver, codec, ttl"),
        ("r", "r, w, dw, pr, pw, resolver, codec, ttl"),
        ("r=0", "a number from 1, quorum, all or none"),
        ("w=most", "a number from 1, quorum, all or none"),
        ("resolver=mine", "last_write_wins, union, cart, fields or none"),
        ("codec=", "json, cbor or none"),
        ("ttl=-1", "a number of seconds above 0 or none"),
        ("ttl=soon", "a number of seconds above 0 or none"),
    ],
)
def test_a_wrong_property_is_a_usage_error_that_names_the_choices(admin, capsys, text, choices):
    assert run(["bucket", "set", "carts", "r=1", text]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert repr(text) in line
    assert choices in line
    assert admin.known == {}


@pytest.mark.parametrize("arguments", [["set", "carts"], ["set"], ["get"], ["get", ""]])
def test_a_missing_argument_is_a_usage_error(arguments):
    assert run(["bucket", *arguments]) == 2


# --- sizes and drop -----------------------------------------------------------------------------


class Scanned:
    degraded = False

    def __init__(self, keys) -> None:
        self._keys = iter(keys)

    def __aiter__(self):
        return self

    async def __anext__(self):
        await trio.lowlevel.checkpoint()
        try:
            return next(self._keys)
        except StopIteration:
            raise StopAsyncIteration from None


class FullAdmin(FakeAdmin):
    """Buckets with keys as well. `drop_bucket` raises ``error`` after its first key."""

    def __init__(self) -> None:
        super().__init__()
        self.keys = {"carts": 3, "sessions": 1}
        self.error: Exception | None = None
        self.kept: list[HintsKept] = []

    def bucket_of(self, name):
        return SimpleNamespace(scan=lambda: Scanned(["k"] * self.keys.get(name, 0)))

    async def bucket_names(self):
        await trio.lowlevel.checkpoint()
        return sorted(self.keys)

    async def bucket_sizes(self, *, on_progress):
        on_progress(WorkProgress(8, 8, 4))
        await trio.lowlevel.checkpoint()
        sizes = {name: BucketSize(keys, 2048) for name, keys in self.keys.items()}
        return BucketSizes(sizes, uncounted_partitions=2)

    async def hints(self):
        await trio.lowlevel.checkpoint()
        return HintFigures(self.kept, 0, [], [])

    async def drop_bucket(self, bucket, *, on_progress):
        on_progress(WorkProgress(8, 1, 1))
        await trio.lowlevel.checkpoint()
        if self.error is not None:
            raise self.error
        return self.keys.pop(bucket)


@pytest.fixture
def full(use_store, monkeypatch) -> FullAdmin:
    fake, low_level = FullAdmin(), SimpleNamespace(requests=None)
    use_store(SimpleNamespace(admin=fake, bucket=fake.bucket_of, low_level=low_level))
    # The user may read every bucket.
    monkeypatch.setattr("dynamo_py.client.scans.whole_buckets.ask_for", AsyncMock())
    return fake


@pytest.fixture
def answer(monkeypatch):
    """Puts a terminal in front of the command, at which this is typed."""

    def type_in(text):
        monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("click.prompt", lambda question, **options: text)

    return type_in


def test_the_list_of_all_buckets_has_those_with_keys_or_properties(full, capsys):
    run(["bucket", "set", "empty", "r=1"])
    capsys.readouterr()
    assert run(["bucket", "list", "--all"]) == 0
    shown = capsys.readouterr()
    assert [row.split() for row in shown.out.splitlines()[1:]] == [
        ["carts", "3", "2.0", "KiB"], ["empty", "0", "0", "B", "1"], ["sessions", "1", "2.0", "KiB"]
    ]  # fmt: skip
    assert "2 partitions are down" in shown.err
    assert run(["bucket", "list", "--all", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["buckets"][0] == {"bucket": "carts", **NOTHING, "keys": 3, "bytes": 2048}
    assert document["uncounted_partitions"] == 2


def test_a_bucket_is_dropped_only_with_its_name_typed_again_or_with_force(full, answer, capsys):
    assert run(["bucket", "drop", "carts"]) == 2
    assert "--force" in capsys.readouterr().err
    answer("cart")
    assert run(["bucket", "drop", "carts"]) == 5
    assert "carts" in full.keys
    answer("carts")
    assert run(["bucket", "drop", "carts"]) == 0
    assert run(["bucket", "drop", "sessions", "--force", "--json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1]) == {"bucket": "sessions", "keys": 1}
    assert full.keys == {}


def test_a_bucket_that_does_not_exist_is_answered_with_the_nearest_name(full, capsys):
    assert run(["bucket", "drop", "cart", "--force"]) == 1
    assert "did you mean carts?" in capsys.readouterr().err
    assert run(["bucket", "drop", "something", "--force"]) == 1
    assert "did you mean" not in capsys.readouterr().err


def test_a_drop_beside_hints_says_that_their_writes_may_be_left(full, capsys):
    assert run(["bucket", "drop", "sessions", "--force"]) == 0
    assert capsys.readouterr().err == ""
    full.kept = [HintsKept("n1", "n2", 1, 10, 0, 0, -1)]
    assert run(["bucket", "drop", "carts", "--force"]) == 0
    assert "cluster wait --for hints" in capsys.readouterr().err


def test_a_drop_that_failed_says_how_far_it_came_and_how_to_go_on(full, capsys):
    full.error = NodeUnavailable("no node answered")
    assert run(["bucket", "drop", "carts", "--force"]) == 3
    shown = capsys.readouterr().err
    assert "1 key deleted so far" in shown
    assert "give the command again" in shown
