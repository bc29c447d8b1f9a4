"""An old model's edit keeps the unknown fields of list elements, and gives them to no other."""

from __future__ import annotations

import sys
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py import InvalidRequest
from dynamo_py.client.values.guesses import guess_log
from dynamo_py.client.values.models import model_codec

pydantic = pytest.importorskip("pydantic")


@dataclass
class Line:
    sku: str
    quantity: int


@dataclass
class Order:
    lines: list[Line]
    saved: list[Line] = field(default_factory=list)


class StructOrder(msgspec.Struct):
    lines: list[Line]


class AliasedOrder(pydantic.BaseModel):
    items: list[Line] = pydantic.Field(alias="lines")


TEA = {"sku": "tea", "quantity": 1, "discount": 20}
JAM = {"sku": "jam", "quantity": 1, "discount": 5}


@pytest.fixture(autouse=True)
def _forget_guesses():
    guess_log.cache_clear()


def edited(model, stored, edit):
    """Return the JSON that an update writes if its function calls ``edit`` with the instance."""
    codec, data = model_codec(model), msgspec.json.encode(stored)
    value = codec.decode(data)
    origins = codec.origins_in(value)
    edit(value)
    keep_unknown = codec.for_edit(origins, value).keep_unknown
    return msgspec.json.decode(keep_unknown(codec.encode(value), [data]))


def add_one(order):
    order.lines[0].quantity += 1
    return order


def replace_first(order):
    order.lines[0] = replace(order.lines[0], quantity=2)
    return order


def rename_first(order):
    order.lines[0] = replace(order.lines[0], sku="green tea")
    return order


def by_update(store, orders, edit):
    orders.update("o", edit)


def by_transaction(store, orders, edit):
    store.transaction(lambda tx: tx.write(orders, "o", edit(tx.read(orders, "o"))))


@pytest.mark.parametrize(
    ("name", "resolver", "write"),
    [
        ("orders", None, by_update),
        ("orders", "fields", by_update),
        ("strong/orders", None, by_update),
        ("strong/orders", None, by_transaction),
    ],
)
def test_an_edit_keeps_the_fields_and_a_doubtful_replacement_writes_nothing(
    dynamo_store, name, resolver, write
):
    dynamo_store.admin.set_bucket(name, resolver=resolver)
    plain, orders = dynamo_store.bucket(name, codec="json"), dynamo_store.bucket(name, model=Order)
    plain.put("o", {"lines": [TEA, JAM]})
    with pytest.raises(InvalidRequest, match=r"'discount'.*in place") as raised:
        write(dynamo_store, orders, rename_first)
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", False)
    assert plain.get("o").one() == {"lines": [TEA, JAM]}
    write(dynamo_store, orders, replace_first)
    write(dynamo_store, orders, add_one)
    assert plain.get("o").one()["lines"] == [TEA | {"quantity": 3}, JAM]


def test_a_transaction_can_edit_an_instance_again_after_writing_it(dynamo_store):
    plain = dynamo_store.bucket("strong/orders", codec="json")
    orders = dynamo_store.bucket("strong/orders", model=Order)
    plain.put("o", {"lines": [TEA, JAM]})

    def edit(tx):
        order = tx.read(orders, "o")
        order.lines.reverse()
        tx.write(orders, "o", order)
        tx.write(orders, "o", add_one(order))
        tx.write(orders, "o", add_one(tx.read(orders, "o")))

    dynamo_store.transaction(edit)
    assert plain.get("o").one()["lines"] == [JAM | {"quantity": 3}, TEA]


@pytest.mark.parametrize(
    ("model", "stored", "first"),
    [
        (StructOrder, lambda lines: {"lines": lines}, lambda order: order.lines[0]),
        (AliasedOrder, lambda lines: {"lines": lines}, lambda order: order.items[0]),
        (pydantic.RootModel[list[Line]], lambda lines: lines, lambda order: order.root[0]),
        (dict[int, list[Line]], lambda lines: {"7": lines}, lambda order: order[7][0]),
        (list[list[Line]], lambda lines: [lines], lambda order: order[0][0]),
        (list[Order], lambda lines: [{"lines": lines, "saved": []}], lambda o: o[0].lines[0]),
    ],
)
def test_an_edit_in_place_is_recognized_in_each_kind_of_model(model, stored, first):
    new = edited(model, stored([TEA, JAM]), lambda order: setattr(first(order), "quantity", 2))
    assert new == stored([TEA | {"quantity": 2}, JAM])


