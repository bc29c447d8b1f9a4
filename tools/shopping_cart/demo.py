"""The scripted demo that `make demo` runs: one cart, two devices and three real nodes.

One node is killed and later restarted. Each step prints what happens and checks the result. The
cart is read from every node, and finally checked out. The exit status is 0 only if every check
passed.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass

import trio

import dynamo_py
from dyn_cli.dev.cluster import DevCluster
from dyn_cli.dev.temporary import temporary_cluster, until_signal, wait_until
from dyn_cli.framework.failures import Failed
from dynamo_py import carts
from shopping_cart.checkout import Checkout, SoldOut
from shopping_cart.shop import BUCKET, Shop, listed

CUSTOMER = "alice"
NODES = ("n1", "n2", "n3")
FINAL = {"cheese": 1, "coffee": 3, "tea": 1}
"""The expected final contents of the cart: every item that was added and not removed."""
CONVERGED_S = 20.0
READ_S = 2.0
LOG_LINES = 15
"""Number of lines to print from the end of each node's log if a check fails."""
INTERRUPTED = 130


def heading(text: str) -> None:
    """Print a line without indentation."""
    print(text, flush=True)


def say(text: str) -> None:
    """Print an indented line below the heading of a step."""
    print(f"   {text}", flush=True)


def expect(condition: bool, message: str) -> None:
    """Raise `Failed` unless the condition holds."""
    if not condition:
        raise Failed(message)


@dataclass
class Device:
    """One of the customer's devices, with the version of the cart that its screen shows."""

    name: str
    shop: Shop
    checkout: Checkout
    bucket: dynamo_py.Bucket
    seen: dynamo_py.Fetched | None = None

    @classmethod
    def at(cls, name: str, store: dynamo_py.Store) -> Device:
        """Create a device that shops through ``store``."""
        shop = Shop(store, device=name)
        return cls(name, shop, Checkout(store, shop), store.bucket(BUCKET, codec="raw"))

    async def look(self) -> carts.Cart:
        """Read the cart, and remember this version as the one on the screen."""
        self.seen = await self.bucket.get(CUSTOMER)
        return carts.decode_cart(carts.merge_values(self.seen.values))

    async def change_what_is_seen(self, *, add: str, remove: str | None = None) -> None:
        """Change and store the cart on the screen, without first reading other devices' changes."""
        assert self.seen is not None, "call look() first"
        cart = carts.decode_cart(carts.merge_values(self.seen.values)).add(self.shop.new_tag(), add)
        if remove is not None:
            cart = cart.remove(remove)
        done = await self.bucket.put(CUSTOMER, carts.encode_cart(cart), context=self.seen)
        removed = f" and removes the {remove}" if remove else ""
        say(f"{self.name} adds 1 {add}{removed}: stored on {' and '.join(done.acked)}")

    async def check_out(self) -> None:
        """Order the cart, and print the result."""
        order = await self.checkout.place_order(CUSTOMER)
        result = f"places order {order.number}" if order else "finds the cart already ordered"
        say(f"{self.name} {result}")


