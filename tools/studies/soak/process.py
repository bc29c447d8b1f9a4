"""Runs a node or the soak test's client in a process that takes a census on request.

    python -m studies.soak.process OPTIONS node ARGUMENTS OF dyn-cli
    python -m studies.soak.process OPTIONS client ADDRESSES

Nothing of the store is imported before the bounds have been shrunk.
"""

from __future__ import annotations

import signal
import sys
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from studies.soak import bounds
from studies.soak.heap import record_heap

if TYPE_CHECKING:
    from dynamo_py.node.node import Node

CENSUS_SIGNAL = signal.SIGUSR1
HEAP_SUFFIX = ".heap"
"""Replaces the suffix of the censuses' file, to name the file for `record_heap`."""


async def _take_censuses(path: Path, node: Node | None) -> None:
    from studies.soak.census import append_census, count_rows

    with trio.open_signal_receiver(CENSUS_SIGNAL) as requests:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_heap, path.with_suffix(HEAP_SUFFIX))
            async for _ in requests:
                append_census(path, await count_rows(node.committer) if node else Counter())


def _plant_leak() -> None:
    """Make the node keep eight bytes for each write, which its memory use alone would not show."""
    from dynamo_py.storage.replica.replica import Replica

    write = Replica.write

    def leaking_write(self: Replica, *arguments: Any, **options: Any) -> Any:
        vars(self).setdefault("_planted_leak", []).append(None)
        return write(self, *arguments, **options)

    Replica.write = leaking_write  # type: ignore[method-assign]


def _run_node(census: Path, arguments: tuple[str, ...]) -> None:
    from dyn_cli.__main__ import main as run_command
    from dynamo_py.node.node import Node

    wait_ready = Node.wait_ready

    async def count_once_started(node: Node) -> None:
        Node.wait_ready = wait_ready  # type: ignore[method-assign]
        node.nursery.start_soon(_take_censuses, census, node)
        await wait_ready(node)

    Node.wait_ready = count_once_started  # type: ignore[method-assign,assignment]
    sys.argv[1:] = ["node", *arguments]
    run_command()


async def _run_client(census: Path, addresses: tuple[str, ...]) -> None:
    from studies.soak.features import use_every_feature

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_take_censuses, census, None)
        await use_every_feature(addresses)


@click.command(context_settings={"allow_interspersed_args": False})
@click.option("--census", type=click.Path(path_type=Path), required=True)
@click.option("--shrink", is_flag=True)
@click.option("--leak", is_flag=True)
@click.argument("role", type=click.Choice(["node", "client"]))
@click.argument("arguments", nargs=-1)
def main(*, census: Path, shrink: bool, leak: bool, role: str, arguments: tuple[str, ...]) -> None:
    """Run the process, and append a census to a file after each `CENSUS_SIGNAL`."""
    signal.signal(CENSUS_SIGNAL, signal.SIG_IGN)
    if shrink:
        bounds.shrink()
    if leak:
        _plant_leak()
    if role == "node":
        _run_node(census, arguments)
    else:
        trio.run(_run_client, census, arguments)


if __name__ == "__main__":
    main()