@settings(derandomize=True, max_examples=100, deadline=None)
@given(st.data())
def test_elements_keep_their_own_fields_through_any_edits_and_moves(data):
    quantities = data.draw(st.lists(st.integers(0, 2), max_size=5))
    lines = [{"sku": "tea", "quantity": each, "tag": n} for n, each in enumerate(quantities)]
    expected = {"lines": [], "saved": []}

    def edit(order):
        read, order.lines = order.lines, []
        for tag in data.draw(st.permutations(range(len(read)))):
            if place := data.draw(st.sampled_from(["lines", "saved", None])):
                read[tag].quantity = data.draw(st.integers(0, 2))
                getattr(order, place).append(read[tag])
                expected[place].append(lines[tag] | {"quantity": read[tag].quantity})

    assert edited(Order, {"lines": lines}, edit) == expected


def test_an_element_is_removed_and_a_different_one_is_added_elsewhere():
    def edit(order):
        order.lines = [*order.lines[1:], Line("oil", 3)]

    new = edited(Order, {"lines": [TEA, JAM]}, edit)
    assert new["lines"] == [JAM, {"sku": "oil", "quantity": 3}]


def put_at(index, element):
    return lambda elements: elements.__setitem__(index, element)


@pytest.mark.parametrize(
    "lines",
    [
        [Line("oil", 3), Line("jam", 1)],
        [Line("jam", 1), Line("tea", 2)],
        [Line("jam", 2), Line("tea", 2)],
        [Line("jam", 2)],
    ],
)
def test_an_element_that_is_new_or_merely_similar_inherits_nothing(lines, caplog):
    new = edited(list[Line], [TEA, JAM], put_at(slice(None), lines))
    assert all(each == JAM or "discount" not in each for each in new)
    assert "fields=discount" in caplog.text


def test_all_elements_can_be_replaced_by_copies_while_another_is_appended():
    lines = [Line("tea", 2), Line("jam", 2), Line("oil", 2)]
    new = edited(list[Line], [TEA, JAM], put_at(slice(None), lines))
    assert [each.get("discount") for each in new] == [20, 5, None]


@dataclass
class Count:
    quantity: int


@pytest.mark.parametrize(
    ("model", "stored", "new"),
    [
        (Line, [TEA, JAM], Line("green tea", 1)),
        (Line, [TEA, TEA | {"quantity": 3}], Line("tea", 2)),
        (Count, [{"quantity": 1, "discount": 20}], Count(2)),
    ],
)
def test_a_new_object_that_may_or_may_not_be_a_copy_is_rejected(model, stored, new):
    with pytest.raises(InvalidRequest, match="discount"):
        edited(list[model], stored, put_at(0, new))


def test_a_copy_is_recognized_in_a_nested_list():
    new = edited(list[list[Line]], [[TEA, JAM]], lambda rows: put_at(0, Line("tea", 2))(rows[0]))
    assert new == [[TEA | {"quantity": 2}, JAM]]


def test_a_copy_inside_a_doubtful_copy_is_doubtful_too():
    stored = [{"lines": [TEA], "saved": []}]
    with pytest.raises(InvalidRequest, match="discount"):
        edited(list[Order], stored, put_at(0, Order([Line("tea", 2)])))


def test_one_of_two_equal_elements_inherits_from_neither(caplog):
    stored = [TEA, TEA | {"discount": 0}]
    new = edited(list[Line], stored, put_at(slice(None), [Line("tea", 1)]))
    assert new == [{"sku": "tea", "quantity": 1}]
    assert "fields=discount" in caplog.text


def test_an_element_without_unknown_fields_can_be_replaced():
    new = edited(Order, {"lines": [{"sku": "oil", "quantity": 1}, JAM]}, replace_first)
    assert new["lines"] == [{"sku": "oil", "quantity": 2}, JAM]


@dataclass(frozen=True)
class Task:
    id: int
    state: str


TASKS = [{"id": number, "state": state, "owner": state} for number, state in enumerate("abc")]


def test_a_new_element_does_not_inherit_through_a_reused_id():
    with pytest.raises(InvalidRequest, match="owner"):
        edited(list[Task], TASKS, put_at(2, Task(2, "new")))


@pytest.mark.parametrize("states", ["bc", "bcd"])
def test_renumbered_elements_do_not_inherit_through_their_ids(states):
    tasks = [Task(*each) for each in enumerate(states)]
    assert edited(list[Task], TASKS, put_at(slice(None), tasks)) == msgspec.to_builtins(tasks)


class WithChoices(pydantic.BaseModel):
    sku: str
    qty: int = pydantic.Field(validation_alias=pydantic.AliasChoices("qty", "quantity"))


class WithValidator(pydantic.BaseModel):
    sku: str
    qty: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, fields):
        return fields | {"qty": fields["quantity"]} if "quantity" in fields else fields


class WithDefault(msgspec.Struct, omit_defaults=True):
    sku: str
    quantity: int = 1


