"""The `dyn-cli dev` commands, which manage a cluster of real processes on this machine."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.dev import BASE_PORT, DIRECTORY, NODES, PARTITIONS, REPLICAS
from dyn_cli.framework.checks import is_given, is_given_empty
from dyn_cli.framework.command import CommandGroup, usage_error
from dyn_cli.framework.failures import ExitStatus, Refused
from dyn_cli.framework.options import FormerlySingle, Number, Settings, Type, UserPath
from dyn_cli.framework.output import (
    Answer,
    TextTable,
    counted,
    print_answer,
    print_json,
    print_text,
)
from dyn_cli.framework.rules import OPTIONAL

if TYPE_CHECKING:
    from dyn_cli.dev.cluster import DevCluster


NODES_MAX = 50
FOLLOW_S = 0.2
"""Interval at which `dev logs --follow` checks for new lines."""

_directory_option = click.option(
    "--dir",
    "directory",
    type=UserPath(file_okay=False, path_type=Path),
    default=Path(DIRECTORY),
    help="The directory that holds the cluster's data and logs.",
)


def node_number(text: str) -> int:
    """Parse a dev node's number, written as ``2`` or ``n2``."""
    digits = text.removeprefix("n")
    if not digits.isascii() or not digits.isdigit() or int(digits) < 1:
        raise ValueError(f"{text!r} is no node of a dev cluster: write 1 or n1")
    return int(digits)


def _region_names(
    ctx: click.Context, param: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...] | None:
    """Parse comma-separated lists of distinct region names, as a click callback."""
    if not values:
        return None
    text = ",".join(dict.fromkeys(values))
    names = tuple(each.strip() for each in text.split(","))
    if not all(names) or len(set(names)) < len(names):
        raise click.BadParameter(f"{text!r} is not a list of distinct names, such as eu,us")
    return names


def one_node[F: Callable[..., Any]](command: F) -> F:
    """Add ``--dir`` and the argument K, a node number, to a command."""
    number = click.argument("number", metavar="K", type=Type("number", node_number))
    return number(_directory_option(command))


@click.group("dev", cls=CommandGroup)
def dev_commands() -> None:
    """Run a development cluster on this machine.

    \b
    Examples:
      dyn-cli dev up --detach
      dyn-cli dev kill 2
      dyn-cli dev logs 1 --follow
      dyn-cli dev down --purge

    The nodes are real processes, named n1, n2, n3 and so on. Node n1 listens on port 7700 for
    clients, 7701 for other nodes and 7702 for HTTP. Each further node's ports are 10 higher.
    """


_dev_command = partial(dev_commands.command, acts_on="the dev cluster in --dir")


@_dev_command("up")
@click.option("--nodes", type=Number(1, NODES_MAX), help=f"Number of nodes.  [default: {NODES}]")
@click.option(
    "--regions",
    cls=FormerlySingle,
    metavar="NAMES",
    multiple=True,
    callback=_region_names,
    help="Create these regions, such as eu,us, each with --nodes nodes.",
)
@_directory_option
@click.option(
    "--base-port",
    type=Number(1, 65535),
    help=f"The first node's client port.  [default: {BASE_PORT}]",
)
@click.option(
    "--partitions",
    type=int,
    help=f"Number of partitions in the ring, a power of two.  [default: {PARTITIONS}]",
)
@click.option(
    "--replicas", type=int, help=f"Number of replicas of each key.  [default: {REPLICAS}]"
)
@click.option(
    "--secure",
    "is_secure",
    is_flag=True,
    help="Create certificates, and require TLS and a credential from every client.",
)
@click.option(
    "--detach", is_flag=True, help="Return when the cluster is ready, and leave it running."
)
def up(settings: Settings, directory: Path, detach: bool, **wanted: Any) -> ExitStatus:
    """Start a cluster, or restart its stopped nodes.

    If --dir contains no cluster, a new one is created. Unless you pass --detach, the command stays
    in the foreground and Ctrl-C stops the nodes. The data is kept until you run `dev down --purge`.

    \b
    Examples:
      dyn-cli dev up --detach
      dyn-cli dev up --detach --nodes 5 --dir other --base-port 7900
    """
    from dyn_cli.dev.up import open_or_create, run_up
    from dynamo_py.runtime.observability.shell import quoted

    cluster = open_or_create(directory, **wanted)
    was_up = all(cluster.state(node.number).value == "running" for node in cluster.nodes)
    # If the nodes were already running, they are not this command's to stop at Ctrl-C.
    is_foreground = not (detach or was_up)

    def text() -> Iterator[str | TextTable]:
        yield "the cluster was already running" if was_up else "the cluster is ready"
        yield _table(cluster)
        yield ""
        yield "To use it from other commands and programs:"
        yield f"export DYN_URL={quoted('dynamo://' + ','.join(cluster.addresses))}"
        if os.environ.get("DYN_NODES"):  # It must not keep naming another store.
            yield f"export DYN_NODES={quoted(','.join(cluster.addresses))}"
        yield from (f"export {name}={quoted(value)}" for name, value in cluster.variables.items())
        if is_foreground:
            yield "Ctrl-C stops the nodes."

    def show_ready() -> None:
        print_answer(Answer(_document(cluster), text()), settings.is_json)

    return run_up(cluster, on_ready=show_ready, is_foreground=is_foreground)