class Story:
    """The steps of the demo, in order. Each step continues with the previous step's cart."""

    def __init__(
        self, cluster: DevCluster, phone: Device, laptop: Device, store: dynamo_py.Store
    ) -> None:
        """The devices have their own connections. ``store`` is used to inspect the replicas."""
        self._cluster = cluster
        self._phone = phone
        self._laptop = laptop
        self._carts = store.bucket(BUCKET, codec="raw")
        self._step = 1

    def _heading(self, text: str) -> None:
        self._step += 1
        heading(f"\n{self._step}. {text}")

    async def play(self) -> None:
        """Run all steps. Raises `Failed` if a check fails."""
        await self.alice_shops_on_her_phone()
        await self.two_devices_change_the_cart_while_a_node_is_dead()
        await self.the_siblings_merge()
        await self.shopping_continues()
        await self.the_node_comes_back()
        await self.another_node_fails()
        await self.an_item_is_sold_out()
        await self.both_devices_check_out()
        await self.orders_are_listed_newest_first()

    async def alice_shops_on_her_phone(self) -> None:
        """Add two items, and check that both devices show them."""
        self._heading("Alice shops on her phone")
        await self._phone.shop.add(CUSTOMER, "apples", 2)
        await self._phone.shop.add(CUSTOMER, "bread")
        for device in (self._phone, self._laptop):
            cart = await device.look()
            say(f"{device.name} shows: {listed(cart)}")
            expect(cart.contents() == {"apples": 2, "bread": 1}, f"{device.name} shows otherwise")

    async def two_devices_change_the_cart_while_a_node_is_dead(self) -> None:
        """Kill a node, and change the cart on both devices without either seeing the other's
        change."""
        self._heading("Node n3 is killed, and both devices change the cart at the same time")
        say("$ dyn-cli dev kill 3")
        await self._cluster.kill(3)
        await self._phone.change_what_is_seen(add="cheese")
        await self._laptop.change_what_is_seen(add="tea", remove="bread")
        say("neither device has seen the other's change")

    async def the_siblings_merge(self) -> None:
        """Check that the store kept both versions, and that `dynamo_py.carts` merges them."""
        self._heading("The store has kept both versions, as siblings")
        found = await self._carts.get(CUSTOMER)
        for number, value in enumerate(found.values, 1):
            say(f"sibling {number}: {listed(carts.decode_cart(value))}")
        expect(len(found.values) == 2, f"there are {len(found.values)} siblings, not 2")
        merged = carts.decode_cart(carts.merge_values(found.values))
        say(f"merged:    {listed(merged)}")
        say("a plain union would have brought the bread back: a cart remembers what was removed")
        wanted = {"apples": 2, "cheese": 1, "tea": 1}
        expect(merged.contents() == wanted, "the merged cart is wrong")

    async def shopping_continues(self) -> None:
        """Check that the next change stores the merged cart, with only two of three nodes up."""
        self._heading("Alice goes on shopping while n3 is dead")
        cart = await self._phone.shop.add(CUSTOMER, "coffee", 3)
        say(f"phone adds 3 coffee:       {listed(cart)}")
        await self._laptop.shop.remove(CUSTOMER, "apples")
        cart = await self._laptop.look()
        say(f"laptop removes the apples: {listed(cart)}")
        expect(cart.contents() == FINAL, "the cart is wrong")
        found = await self._carts.get(CUSTOMER)
        expect(len(found.values) == 1, "the siblings were not merged in the store")

    async def the_node_comes_back(self) -> None:
        """Restart the killed node, and wait until its stale replica is repaired."""
        self._heading("Node n3 comes back with an old copy, and is repaired")
        say("$ dyn-cli dev start 3")
        await self._cluster.start(3)
        old = await self._carts.get(CUSTOMER, node="n3")
        cart = carts.decode_cart(carts.merge_values(old.values))
        if cart.contents() == FINAL:
            say("the other nodes have already repaired it in the background")
        else:
            say(f"n3 starts with: {listed(cart)}")
            say("a read from all three nodes finds the old copy and replaces it")
        await self._wait_repaired()
        for name in NODES:
            copy = await self._carts.get(CUSTOMER, node=name)
            say(f"{name} has: {listed(carts.decode_cart(copy.one()))}")

    async def another_node_fails(self) -> None:
        """Kill another node, and check that the cart can be read with the repaired node's help."""
        self._heading("Node n1 is killed, and n3 answers with what it had missed")
        say("$ dyn-cli dev kill 1")
        await self._cluster.kill(1)
        cart = await self._laptop.look()
        say(f"laptop shows: {listed(cart)}")
        expect(cart.contents() == FINAL, "the cart is wrong")

    async def an_item_is_sold_out(self) -> None:
        """Check that a checkout with one missing item orders nothing and keeps the stock."""
        self._heading("Alice checks out while n1 is dead, but the tea is sold out")
        await self._phone.checkout.restock("cheese", 1)
        await self._phone.checkout.restock("coffee", 5)
        await self._expect_stock(cheese=1, coffee=5, tea=0)
        try:
            await self._phone.checkout.place_order(CUSTOMER)
        except SoldOut as error:
            say(f"phone: {error}")
        else:
            raise Failed("tea was sold without stock")
        await self._expect_stock(cheese=1, coffee=5, tea=0)

    async def both_devices_check_out(self) -> None:
        """Check that two concurrent checkouts of one cart place a single order."""
        self._heading("Tea is delivered, and both devices check out at the same time")
        await self._phone.checkout.restock("tea", 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._phone.check_out)
            nursery.start_soon(self._laptop.check_out)
        await self._expect_stock(cheese=0, coffee=2, tea=1)

    async def orders_are_listed_newest_first(self) -> None:
        """Place a second order, and check the list of orders."""
        self._heading("Alice orders more coffee, and lists her orders, newest first")
        await self._laptop.shop.add(CUSTOMER, "coffee", 2)
        await self._laptop.check_out()
        orders = await self._phone.checkout.orders(CUSTOMER, limit=10)
        for order in orders:
            say(f"order {order.number}: {listed(order.cart)}")
        ordered = [order.cart.contents() for order in orders]
        expect(ordered == [{"coffee": 2}, FINAL], "the orders are wrong")
        await self._expect_stock(cheese=0, coffee=0, tea=1)

    async def _expect_stock(self, **wanted: int) -> None:
        stock = {item: await self._phone.checkout.stock(item) for item in wanted}
        say(f"in stock: {', '.join(f'{left} {item}' for item, left in stock.items())}")
        expect(stock == wanted, "the stock is wrong")

    async def _wait_repaired(self) -> None:
        """Read from all replicas, which triggers read repair, until every node has the final
        cart."""

        def has_only_final_cart(copy: dynamo_py.Fetched) -> bool:
            return [carts.decode_cart(value).contents() for value in copy.values] == [FINAL]

        async def is_repaired() -> bool:
            try:
                await self._carts.get(CUSTOMER, r="all", timeout=READ_S)
                copies = [await self._carts.get(CUSTOMER, node=name) for name in NODES]
            except dynamo_py.DynamoError as error:
                # The other nodes may not have noticed yet that n3 is back.
                if error.retryable:
                    return False
                raise
            return all(has_only_final_cart(copy) for copy in copies)

        await wait_until(is_repaired, "the nodes' copies still differ", within_s=CONVERGED_S)


