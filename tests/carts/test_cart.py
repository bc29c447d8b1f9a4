"""The cart against a simple model: the set of all operations that a copy knows."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_py.carts.cart import Cart, merge_all
from dynamo_py.carts.codec import decode_cart, encode_cart, merge_values
from dynamo_py.carts.tags import Tag

DEVICES = ("phone", "laptop", "tablet")
ITEMS = ("apples", "bread", "cheese")


@dataclass
class Model:
    """One copy as the operations that it knows: additions, and the additions removed."""

    added: dict[Tag, tuple[str, int]] = field(default_factory=dict)
    removed: set[Tag] = field(default_factory=set)

    def remove(self, item: str) -> None:
        self.removed |= {tag for tag, (what, _) in self.added.items() if what == item}

    def learn(self, other: Model) -> None:
        self.added |= other.added
        self.removed |= other.removed

    def contents(self) -> dict[str, int]:
        found: dict[str, int] = {}
        for tag, (item, quantity) in self.added.items():
            if tag not in self.removed:
                found[item] = found.get(item, 0) + quantity
        return found


devices = st.sampled_from(range(len(DEVICES)))
steps = st.lists(
    st.one_of(
        st.tuples(st.just("add"), devices, st.sampled_from(ITEMS), st.integers(1, 3)),
        st.tuples(st.just("remove"), devices, st.sampled_from(ITEMS)),
        st.tuples(st.just("merge"), devices, devices),
    ),
    max_size=30,
)


def play(history: list[tuple]) -> tuple[list[Cart], list[Model]]:
    """Each device's cart and model after a history of actions and merges."""
    carts = [Cart() for _ in DEVICES]
    models = [Model() for _ in DEVICES]
    counters = [0 for _ in DEVICES]
    for what, device, *rest in history:
        match what, rest:
            case "add", [item, quantity]:
                counters[device] += 1
                tag = Tag(DEVICES[device], counters[device])
                carts[device] = carts[device].add(tag, item, quantity)
                models[device].added[tag] = (item, quantity)
            case "remove", [item]:
                carts[device] = carts[device].remove(item)
                models[device].remove(item)
            case "merge", [other]:
                carts[device] = carts[device].merge(carts[other])
                models[device].learn(models[other])
    return carts, models


@pytest.mark.slow
@given(steps)
def test_a_cart_has_the_same_contents_as_the_model(history):
    carts, models = play(history)
    for cart, model in zip(carts, models, strict=True):
        cart._check()
        assert cart.contents() == model.contents()


@given(steps)
def test_merge_is_commutative_associative_and_idempotent(history):
    (a, b, c), _ = play(history)
    assert a.merge(b) == b.merge(a)
    assert a.merge(b).merge(c) == a.merge(b.merge(c))
    assert a.merge(a) == a
    assert a.merge(b).merge(b) == a.merge(b)


@given(steps)
def test_all_copies_merged_are_the_same_in_any_order(history):
    carts, models = play(history)
    for model in models[1:]:
        models[0].learn(model)
    assert merge_all(carts).contents() == models[0].contents()
    assert merge_all(carts) == merge_all(reversed(carts))


@given(steps)
def test_siblings_merge_as_bytes_to_the_same_bytes_in_any_order(history):
    carts, _ = play(history)
    values = [encode_cart(cart) for cart in carts]
    assert merge_values(values) == merge_values(values[::-1]) == encode_cart(merge_all(carts))


@given(steps)
def test_a_cart_is_decoded_to_what_was_encoded(history):
    for cart in play(history)[0]:
        assert decode_cart(encode_cart(cart)) == cart


def test_a_removed_item_does_not_come_back_as_in_the_dynamo_paper():
    """A union of items would bring back the bread (DeCandia et al. 2007, section 4.4)."""
    before = Cart().add(Tag("phone", 1), "bread").add(Tag("phone", 2), "apples")
    removed_here = before.remove("bread")
    added_there = before.add(Tag("laptop", 1), "cheese")
    assert removed_here.merge(added_there).contents() == {"apples": 1, "cheese": 1}


def test_an_addition_made_during_a_removal_of_the_same_item_stays():
    before = Cart().add(Tag("phone", 1), "bread", 2)
    merged = before.remove("bread").merge(before.add(Tag("laptop", 1), "bread"))
    assert merged.contents() == {"bread": 1}


def test_an_item_can_be_added_again_after_its_removal():
    cart = Cart().add(Tag("phone", 1), "bread").remove("bread").add(Tag("phone", 2), "bread")
    assert cart.contents() == {"bread": 1}


def test_an_action_repeated_with_its_tag_counts_once():
    once = Cart().add(Tag("phone", 1), "bread", 2)
    assert once.add(Tag("phone", 1), "bread", 2) == once
    removed = once.remove("bread")
    assert removed.add(Tag("phone", 1), "bread", 2) == removed


def test_an_addition_that_arrives_out_of_order_is_not_lost():
    """The phone's first write arrives after its second, which must not cover it."""
    first = Cart().add(Tag("phone", 1), "bread")
    second = Cart().add(Tag("phone", 2), "apples")
    assert second.merge(first).contents() == {"apples": 1, "bread": 1}


def test_a_cart_does_not_grow_with_removed_additions():
    cart = Cart()
    for counter in range(1, 500):
        cart = cart.add(Tag("phone", counter), "bread").remove("bread")
    assert len(encode_cart(cart)) < 100


def test_contents_are_sorted_by_name():
    cart = Cart().add(Tag("b", 1), "tea", 2).add(Tag("a", 1), "apples").add(Tag("a", 2), "tea")
    assert list(cart.contents().items()) == [("apples", 1), ("tea", 3)]