@_dev_command("down")
@_directory_option
@click.option("--purge", is_flag=True, help="Also delete the cluster and all its data.")
def down(settings: Settings, directory: Path, purge: bool) -> Answer:
    """Stop all nodes.

    Nodes that have not stopped after 10 s are killed. Their data is kept unless you pass --purge.
    """
    import trio

    if purge:
        _check_is_named(directory, settings)
    cluster = _opened(directory)
    with cluster.directory.locked():
        trio.run(cluster.down)
        document = _document(cluster)
        if purge:
            cluster.purge()
    return Answer(
        document, ("all nodes are stopped" + (", and their data is deleted" if purge else ""),)
    )


@_dev_command("status")
@_directory_option
def status(settings: Settings, directory: Path) -> Answer:
    """Show the nodes' processes and addresses.

    To see the cluster as the nodes themselves see it, use `cluster status`.
    """
    cluster = _opened(directory)
    return Answer(_document(cluster), (_table(cluster),))


@_dev_command("add", rules={"--region": OPTIONAL})
@_directory_option
@click.option(
    "--stage", is_flag=True, help="Only stage the join. `dyn-cli cluster commit` applies it."
)
@click.option(
    "--zone",
    default="",
    help="The node's failure domain, such as a rack or a building. Replicas are placed in"
    " different zones.  [default: a zone of its own]",
)
@click.option(
    "--weight",
    type=Number(0, 1000),
    default=1,
    help="The node's share of the data, relative to the other nodes' weights.",
)
@click.option(
    "--region", default="", help="The node's region.  [default: DYN_REGION, or the first region]"
)
def add(
    settings: Settings, directory: Path, stage: bool, zone: str, weight: int, region: str
) -> Answer:
    """Start a new node and add it to the cluster.

    The command returns when the node is a member. Its share of the data is copied in the
    background.

    \b
    Examples:
      dyn-cli dev add
      dyn-cli cluster transfers --follow
    """
    import trio

    from dynamo_py.runtime.observability.shell import command_line

    cluster = _opened(directory)
    with cluster.directory.locked():
        # Reload the state, because another command may have changed it before we got the lock.
        cluster = _opened(directory)
        added = trio.run(
            partial(cluster.add, is_staged=stage, zone=zone, weight=weight, region=region)
        )
    # Without --node, the next commands would use the default store, which may be another one.
    is_default = any(node.client in settings.nodes for node in cluster.nodes)
    suggest = partial(command_line, node=None if is_default else cluster.addresses[0])
    done, then = "is a member", suggest("cluster transfers", follow=True)
    if stage:
        done = "is waiting to join"
        then = f"{suggest('cluster plan')}, then {suggest('cluster commit')} or clear"
    text = (f"{added.name} {done}", _table(cluster), f"next: {then}")
    return Answer(_document(cluster), text)


def _add_action(name: str, done: str, help_text: str) -> None:
    """Register a command that calls the `DevCluster` method ``name`` for one node."""

    def act(settings: Settings, number: int, directory: Path) -> Answer:
        import trio

        cluster = _with_node(directory, number)
        with cluster.directory.locked():
            # Reload the state, because another command may have changed it before we got the lock.
            cluster = _opened(directory)
            trio.run(getattr(cluster, name), number)
        return Answer(_document(cluster), (f"{cluster.node(number).name} is {done}",))

    _dev_command(name, help=help_text)(one_node(act))