@pytest.mark.parametrize("sku", ["tea", "green tea"])
@pytest.mark.parametrize("stored", [{"quantity": 1}, {"quantity": 1, "qty": 2}])
@pytest.mark.parametrize("model", [WithChoices, WithValidator])
def test_an_element_with_a_renamed_field_can_be_replaced(model, stored, sku):
    line = model(sku=sku, qty=3 if sku == "tea" else model(sku="", **stored).qty)
    (new,) = edited(list[model], [{"sku": "tea"} | stored], put_at(0, line))
    assert model(**new) == line


@pytest.mark.parametrize("line", [WithDefault("jam"), WithDefault("tea", 5)])
def test_an_element_with_a_stored_default_can_be_replaced(line):
    new = edited(list[WithDefault], [{"sku": "tea", "quantity": 1}], put_at(0, line))
    assert new == [msgspec.to_builtins(line)]


class Login(pydantic.BaseModel):
    until: datetime
    meta: dict[str, str]


def test_a_validator_can_filter_elements_that_the_model_normalizes():
    current = pydantic.AfterValidator(lambda all_: [e for e in all_ if e.until.year > 2020])
    stored = [
        {"until": "2020-01-01T00:00:00+00:00", "meta": {"ip": "1"}},
        {"until": "2030-01-01T00:00:00+00:00", "meta": {}},
    ]
    new = edited(Annotated[list[Login], current], stored, lambda _: None)
    assert new == [{"until": "2030-01-01T00:00:00Z", "meta": {}}]


def test_an_edit_in_place_is_recognized_in_a_list_that_a_validator_sorts():
    by_sku = pydantic.AfterValidator(lambda lines: sorted(lines, key=lambda each: each.sku))
    new = edited(Annotated[list[Line], by_sku], [TEA, JAM], lambda e: setattr(e[0], "sku", "ham"))
    assert new == [JAM | {"sku": "ham"}, TEA]


@pytest.mark.parametrize(("model", "text"), [(Line, {"sku": "tea"}), (Count, {})])
def test_a_capped_log_can_drop_elements_with_a_removed_field(model, text):
    stored = [text | {"quantity": number, "removed": number} for number in range(3)]

    def edit(log):
        log.pop(0)
        log.append(model(**text, quantity=9))

    assert edited(list[model], stored, edit) == [*stored[1:], text | {"quantity": 9}]


@dataclass(frozen=True)
class Tag:
    name: str
    at: datetime


def test_a_set_with_a_removed_field_never_fails_an_update():
    stored = [{"name": name, "at": "2030-01-01T00:00:00+00:00", "x": name} for name in "dcbaefg"]
    new = edited(frozenset[Tag], stored, lambda _: None)
    assert sorted(each.get("x", each["name"]) + each["name"] for each in new) == [
        name * 2 for name in "abcdefg"
    ]

    def swap(tags):
        tags.add(replace(tags.pop(), name="new"))

    assert "x" not in edited(set[Tag], stored[:1], swap)[0]


def test_noting_the_elements_of_a_list_runs_no_python_function_for_each():
    codec, events = model_codec(list[tuple[Order, dict[str, Any]]]), []
    read = codec.decode(msgspec.json.encode([[{"lines": [TEA]}, {"a": 1}]] * 1000))
    codec.origins_in(read)  # This fills the caches.
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        codec.origins_in(read)
    finally:
        sys.setprofile(None)
    assert events.count("call") < 100


def test_the_elements_of_a_set_keep_their_fields():
    stored = [{"id": number, "state": "new", "owner": number} for number in range(9)]
    new = edited(set[Task], stored, lambda tasks: tasks.remove(Task(0, "new")))
    assert sorted(new, key=lambda each: each["id"]) == stored[1:]


def test_an_entry_of_a_dict_can_be_removed_while_another_is_added():
    def edit(lines):
        lines["b"] = replace(lines.pop("a"), quantity=2)

    assert edited(dict[str, Line], {"a": TEA}, edit) == {"b": {"sku": "tea", "quantity": 2}}


def test_a_resolver_can_choose_one_version_of_a_list():
    codec = model_codec(list[Line])
    siblings = [msgspec.json.encode([each]) for each in (TEA, {"sku": "tea", "quantity": 2})]
    assert codec.keep_unknown(siblings[1], siblings) == siblings[1]


@pytest.mark.parametrize(("source", "target"), [("lines", "saved"), ("saved", "lines")])
def test_an_element_in_two_lists_has_its_fields_in_both(source, target):
    def share(order):
        getattr(order, source)[1].quantity = 2
        setattr(order, target, getattr(order, source)[1:])

    jam = JAM | {"quantity": 2}
    written = edited(Order, {source: [TEA, JAM], target: []}, share)
    assert written == {source: [TEA, jam], target: [jam]}


