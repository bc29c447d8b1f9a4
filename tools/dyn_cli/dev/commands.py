"""`dyn-cli dev`: a cluster of real processes on this machine."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dyn_cli.dev import BASE_PORT, DIRECTORY, NODES, PARTITIONS, REPLICAS
from dyn_cli.framework.command import CommandGroup, usage_error
from dyn_cli.framework.failures import ExitStatus, Refused
from dyn_cli.framework.options import Number, Settings, Type
from dyn_cli.framework.output import (
    Answer,
    TextTable,
    counted,
    print_answer,
    print_json,
    print_text,
)

if TYPE_CHECKING:
    from dyn_cli.dev.cluster import DevCluster

F = TypeVar("F", bound=Callable[..., Any])

NODES_MAX = 50
FOLLOW_S = 0.2
"""How often `dev logs --follow` looks for new lines."""

_directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(DIRECTORY),
    help="The cluster's directory, with its data and logs.",
)


def node_number(text: str) -> int:
    """The number of a dev node: ``2``, or its name, ``n2``."""
    digits = text.removeprefix("n")
    if not digits.isascii() or not digits.isdigit() or int(digits) < 1:
        raise ValueError(f"{text!r} is no node of a dev cluster: write 1 or n1")
    return int(digits)


def one_node(command: F) -> F:
    """Decorator: adds ``--dir`` and the number of one of its nodes."""
    number = click.argument("number", metavar="K", type=Type("number", node_number))
    return number(_directory_option(command))


@click.group("dev", cls=CommandGroup)
def dev_commands() -> None:
    """Run a cluster on this machine, to try things out.

    \b
    Examples:
      dyn-cli dev up --detach
      dyn-cli dev kill 2
      dyn-cli dev logs 1 --follow
      dyn-cli dev down --purge

    Its nodes are real processes: n1, n2, n3 and so on. The first listens for clients on port 7700,
    for other nodes on 7701 and for HTTP on 7702; each further node on ports that are higher by 10.
    """


@dev_commands.command("up")
@click.option(
    "--nodes", type=Number(1, NODES_MAX), help=f"The number of nodes.  [default: {NODES}]"
)
@_directory_option
@click.option(
    "--base-port",
    type=Number(1, 65535),
    help=f"The first node's port for clients.  [default: {BASE_PORT}]",
)
@click.option(
    "--partitions",
    type=int,
    help=f"How many parts the ring has, a power of two.  [default: {PARTITIONS}]",
)
@click.option("--replicas", type=int, help=f"How many nodes hold each key.  [default: {REPLICAS}]")
@click.option(
    "--secure",
    "is_secure",
    is_flag=True,
    help="Make certificates: nobody gets in without a credential.",
)
@click.option(
    "--detach", is_flag=True, help="Return when the cluster is ready, and leave it running."
)
def up(settings: Settings, directory: Path, detach: bool, **wanted: Any) -> ExitStatus:
    """Start a cluster, or restart its stopped nodes.

    Creates the cluster if --dir has none. It then stays in the foreground, and Ctrl-C stops the
    nodes, unless --detach is given. The data is kept until dev down --purge.

    \b
    Examples:
      dyn-cli dev up --detach
      dyn-cli dev up --detach --nodes 5 --dir other --base-port 7900
    """
    from dyn_cli.dev.up import open_or_create, run_up

    cluster = open_or_create(directory, **wanted)
    was_up = all(cluster.state(node.number).value == "running" for node in cluster.nodes)
    stays = not (detach or was_up)

    def text() -> Iterator[str | TextTable]:
        yield "the cluster was already running" if was_up else "the cluster is ready"
        yield _table(cluster)
        yield ""
        yield "To use it from other commands and programs:"
        yield f"export DYN_NODES={','.join(cluster.addresses)}"
        yield from (f"export {name}={value}" for name, value in cluster.variables.items())
        if stays:
            yield "Ctrl-C stops the nodes."

    def show_ready() -> None:
        print_answer(Answer(_document(cluster), text()), settings.is_json)

    return run_up(cluster, on_ready=show_ready, stays=stays)


@dev_commands.command("down")
@_directory_option
@click.option("--purge", is_flag=True, help="Delete the cluster with all its data.")
def down(settings: Settings, directory: Path, purge: bool) -> Answer:
    """Stop all nodes.

    Nodes that have not stopped after 10 s are killed. Their data is kept, unless --purge is given.
    """
    import trio

    cluster = _opened(directory)
    with cluster.directory.locked():
        trio.run(cluster.down)
        document = _document(cluster)
        if purge:
            cluster.purge()
    return Answer(
        document, ("all nodes are stopped" + (", and their data is deleted" if purge else ""),)
    )


@dev_commands.command("status")
@_directory_option
def status(settings: Settings, directory: Path) -> Answer:
    """Show the nodes' processes and addresses.

    What the nodes know of each other is shown by cluster status.
    """
    cluster = _opened(directory)
    return Answer(_document(cluster), (_table(cluster),))


@dev_commands.command("add")
@_directory_option
@click.option(
    "--stage", is_flag=True, help="Do not join at once: wait for `dyn-cli cluster commit`."
)
@click.option(
    "--zone",
    default="",
    help="What may fail as a whole, such as a rack or a building. Replicas are placed in different"
    " zones.  [default: a zone of its own]",
)
@click.option(
    "--weight",
    type=Number(0, 1000),
    default=1,
    help="The node's share of the data, relative to the other nodes' weights.",
)
def add(settings: Settings, directory: Path, stage: bool, zone: str, weight: int) -> Answer:
    """Start another node, and let it join.

    Returns when the node is a member. Its share of the data is copied in the background.

    \b
    Examples:
      dyn-cli dev add
      dyn-cli cluster transfers --follow
    """
    import trio

    cluster = _opened(directory)
    with cluster.directory.locked():
        cluster = _opened(directory)
        added = trio.run(partial(cluster.add, is_staged=stage, zone=zone, weight=weight))
    done, then = "is a member", "transfers --follow"
    if stage:
        done, then = "is waiting to join", "plan, then dyn-cli cluster commit or clear"
    text = (f"{added.name} {done}", _table(cluster), f"next: dyn-cli cluster {then}")
    return Answer(_document(cluster), text)


def _add_action(name: str, done: str, help_text: str) -> None:
    """Add the command that calls the method ``name`` of `DevCluster` for one node."""

    def act(settings: Settings, number: int, directory: Path) -> Answer:
        import trio

        cluster = _with_node(directory, number)
        with cluster.directory.locked():
            # Opened again: another command may have changed it before it released the lock.
            cluster = _opened(directory)
            trio.run(getattr(cluster, name), number)
        return Answer(_document(cluster), (f"{cluster.node(number).name} is {done}",))

    dev_commands.command(name, help=help_text)(one_node(act))


_add_action("kill", "killed", "Kill node K with SIGKILL, like a crash.")
_add_action("stop", "stopped", "Stop node K with SIGTERM: it finishes its requests first.")
_add_action(
    "start",
    "running",
    """Start node K again after kill or stop.

    Returns when it serves requests. For that, more than half of the nodes must run; if fewer do,
    the command returns as soon as the node is up.
    """,
)
_add_action(
    "pause",
    "paused",
    """Freeze node K with SIGSTOP, like a machine that hangs.

    It keeps its connections, and answers nothing.
    """,
)
_add_action("resume", "running", "Let node K continue after pause.")


@dev_commands.command("logs")
@one_node
@click.option("--follow", "-f", is_flag=True, help="Print new lines too, until Ctrl-C.")
@click.option(
    "--lines",
    "-n",
    type=Number(min=0),
    default=100,
    help="How many of the last lines to print.",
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


def _with_node(directory: Path, number: int) -> DevCluster:
    """The cluster; a usage error if it does not have this node."""
    cluster = _opened(directory)
    if number > len(cluster.nodes):
        nodes = counted(len(cluster.nodes), "node")
        raise usage_error(f"there is no node {number}: the cluster has {nodes}")
    return cluster


def _document(cluster: DevCluster) -> dict[str, object]:
    """``environment`` is there for a secure cluster."""
    return ({"environment": cluster.variables} if cluster.variables else {}) | {
        "nodes": [
            {
                "number": node.number,
                "name": node.name,
                "pid": cluster.pid(node.number),
                "client": node.client,
                "peer": node.peer,
                "http": node.http,
                "state": cluster.state(node.number).value,
            }
            for node in cluster.nodes
        ]
    }


def _table(cluster: DevCluster) -> TextTable:
    rows = []
    for node in cluster.nodes:
        state, pid = cluster.state(node.number).value, cluster.pid(node.number)
        rows.append((node.name, state, pid, node.client, node.peer, node.http))
    return TextTable(
        ("node", "state", "pid", "client address", "peer address", "HTTP address"), rows
    )
