"""An old model's edit keeps the unknown fields of each list element, or writes nothing."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo_py import InvalidRequest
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
def test_an_edit_in_place_keeps_the_fields_and_a_replacement_writes_nothing(
    dynamo_store, name, resolver, write
):
    dynamo_store.admin.set_bucket(name, resolver=resolver)
    plain, orders = dynamo_store.bucket(name, codec="json"), dynamo_store.bucket(name, model=Order)
    plain.put("o", {"lines": [TEA, JAM]})
    with pytest.raises(InvalidRequest, match=r"'discount'.*in place") as raised:
        write(dynamo_store, orders, replace_first)
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", False)
    assert plain.get("o").one() == {"lines": [TEA, JAM]}
    write(dynamo_store, orders, add_one)
    assert plain.get("o").one()["lines"] == [TEA | {"quantity": 2}, JAM]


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


@pytest.mark.parametrize(
    "lines",
    [
        [Line("oil", 3), Line("jam", 1)],
        [Line("jam", 1), Line("tea", 2)],
        [Line("jam", 1), Line("green tea", 1)],
    ],
)
def test_a_new_object_that_may_be_an_edit_is_rejected(lines):
    with pytest.raises(InvalidRequest, match="discount"):
        edited(Order, {"lines": [TEA, JAM]}, lambda order: setattr(order, "lines", lines))


def test_one_of_two_equal_elements_cannot_be_rebuilt():
    stored = {"lines": [TEA, TEA | {"discount": 0}]}
    with pytest.raises(InvalidRequest, match="discount"):
        edited(Order, stored, lambda order: setattr(order, "lines", [Line("tea", 1)]))


def test_an_element_without_unknown_fields_can_be_replaced():
    new = edited(Order, {"lines": [{"sku": "oil", "quantity": 1}, JAM]}, replace_first)
    assert new["lines"] == [{"sku": "oil", "quantity": 2}, JAM]


@dataclass(frozen=True)
class Task:
    id: int
    state: str


def test_an_id_tells_a_changed_element_from_a_new_one():
    def edit(tasks):
        tasks[:] = [Task(3, "new"), Task(2, "done")]

    stored = [{"id": number, "state": "new", "owner": number} for number in (1, 2)]
    new = edited(list[Task], stored, edit)
    assert new == [{"id": 3, "state": "new"}, {"id": 2, "state": "done", "owner": 2}]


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