async def play() -> None:
    """Start the nodes, run all steps, and stop the nodes."""
    started_s = trio.current_time()
    heading("A shopping cart that loses nothing\n\n1. Three nodes start")
    say("$ dyn-cli dev up --nodes 3 --detach")
    async with temporary_cluster() as cluster:
        addresses = cluster.addresses
        say(f"n1, n2 and n3 are ready: {', '.join(addresses)}")
        async with (
            dynamo_py.connect(addresses[0], addresses[1]) as phone,
            dynamo_py.connect(addresses[1], addresses[0]) as laptop,
            dynamo_py.connect(*addresses) as store,
        ):
            story = Story(cluster, Device.at("phone", phone), Device.at("laptop", laptop), store)
            try:
                await story.play()
            except Failed:
                for node in cluster.nodes:
                    lines = cluster.tail(node.number, LOG_LINES)
                    print(f"--- {node.name}", *lines, sep="\n", file=sys.stderr)
                raise
    seconds = trio.current_time() - started_s
    heading("\nNothing was oversold, and nothing was ordered twice.")
    heading(f"No added item was lost, and no removed one came back. ({seconds:.1f} s)")


def main() -> None:
    """The entry point of `python -m shopping_cart.demo`."""
    status: str | int = 0  # `sys.exit` prints a string, and then exits with 1.
    try:
        trio.run(until_signal, play)
    except* (Failed, SoldOut, dynamo_py.DynamoError) as errors:
        status = f"\nFAILED: {errors.exceptions[0]}"
    except* KeyboardInterrupt:
        status = INTERRUPTED
    sys.exit(status)


if __name__ == "__main__":
    main()
