"""The `shopping-cart` command, which fills customers' carts and checks them out."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Sequence

import click

from dyn_cli import main as dyn_cli
from dyn_cli.framework.command import CommandGroup
from dyn_cli.framework.failures import AnswerIsNo, Refused
from dyn_cli.framework.options import Number, Settings
from dyn_cli.framework.output import Answer
from dyn_cli.framework.rules import SETS
from dynamo_py import Store, carts
from shopping_cart.checkout import Checkout, Order, SoldOut
from shopping_cart.shop import Shop, listed

PROGRAM = "shopping-cart"
CHECKOUT_TIMEOUT_S = 30.0
"""Default timeout of a checkout, which reads the cart, commits, and then empties the cart."""


def _checked_text(ctx: click.Context, param: click.Parameter, value: str) -> str:
    if not 0 < len(value) <= carts.ITEM_CHARACTERS_MAX or not value.isprintable():
        raise click.BadParameter(
            f"it must have 1 to {carts.ITEM_CHARACTERS_MAX} printable characters", ctx, param
        )
    return value


_customer = click.argument("customer", callback=_checked_text)
_item = click.argument("item", callback=_checked_text)


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["--help", "-h"]})
def cli() -> None:
    """Fill customers' shopping carts, and check them out.

    A demo of dynamo-py: no item is lost, even if two devices change a cart at the same moment or
    nodes fail. No item is oversold or ordered twice.

    \b
    Start a cluster first:
      dyn-cli dev up --detach
      shopping-cart add alice apples 2
      shopping-cart restock apples 10
      shopping-cart checkout alice
    """


@cli.command("add")
@_customer
@_item
@click.argument("quantity", type=Number(1, carts.QUANTITY_MAX), default=1)
async def add(store: Store, timeout_s: float, customer: str, item: str, quantity: int) -> Answer:
    """Add an item to a cart, and show the cart.

    QUANTITY defaults to 1.
    """
    return _shown(await _shop(store).add(customer, item, quantity))


@cli.command("remove")
@_customer
@_item
async def remove(store: Store, timeout_s: float, customer: str, item: str) -> Answer:
    """Remove an item from a cart, whatever its quantity.

    The exit status is 1 if the item is not in the cart.
    """
    if not await _shop(store).remove(customer, item):
        raise AnswerIsNo(f"there is no {item} in {customer}'s cart")
    return Answer({"removed": item}, (f"removed {item} from {customer}'s cart",))


@cli.command("show")
@_customer
async def show(store: Store, timeout_s: float, customer: str) -> Answer:
    """Show the contents of a cart."""
    return _shown(await _shop(store).show(customer))


@cli.command("restock")
@_item
@click.argument("quantity", type=Number(1, carts.QUANTITY_MAX))
async def restock(store: Store, timeout_s: float, item: str, quantity: int) -> Answer:
    """Add units of an item to the stock."""
    return _in_stock(item, await _checkout(store).restock(item, quantity))


@cli.command("stock")
@_item
async def stock(store: Store, timeout_s: float, item: str) -> Answer:
    """Show how many units of an item are in stock."""
    return _in_stock(item, await _checkout(store).stock(item))


@cli.command("checkout", timeout_s=CHECKOUT_TIMEOUT_S)
@_customer
async def checkout(store: Store, timeout_s: float, customer: str) -> Answer:
    """Order everything in a cart.

    It is safe to repeat this command after any failure. The exit status is 1 if there is nothing
    left to order, and 5 if an item is sold out.
    """
    try:
        order = await _checkout(store).place_order(customer)
    except SoldOut as error:
        raise Refused(str(error)) from None
    if order is None:
        raise AnswerIsNo(f"{customer}'s cart is empty or already ordered; see `{PROGRAM} orders`")
    return Answer(_order_document(order), [_order_line(order)])


@cli.command("orders")
@_customer
@click.option("--limit", type=Number(1, 1000), default=20, help="Maximum number of orders.")
async def orders(store: Store, timeout_s: float, customer: str, limit: int) -> Answer:
    """List a customer's orders, newest first."""
    found = await _checkout(store).orders(customer, limit=limit)
    lines = [_order_line(order) for order in found]
    return Answer({"orders": [_order_document(order) for order in found]}, lines or ["no orders"])


@cli.command("web", acts_on="its own temporary nodes", rules={"--port": SETS})
@click.option(
    "--port",
    type=Number(1, 65535),
    help="Port on 127.0.0.1 for the page.  [default: 7790, or the next free one]",
)
def web(settings: Settings, port: int | None) -> None:
    """Serve an interactive web demo of siblings (conflicting versions).

    Two devices share a cart. You cut the network between them, change the cart on both, and watch
    the versions merge. The demo starts four temporary nodes, so you do not need a cluster. Ctrl-C
    stops it and deletes its data.
    """
    from shopping_cart.web.command import run as run_web

    run_web(port)


def _shop(store: Store) -> Shop:
    """Return a shop with a new device ID, so that each command acts as a separate device."""
    return Shop(store, device=secrets.token_hex(8))


def _checkout(store: Store) -> Checkout:
    return Checkout(store, _shop(store))


def _in_stock(item: str, left: int) -> Answer:
    return Answer({"item": item, "left": left}, [f"{left} {item} in stock"])


def _order_document(order: Order) -> dict[str, object]:
    created = order.created.isoformat()
    return {"number": order.number, "created": created, "items": order.cart.contents()}


def _order_line(order: Order) -> str:
    return f"order {order.number}  {order.created:%Y-%m-%d %H:%M:%S} UTC  {listed(order.cart)}"


def _shown(cart: carts.Cart) -> Answer:
    contents = cart.contents()
    lines = [f"{quantity:>7}  {item}" for item, quantity in contents.items()]
    return Answer(contents, lines or ["the cart is empty"])


def run(arguments: Sequence[str]) -> int:
    """Run a command line and return its exit status. The statuses are the same as for `dyn-cli`."""
    return dyn_cli.run(arguments, cli, PROGRAM)


def main() -> None:
    """The entry point of the installed program."""
    sys.exit(run(sys.argv[1:]))