_add_action("kill", "killed", "Kill node K with SIGKILL to simulate a crash.")
_add_action(
    "stop",
    "stopped",
    "Stop node K gracefully with SIGTERM.\n\nThe node first finishes its requests in flight.",
)
_add_action(
    "start",
    "running",
    "Start node K again after kill or stop.\n\nThe command returns when the node"
    " serves requests, which needs at least a majority of the nodes. If fewer are"
    " running, it returns as soon as the node is up.",
)
_add_action(
    "pause",
    "paused",
    "Freeze node K with SIGSTOP to simulate a hung machine.\n\nThe node's connections"
    " stay open, but it does not respond.",
)
_add_action("resume", "running", "Resume node K after pause.")


@_dev_command("logs")
@one_node
@click.option("--follow", "-f", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option(
    "--lines",
    "-n",
    type=Number(min=0),
    default=100,
    help="Number of lines to print.",
)
def logs(settings: Settings, number: int, directory: Path, follow: bool, lines: int) -> None:
    """Print the end of node K's log."""
    cluster = _with_node(directory, number)
    node = cluster.node(number)

    def show(line: bytes) -> None:
        text = line.decode(errors="replace")
        if settings.is_json:
            print_json({"node": node.name, "line": text})
        else:
            print_text(text)

    log = cluster.directory.log_of(node)
    if not log.exists():
        raise Refused(f"{node.name} has no log: it was never started")
    with log.open("rb") as file:
        # `rest` is the text after the last line break, which the node may still be writing.
        *complete, rest = file.read().split(b"\n")
        for line in complete[max(0, len(complete) - lines) :]:
            show(line)
        while follow:
            time.sleep(FOLLOW_S)
            *complete, rest = (rest + file.read()).split(b"\n")
            for line in complete:
                show(line)
    if rest:
        show(rest)


def _opened(directory: Path) -> DevCluster:
    from dyn_cli.dev.cluster import DevCluster

    return DevCluster.open(directory)


def _check_is_named(directory: Path, settings: Settings) -> None:
    """Raise a usage error if the command line may mean another target than ``directory``."""
    if is_given_empty("--dir"):
        raise usage_error("--dir is empty: nothing was deleted; write . for the working directory")
    if is_given("--data") and not is_given("--dir"):
        raise usage_error("--data does not select a dev cluster: nothing was deleted; use --dir")
    if is_given("--node") and not is_given("--dir"):
        own = {node.client for node in _opened(directory).nodes}
        for address in settings.nodes:
            if address.replace("localhost:", "127.0.0.1:") not in own:
                raise usage_error(f"{address} is not a node of the dev cluster in {directory}")


def _with_node(directory: Path, number: int) -> DevCluster:
    """Open the cluster, and raise a usage error if it has no node with this number."""
    cluster = _opened(directory)
    if number > len(cluster.nodes):
        nodes = counted(len(cluster.nodes), "node")
        raise usage_error(f"there is no node {number}: the cluster has {nodes}")
    return cluster


def _document(cluster: DevCluster) -> dict[str, object]:
    """Return the cluster as a JSON document. Only a secure cluster has ``environment``."""
    document: dict[str, object] = {}
    if cluster.variables:
        document["environment"] = cluster.variables
    document["nodes"] = [
        {
            "number": node.number,
            "name": node.name,
            "region": node.region or "main",
            "pid": cluster.pid(node.number),
            "client": node.client,
            "peer": node.peer,
            "http": node.http,
            "state": cluster.state(node.number).value,
        }
        for node in cluster.nodes
    ]
    return document


def _table(cluster: DevCluster) -> TextTable:
    """Return a table of the nodes. It shows regions only if the cluster was created with some."""
    rows = []
    for node in cluster.nodes:
        state, pid = cluster.state(node.number).value, cluster.pid(node.number)
        rows.append((node.name, state, pid, node.client, node.peer, node.http))
    columns = ("node", "state", "pid", "client address", "peer address", "HTTP address")
    if not cluster.nodes[0].region:
        return TextTable(columns, rows)
    with_regions = [(*row, node.region) for row, node in zip(rows, cluster.nodes, strict=True)]
    return TextTable((*columns, "region"), with_regions)
