"""Requests beyond the limits are rejected with a short error, and the manual states the limits."""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from functools import reduce
from pathlib import Path

import pytest
from msgspec.structs import replace

import dynamo_py
from dynamo_py import DynamoError, InvalidRequest, config
from dynamo_py.causality import data_types
from dynamo_py.causality.siblings import TIMES_FIELD
from dynamo_py.client.scans.conditions import ANY, filters_of, find_message
from dynamo_py.client.scans.scan_ranges import scan_range
from dynamo_py.client.scans.written_queries import written_range, written_where
from dynamo_py.cluster.maps.access import SCOPE_BYTES_MAX
from dynamo_py.cluster.maps.buckets import HTTP_PROPERTIES_BYTES_MAX
from dynamo_py.runtime.observability.printable import MESSAGE_CHARACTERS_MAX, excerpt
from dynamo_py.server.http.console.data_types import Step
from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.server.http.riak import bucket_types, properties
from dynamo_py.storage.replica.data_types import STATE_BYTES_MAX
from dynamo_py.wire import limits
from dynamo_py.wire.client import transactions
from dynamo_py.wire.client.buckets import SetBucket
from dynamo_py.wire.client.changes import AwaitChanges
from dynamo_py.wire.client.finding import FILTERS_MAX, FieldFilter, Find
from dynamo_py.wire.client.members import LEAVE, ChangeMachine, GetLoss
from dynamo_py.wire.client.users import ADD, ChangeUser
from dynamo_py.wire.client.values import Put, Quorum, Scan
from dynamo_py.wire.codec import encode_request
from dynamo_py.wire.failures import to_message
from dynamo_py.wire.frames import HANDSHAKE_BYTES_MAX
from dynamo_py.wire.terms import FIELDS_MAX

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
STATED = {
    "a key,": config.KEY_BYTES_MAX,
    "a bucket's name": config.BUCKET_BYTES_MAX,
    "a value": config.VALUE_BYTES_MAX,
    "a value in a strong": config.STRONG_VALUE_BYTES_MAX,
    "the nesting of a CBOR": config.CBOR_DEPTH_MAX,
    "the metadata": limits.METADATA_FIELDS_MAX,
    "the names and contents": limits.METADATA_BYTES_MAX,
    "a counter": STATE_BYTES_MAX,
    "one change": limits.CHANGE_BYTES_MAX,
    "the members and fields": limits.CHANGE_ITEMS_MAX,
    "the path of a field in a map": data_types.DEPTH_MAX,
    "the keys of a transaction": transactions.KEYS_MAX,
    "the names of a bucket's indexes": HTTP_PROPERTIES_BYTES_MAX,
    "an HTTP body": properties.BODY_BYTES_MAX,
    "a compound index": FIELDS_MAX,
    "the conditions": FILTERS_MAX,
    "the path of a field in `where`": limits.PATH_STEPS_MAX,
    "a prefix": limits.BOUND_BYTES_MAX,
    "a whole request": config.LARGE_VALUE_BYTES,
    "a cursor": limits.CURSOR_CHARACTERS_MAX,
    "the result of `parts`": limits.PARTS_MAX,
    "the name of a user": config.NAME_CHARACTERS_MAX,
    "the name of a machine": config.ZONE_CHARACTERS_MAX,
    "the bucket and prefix": SCOPE_BYTES_MAX,
    "a handshake": HANDSHAKE_BYTES_MAX,
    "a new password": limits.TEXT_CHARACTERS_MAX,
    "the message": MESSAGE_CHARACTERS_MAX,
}
"""The start of each row of the manual's table, and the constant that the row states."""

LONG = "x" * 1_000_000
DEEP_PATH = ".".join("x" * (limits.PATH_STEPS_MAX + 1))
HUGE = {
    "text": LONG,
    "bytes": LONG.encode(),
    "integer": 10**5000,
    "negative": -(10**5000),
    "decimal": Decimal("9" * 10_000),
    "list": reduce(lambda inner, _: [inner], range(5000), []),
    "map": reduce(lambda inner, _: {"a": inner}, range(5000), {}),
}
FIND = Find(b"b\0", "a", b"", b"")
PUT = Put(b"b\0k", b"v", b"", bytes(16), 0, Quorum(), 0)
MANY_FIELDS = dict.fromkeys(map(str, range(limits.METADATA_FIELDS_MAX + 1)), b"")


def test_the_manual_states_the_limits():
    rows = re.findall(r"^\| (.+) \| ([\d,]+) (\w+) \|$", PAGE.read_text(), re.M)
    for (item, number, unit), (start, constant) in zip(rows, STATED.items(), strict=True):
        size = int(number.replace(",", "")) * {"KiB": 1024, "MiB": 1024**2}.get(unit, 1)
        assert (item[: len(start)], size) == (start, constant)


