"""`shopping-cart`: customers' carts from the command line."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Sequence

import click

from dyn_cli import main as dyn_cli
from dyn_cli.framework.command import CommandGroup
from dyn_cli.framework.failures import AnswerIsNo
from dyn_cli.framework.options import Number, Settings
from dyn_cli.framework.output import Answer
from dynamo_py import Store, carts
from shopping_cart.shop import Shop

PROGRAM = "shopping-cart"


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
    """Fill customers' shopping carts.

    A demo of dynamo-py: no item is lost, even if two devices change a cart at the same moment or
    nodes fail.

    \b
    Start a cluster first:
      dyn-cli dev up --detach
      shopping-cart add alice apples 2
    """


@cli.command("add")
@_customer
@_item
@click.argument("quantity", type=Number(1, carts.QUANTITY_MAX), default=1)
async def add(store: Store, timeout_s: float, customer: str, item: str, quantity: int) -> Answer:
    """Add an item to a cart, and show the cart.

    QUANTITY is 1 if it is not given.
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
    """Show what is in a cart."""
    return _shown(await _shop(store).show(customer))


@cli.command("web")
@click.option(
    "--port",
    type=Number(1, 65535),
    help="Where the page is served, on 127.0.0.1.  [default: 7790, or the next free one]",
)
def web(settings: Settings, port: int | None) -> None:
    """Show on a page what siblings are for, with four nodes of its own.

    Two devices share a cart. You cut the network between them, change both carts, and see how they
    merge. It needs no cluster, and leaves nothing behind. Ctrl-C ends it.
    """
    from shopping_cart.web.command import run as run_web

    run_web(port)


def _shop(store: Store) -> Shop:
    """Each command is a device of its own."""
    return Shop(store, device=secrets.token_hex(8))


def _shown(cart: carts.Cart) -> Answer:
    contents = cart.contents()
    lines = [f"{quantity:>7}  {item}" for item, quantity in contents.items()]
    return Answer(contents, lines or ["the cart is empty"])


def run(arguments: Sequence[str]) -> int:
    """Run a command line and return its exit status, with the same numbers as `dyn-cli`."""
    return dyn_cli.run(arguments, cli, PROGRAM)


def main() -> None:
    """The entry point of the installed program."""
    sys.exit(run(sys.argv[1:]))
