"""Counters, sets and maps as JSON: what operations mean, and which are none."""

from __future__ import annotations

import json

import pytest

from dynamo_py.causality.data_types import AMOUNT_MAX, TypeState
from dynamo_py.server.http.protocol.exchange import HttpError
from dynamo_py.server.http.riak.operations import change_in, document_of

MAP = {
    "update": {
        "name_register": {"assign": "Al"},
        "vip_flag": "enable",
        "visits_counter": 3,
        "tags_set": {"add_all": ["b", "a"]},
        "home_map": {"update": {"street_register": "Main", "phones_set": {"add": "1"}}},
    }
}


def after(data_type, *operations) -> TypeState:
    state = TypeState()
    for now, operation in enumerate(operations, 1):
        state = state.changed(change_in(json.dumps(operation).encode(), data_type), 1, now)
    return state


def value(data_type, *operations):
    return document_of(after(data_type, *operations), data_type)["value"]


def test_a_counter_is_changed_by_a_number_a_word_or_an_object():
    operations = (5, -2, "increment", "decrement", {"increment": 4}, {"decrement": 1})
    assert value("counter", *operations) == 6
    assert document_of(after("counter", 1), "counter") == {"type": "counter", "value": 1}


def test_of_one_operation_on_a_set_additions_win():
    both = {"remove_all": ["a", "b"], "add": "a"}
    assert value("set", {"add_all": ["a", "b", "c"]}, both) == ["a", "c"]


def test_an_operation_may_name_its_type():
    assert value("set", {"type": "set", "value": {"add": "a"}}) == ["a"]
    with pytest.raises(HttpError, match="holds a set"):
        value("set", {"type": "map", "value": {"add": "a"}})


def test_a_map_has_fields_of_all_types():
    assert value("map", MAP) == {
        "home_map": {"phones_set": ["1"], "street_register": "Main"},
        "name_register": "Al",
        "tags_set": ["a", "b"],
        "vip_flag": True,
        "visits_counter": 3,
    }
    removal = {
        "remove": ["tags_set", "name_register"],
        "update": {"vip_flag": "disable", "home_map": {"remove": "phones_set"}},
    }
    assert value("map", MAP, removal) == {
        "home_map": {"street_register": "Main"},
        "vip_flag": False,
        "visits_counter": 3,
    }


def test_a_removal_with_a_context_leaves_what_came_later():
    context = document_of(after("set", {"add": "a"}), "set")["context"]
    removal = {"remove_all": ["a", "b"], "context": context}
    assert value("set", {"add": "a"}, {"add": "b"}, removal) == ["b"]


@pytest.mark.parametrize(
    ("data_type", "operation"),
    [
        ("counter", 1.5),
        ("counter", True),
        ("counter", "more"),
        ("counter", {"increment": 1, "decrement": 1}),
        ("counter", AMOUNT_MAX + 1),
        ("counter", {}),
        ("set", []),
        ("set", {}),
        ("set", {"add": 1}),
        ("set", {"add_all": "a"}),
        ("set", {"add": "a", "context": "?"}),
        ("set", {"add": "a", "context": 3}),
        ("set", {"assign": "a"}),
        ("gset", {"remove": "a"}),
        ("map", 1),
        ("map", {"add": "a_set"}),
        ("map", {"remove": "tags"}),
        ("map", {"remove": [1]}),
        ("map", {"update": {"_set": {"add": "a"}}}),
        ("map", {"update": {"a\0b_set": {"add": "a"}}}),
        ("map", {"update": {"a_flag": True}}),
        ("map", {"update": {"a_register": 1}}),
        ("map", {"update": {"a_map": {"update": []}}}),
    ],
)
def test_what_is_no_operation_is_refused(data_type, operation):
    with pytest.raises(HttpError) as caught:
        after(data_type, operation)
    assert caught.value.status == 400


def test_maps_that_are_nested_too_deeply_are_refused():
    body = b'{"update":{"a_map":' * 400 + b"{}" + b"}}" * 400
    for each in (body, b'{"update":{"a_map":' * 100_000, b"\xff", b'"\\ud800"'):
        with pytest.raises(HttpError):
            change_in(each, "map")


def test_what_programs_in_python_have_stored_is_shown_as_text():
    members = dict.fromkeys(("",), (b"\xc4\x01\xff", b"\x05", b"\xa1a"))
    state = TypeState().changed(change_in(b'{"add":"z"}', "set"), 1, 1)
    state = state.changed(type(change_in(b"1", "counter"))(added=members), 1, 2)
    assert document_of(state, "set")["value"] == ["5", "\\xff", "a", "z"]