async def test_a_node_rejects_the_requests_that_a_client_has_not_checked():
    part = transactions.CommitPart(b"strong/b\0k", b"", True, b"v", fields=MANY_FIELDS)
    async with dynamo_py.open_node(":memory:") as node:
        for asked, reason in (
            (replace(FIND, where=[FieldFilter(DEEP_PATH, [])]), "more than 100 steps"),
            (replace(FIND, where=[FieldFilter(f"a+{DEEP_PATH}", [])]), "more than 100 steps"),
            (replace(FIND, where=[FieldFilter(LONG, [])]), "where: at most 4096 characters"),
            (replace(FIND, where=[FieldFilter("x", [])] * 17), "at most 16 fields"),
            (replace(FIND, field=LONG), "field: at most"),
            (Scan(0, HUGE["bytes"], b"", 1, Quorum(), 0), "prefix: at most"),
            (AwaitChanges(HUGE["bytes"], 0, 0), "prefix: at most"),
            (SetBucket("b", indexed=LONG), "indexed: at most"),
            (ChangeUser(ADD, "ann", LONG), "password: at most 4096 characters, not 1000000$"),
            (ChangeMachine(LEAVE, LONG), "machine: at most"),
            (GetLoss([LONG]), "nodes: at most"),
            (replace(PUT, fields=MANY_FIELDS), "metadata fields"),
            (replace(PUT, fields={LONG: HUGE["bytes"]}), "bytes of metadata"),
            (transactions.Commit([part], bytes(16), 0, 0), "metadata fields"),
        ):
            with pytest.raises(InvalidRequest, match=reason):
                await node.node.requests.ask(asked, timeout_s=5)
        assert node.node.requests.in_flight == 0
        assert not (await node.store.bucket("b").get("k")).values


def test_the_times_for_merging_by_field_do_not_count_as_metadata():
    limits.check_metadata({TIMES_FIELD: bytes(2 * limits.METADATA_BYTES_MAX)})


async def test_the_deepest_allowed_path_finds_its_value():
    steps = limits.PATH_STEPS_MAX
    value = {"a": 1} | reduce(lambda inner, _: {"x": inner}, range(steps), 5)
    async with dynamo_py.open_node(":memory:") as node:
        bucket = node.store.bucket("b", codec="json")
        await bucket.ensure_index("a")
        await bucket.overwrite("k", value)
        found = bucket.find("a", where={".".join("x" * steps): 5})
        assert [each.key async for each in found] == ["k"]


@pytest.mark.parametrize("path", [DEEP_PATH, LONG], ids=["deep", "long"])
def test_a_client_checks_a_path_before_it_parses_it(path):
    for parse in (
        lambda: filters_of({path: 1}),
        lambda: written_where([f"{path}=1"]),
        lambda: written_where([f'{{"{path}": 1}}']),
        lambda: written_range(LONG, "1", None, None),
    ):
        with pytest.raises(InvalidRequest, match=r"steps|characters"):
            parse()


@pytest.mark.parametrize("name", HUGE)
def test_a_query_accepts_a_huge_argument_or_rejects_it_briefly(name):
    huge = HUGE[name]
    for convert in (
        lambda: find_message(b"b\0", huge, 1, ANY, reverse=False),
        lambda: find_message(b"b\0", "a", huge, 0, reverse=False, codec="cbor"),
        lambda: filters_of(huge),
        lambda: filters_of({"a": huge}),
        lambda: encode_request(replace(FIND, limit=huge)),
    ):
        try:
            convert()
        except InvalidRequest as error:
            assert len(error.message) < 1000  # noqa: PT017


