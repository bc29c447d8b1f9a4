"""A shopping cart whose versions merge without losing items or bringing removed items back.

The cart in the Dynamo paper merges two versions by taking the union of their items, so "deleted
items can resurface" (DeCandia et al. 2007, section 4.4). A union cannot distinguish "this version
has not seen the item yet" from "this version has removed the item".

This cart can distinguish them. Each addition has a unique tag, and a cart stores both its current
additions and all tags that it has ever *seen*. If a tag was seen but is not in the cart, its
addition was removed. A merge keeps an addition if both carts contain it, or if one contains it and
the other has not seen it (an observed-remove set without tombstones; Bieniusa et al. 2012). This is
the join of a semilattice, so the order and the number of merges do not matter.

As a result:

- If one device adds an item while another device removes it, the new addition stays.
- Removing an item removes exactly the additions of it that the device has seen.
- The quantity of an item is the sum of its additions.

Two ways to save space look tempting but are wrong. First, do not combine the additions of an item
into one, because a concurrent removal on another device would not cover the combined addition.
Second, do not delete an empty cart from the store, because its seen tags stop older versions from
bringing items back. The seen tags need one range for each device that has ever added an item (see
`dynamo_py.carts.tags`), and a removal needs no space.

Invariants: the tag of every addition is among the seen tags. Additions are sorted by tag, so carts
with the same state compare equal.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

from dynamo_py.carts.tags import NOTHING, Tag, TagSet

ITEM_CHARACTERS_MAX = 200
"""Maximum length of an item's name."""
QUANTITY_MAX = 1_000_000
"""Maximum quantity of a single addition."""


class Addition(NamedTuple):
    """One action in which a customer added ``quantity`` units of ``item`` to a cart."""

    tag: Tag
    """The unique id of this action."""
    item: str
    """The name of the item."""
    quantity: int
    """The number of units that were added."""


@dataclass(frozen=True, slots=True)
class Cart:
    """An immutable version of a shopping cart. ``Cart()`` creates an empty cart."""

    additions: tuple[Addition, ...] = ()
    """The additions that have not been removed, sorted by tag."""
    seen: TagSet = NOTHING
    """The tags of all additions that this version has seen, including removed additions. A merge
    uses them to tell a removed addition from a new one. Empty by default."""

    def add(self, tag: Tag, item: str, quantity: int = 1) -> Cart:
        """Return a cart with ``quantity`` more units of ``item``.

        Use a new ``tag`` for each action. If the cart has already seen the tag, it is returned
        unchanged. An action that you retry with the same tag therefore counts only once, even if
        you apply it to a different version of the cart.
        """
        assert 0 < quantity <= QUANTITY_MAX
        if tag in self.seen:
            return self
        additions = sorted([*self.additions, Addition(tag, item, quantity)])
        return Cart(tuple(additions), self.seen.union(TagSet.of(tag)))

    def remove(self, item: str) -> Cart:
        """Return a cart without ``item``. Concurrent additions on other devices survive a merge."""
        return Cart(tuple(each for each in self.additions if each.item != item), self.seen)

    def merge(self, other: Cart) -> Cart:
        """Return the merge of both carts. Merging is commutative, associative and idempotent."""
        mine, theirs = set(self.additions), set(other.additions)
        kept = {
            *(mine & theirs),
            *(each for each in mine if each.tag not in other.seen),
            *(each for each in theirs if each.tag not in self.seen),
        }
        return Cart(tuple(sorted(kept)), self.seen.union(other.seen))

    def contents(self) -> dict[str, int]:
        """Return the quantity of each item, keyed and sorted by item name."""
        quantities: dict[str, int] = {}
        for each in sorted(self.additions, key=lambda addition: addition.item):
            quantities[each.item] = quantities.get(each.item, 0) + each.quantity
        return quantities

    def _check(self) -> None:
        self.seen._check()
        tags = [each.tag for each in self.additions]
        assert tags == sorted(set(tags)), "additions are in order, each tag once"
        assert all(tag in self.seen for tag in tags), "what is in the cart was seen"
        assert all(0 < each.quantity <= QUANTITY_MAX for each in self.additions)


def merge_all(carts: Iterable[Cart]) -> Cart:
    """Merge all ``carts``. Return an empty cart if there are none."""
    return reduce(Cart.merge, carts, Cart())