@pytest.mark.parametrize("copy_lines", [list, lambda lines: lines])
def test_a_shallow_copy_takes_no_fields_from_its_original(copy_lines):
    def repeat(orders):
        orders.insert(0, Order(copy_lines(orders[0].lines)))

    order = {"lines": [TEA], "saved": []}
    assert edited(list[Order], [order | {"paid": True}], repeat) == [order, order | {"paid": True}]


def test_an_element_under_a_time_as_key_is_recognized():
    def edit(days):
        for lines in days.values():
            lines[0].sku = "green tea"

    day = "2020-01-01T00:00:00Z"
    written = edited(dict[datetime, list[Line]], {day: [TEA]}, edit)
    assert written == {day: [TEA | {"sku": "green tea"}]}


@pytest.mark.parametrize("quantity", [1, 2])
def test_a_copy_keeps_the_fields_if_the_original_moves_to_another_list(quantity, caplog):
    def archive(order):
        order.saved, order.lines = order.lines, deepcopy(order.lines)
        order.lines[0].quantity = quantity

    written = edited(Order, {"lines": [TEA, JAM], "saved": []}, archive)
    assert written == {"lines": [TEA | {"quantity": quantity}, JAM], "saved": [TEA, JAM]}
    assert ("had to guess" in caplog.text) is (quantity == 2)
    assert "drops fields" not in caplog.text


def test_a_new_element_may_take_the_place_of_one_that_has_moved():
    def swap(order):
        order.saved.append(order.lines[0])
        order.lines[0] = Line("jam", 1)

    written = edited(Order, {"lines": [TEA], "saved": []}, swap)
    assert written == {"lines": [{"sku": "jam", "quantity": 1}], "saved": [TEA]}


def test_a_copy_of_one_of_two_archived_twins_gets_a_warning_instead_of_a_guess(caplog):
    def archive(order):
        order.saved, order.lines = order.lines, deepcopy(order.lines)[1:]

    twins = [TEA, TEA | {"discount": 5}]
    written = edited(Order, {"lines": twins, "saved": []}, archive)
    assert written == {"lines": [{"sku": "tea", "quantity": 1}], "saved": twins}
    assert "drops fields" in caplog.text


def test_a_moved_element_does_not_take_the_copy_of_an_equal_one():
    def rearrange(orders):
        first, second = orders
        first.saved, first.lines = first.lines, []
        second.saved, second.lines = deepcopy(second.lines), []

    teas = TEA, TEA | {"discount": 5}
    written = edited(list[Order], [{"lines": [tea], "saved": []} for tea in teas], rearrange)
    assert written == [{"lines": [], "saved": [tea]} for tea in teas]


@pytest.mark.parametrize(("skus", "warns"), [("aaa", True), ("abc", False)])
def test_copies_that_may_have_shifted_get_a_warning(caplog, skus, warns):
    def drop_last(order):
        order.lines = deepcopy(order.lines)[:-1]

    lines = [{"sku": sku, "quantity": at, "discount": at} for at, sku in enumerate(skus)]
    assert edited(Order, {"lines": lines, "saved": []}, drop_last)["lines"] == lines[:-1]
    assert ("had to guess" in caplog.text) is warns


def test_an_edited_copy_is_logged_once_for_each_model(caplog):
    for model in (Order, Order, StructOrder):
        assert edited(model, {"lines": [TEA]}, replace_first)["lines"] == [TEA | {"quantity": 2}]
    assert [record.facts["fields"] for record in caplog.records] == ["discount"] * 2


@pytest.mark.parametrize(("discount", "warns"), [(5, True), (TEA["discount"], False)])
def test_copies_that_trade_numbers_get_a_warning_if_their_fields_differ(caplog, discount, warns):
    stored = [TEA, TEA | {"quantity": 2, "discount": discount}]
    edited(list[Line], stored, put_at(slice(None), [Line("tea", 2), Line("tea", 1)]))
    assert bool(caplog.records) is warns


@dataclass
class NumberedLine(Line):
    id: int


def test_an_id_or_an_edit_in_place_avoids_the_warning(caplog):
    stored = [TEA | {"id": 1}, TEA | {"id": 2, "discount": 5}]
    swapped = [NumberedLine("tea", 1, 2), NumberedLine("tea", 1, 1)]
    assert edited(list[NumberedLine], stored, put_at(slice(None), swapped)) == stored[::-1]
    edited(list[NumberedLine], stored[:1], put_at(0, NumberedLine("tea", 2, 1)))
    edited(Order, {"lines": stored}, add_one)
    assert not caplog.records


def test_a_stored_default_is_no_reason_for_a_warning(caplog):
    edited(list[WithDefault], [{"sku": "tea", "quantity": 1}], put_at(0, WithDefault("tea", 5)))
    assert not caplog.records