@pytest.mark.slow
@pytest.mark.parametrize("name", HUGE)
async def test_no_call_ends_in_a_recursion_error_or_a_huge_message(name):
    huge = HUGE[name]
    async with dynamo_py.open_node(":memory:") as node:
        store, bucket = node.store, node.store.bucket("b", codec="json")
        await bucket.ensure_index("a")

        async def first(items):
            await anext(aiter(items), None)

        for call in (
            lambda: store.bucket(huge).get("k"),
            lambda: store.bucket("b", codec=huge).get("k"),
            lambda: store.bucket("b", resolver=huge).get("k"),
            lambda: store.bucket("b", model=huge).get("k"),
            lambda: bucket.update("k", lambda _: 1, resolve=huge),
            lambda: first(bucket.changes(follow=False, timeout=huge)),
            lambda: bucket.get(huge),
            lambda: bucket.get("k", r=huge),
            lambda: bucket.get("k", timeout=huge),
            lambda: bucket.get_many(huge),
            lambda: bucket.overwrite("k", huge),
            lambda: bucket.overwrite("k", 1, ttl=huge),
            lambda: bucket.ensure_index(huge),
            lambda: bucket.parts(huge),
            lambda: first(bucket.scan(cursor=huge)),
            lambda: first(bucket.scan(limit=huge)),
            lambda: first(bucket.find(huge)),
            lambda: first(bucket.find("a", cursor=huge)),
            lambda: first(bucket.changes(huge, follow=False)),
            lambda: store.bucket("c").counter("c").add(huge),
            lambda: store.bucket("c").set_of("s").add(huge),
            lambda: store.admin.leave(huge),
            lambda: store.admin.leave_machine(huge),
            lambda: store.admin.add_region(huge),
            lambda: store.admin.set_bucket("b", resolver=huge),
            lambda: store.admin.set_config("memory", {"log_level": huge}),
        ):
            try:
                with suppress(TypeError):  # An argument of the wrong type may raise this.
                    await call()
            except DynamoError as error:
                assert len(error.message) <= MESSAGE_CHARACTERS_MAX  # noqa: PT017


@pytest.mark.parametrize("given", [5, 1.5, HUGE["list"]], ids=["int", "float", "list"])
async def test_a_name_that_is_not_a_text_is_rejected_without_retries(given):
    async with dynamo_py.open_node(":memory:") as node:
        admin = node.store.admin
        for call in (
            lambda: node.store.bucket("b").get("k", node=given),
            lambda: admin.config(given),
            lambda: admin.set_config("memory", given),
            lambda: admin.add_user(given),
            lambda: admin.add_user("ann", password=given),
            lambda: admin.remove_token("ann", given),
            lambda: admin.give_role("ann", given),
        ):
            with pytest.raises(InvalidRequest):
                await call()


@pytest.mark.parametrize("option", ["cluster", "region", "codec"])
async def test_connect_rejects_a_huge_option_before_it_dials(option):
    for huge in HUGE.values():
        with pytest.raises(InvalidRequest, match=option):
            async with dynamo_py.connect("127.0.0.1:24999", **{option: huge}):
                pass


@pytest.mark.parametrize("name", ["prefix", "start", "stop"])
def test_a_scan_checks_the_size_of_a_bound_first(name):
    with pytest.raises(InvalidRequest, match=f"^{name}: at most"):
        scan_range(b"sorted/b\0", **{name: b"\xff" * (limits.BOUND_BYTES_MAX + 1)}, reverse=True)


@pytest.mark.slow
async def test_a_node_rejects_a_wide_change_before_it_applies_it():
    names = list(map(str, range(limits.CHANGE_ITEMS_MAX + 1)))
    members = tuple(name.encode() for name in names)
    async with dynamo_py.open_node(":memory:") as node:

        async def send(data_type, **parts):
            value = data_types.encode_change(data_types.Operation(**parts))
            put = replace(PUT, value=value, data_type=data_type)
            await node.node.requests.ask(put, timeout_s=30)

        with pytest.raises(InvalidRequest, match="at most 200000 members and fields"):
            await send("map", amounts=dict.fromkeys(names, 1))
        with pytest.raises(InvalidRequest, match="at most 200000 members and fields"):
            await send("set", added={"": members})
        with pytest.raises(InvalidRequest, match="a change of a set has at most 4194304 bytes"):
            await send("set", removed={"": members * 3})
        # Neither removed nor repeated members take up space.
        await send("set", removed={"": members}, added={"": (b"\x07",) * len(members)})
        assert await node.store.bucket("b").set_of("k").value() == {7}


def test_a_change_with_a_huge_amount_is_an_invalid_request():
    with pytest.raises(InvalidRequest, match="amount"):
        data_types.encode_change(Step("counter", amount=2**64).change())


def test_a_nested_datatype_is_a_bad_request():
    with pytest.raises(HttpError, match="datatype"):
        bucket_types._check({"datatype": HUGE["list"]}, {}, is_new=True)


@pytest.mark.parametrize("given", [LONG, "x " * 500_000, "\0" * 1500], ids=["word", "words", "nul"])
def test_a_long_message_keeps_its_start_and_its_advice(given):
    text = f"there is no index {given}: add one"
    grown = InvalidRequest("")
    grown.args = (text,)
    sent = to_message(grown).message
    for message in (InvalidRequest(text).message, HttpError(400, text).text, sent):
        assert len(message) <= MESSAGE_CHARACTERS_MAX
        assert re.fullmatch("there is no index .*….*: add one", message)


def test_an_excerpt_of_ordinary_input_is_its_repr():
    for value in ("it's", b"\0", 5, {"b": [1], "a": None}):
        assert excerpt(value) == repr(value)
