"""`python -m bench.models`: compares a typed bucket with a JSON bucket plus validation by hand.

The node is embedded and in memory, so that the conversion is as large a share of a call as it can
be. Both variants run in short alternating rounds. The figures are medians of the CPU time.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from statistics import median
from typing import Any

import click
import msgspec
import pydantic
import trio

from dynamo_py import Store, open_node

CALLS = 100
"""Number of calls in a round."""
LINES = (1, 100)
"""The sizes of the measured orders."""

Call = Callable[[], Awaitable[object]]


@dataclasses.dataclass
class OrderLine:
    """One product in an order."""

    product: str
    count: int


@dataclasses.dataclass
class DataclassOrder:
    """An order that msgspec converts."""

    customer: str
    created: datetime
    lines: list[OrderLine]


class PydanticOrder(pydantic.BaseModel):
    """An order that pydantic converts."""

    customer: str
    created: datetime
    lines: list[OrderLine]


BY_HAND: dict[type[Any], tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    PydanticOrder: (partial(PydanticOrder.model_dump, mode="json"), PydanticOrder.model_validate),
    DataclassOrder: (msgspec.to_builtins, partial(msgspec.convert, type=DataclassOrder)),
}
"""For each model, the library's functions that convert an instance to a dict and back."""


async def _cpu_us(call: Call) -> float:
    started_s = time.process_time()
    for _ in range(CALLS):
        await call()
    return (time.process_time() - started_s) / CALLS * 1e6


async def _compared(by_hand: Call, typed: Call, rounds: int) -> str:
    pairs = [(await _cpu_us(by_hand), await _cpu_us(typed)) for _ in range(rounds)]
    before_us, after_us = map(median, zip(*pairs, strict=True))
    speed = median(before / after for before, after in pairs)
    return f"{before_us:.0f} µs by hand, {after_us:.0f} µs typed, {speed:.2f} times the speed"


async def _measure(store: Store, model: type[Any], lines: int, rounds: int) -> None:
    dump, validate = BY_HAND[model]
    documents, orders = store.bucket("orders", codec="json"), store.bucket("orders", model=model)
    order = model(
        customer="ann",
        created=datetime(2026, 1, 1, tzinfo=UTC),
        lines=[OrderLine(f"product {number}", number) for number in range(lines)],
    )

    async def get_by_hand() -> object:
        return validate((await documents.get("first")).one())

    async def get_typed() -> object:
        return (await orders.get("first")).one()

    writes = await _compared(
        lambda: documents.overwrite("first", dump(order)),
        lambda: orders.overwrite("first", order),
        rounds,
    )
    click.echo(f"{model.__name__}, {lines} lines, overwrite: {writes}")
    gets = await _compared(get_by_hand, get_typed, rounds)
    click.echo(f"{model.__name__}, {lines} lines, get: {gets}")


async def _run(rounds: int) -> None:
    async with open_node(data_dir=None) as node:
        for model in BY_HAND:
            for lines in LINES:
                await _measure(node.store, model, lines, rounds)


@click.command()
@click.option("--rounds", default=21, show_default=True, help="Number of rounds per variant.")
def main(rounds: int) -> None:
    """Compare a typed bucket with a JSON bucket plus the library's own validation."""
    trio.run(_run, rounds)


if __name__ == "__main__":
    main()
