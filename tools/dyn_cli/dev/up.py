"""The implementation of `dyn-cli dev up`, which creates or opens a dev cluster and starts it."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import trio

from dyn_cli.dev import BASE_PORT, NODES, PARTITIONS, REPLICAS
from dyn_cli.dev.cluster import DevCluster, dir_option
from dyn_cli.dev.processes import ProcessState
from dyn_cli.dev.state import ClusterEntry, DevDirectory, last_port, new_cluster
from dyn_cli.dev.temporary import until_signal
from dyn_cli.framework.command import usage_error
from dyn_cli.framework.failures import ExitStatus, Refused
from dyn_cli.framework.options import PORT_MAX
from dyn_cli.framework.output import note
from dyn_cli.node.settings import config_of
from dynamo_py.runtime.observability.output import write_in_threads
from dynamo_py.runtime.observability.shell import command_line

WATCH_S = 0.3


def open_or_create(
    path: Path,
    *,
    nodes: int | None = None,
    base_port: int | None = None,
    partitions: int | None = None,
    replicas: int | None = None,
    is_secure: bool = False,
    regions: tuple[str, ...] | None = None,
) -> DevCluster:
    """Open the cluster in a directory, or create one. Options that are None take their defaults.

    Raises `Refused` if the existing cluster was created with different options. The options are
    validated before anything is written.
    """
    wanted = new_cluster(
        nodes=nodes or NODES,
        base_port=base_port or BASE_PORT,
        partitions=PARTITIONS if partitions is None else partitions,
        replicas=REPLICAS if replicas is None else replicas,
        is_secure=is_secure,
        regions=regions or (),
    )
    directory = DevDirectory(path)
    existing = directory.load()
    if existing is None:
        return _create(directory, wanted, last_port(len(wanted.nodes), base_port or BASE_PORT))
    nodes_per_region = sum(node.region == existing.nodes[0].region for node in existing.nodes)
    # For each option: the argument, the cluster's value, and the argument in the same form.
    options = {
        "regions": (regions, ",".join(existing.regions) or "main", ",".join(wanted.regions)),
        "nodes": (nodes, nodes_per_region, nodes),
        "base-port": (base_port, _port_of(existing), _port_of(wanted)),
        "partitions": (partitions, existing.partitions, wanted.partitions),
        "replicas": (replicas, existing.replicas, wanted.replicas),
    }
    purge = command_line("dev down", purge=True, dir=dir_option(path))
    for name, (given, present, asked) in options.items():
        if given is not None and present != asked:
            raise Refused(
                f"the cluster in {path} has --{name} {present}: leave the option out, or delete"
                f" that cluster and its data with {purge}"
            )
    if is_secure and not existing.is_secure:
        raise Refused(
            f"the cluster in {path} has no certificates: choose another directory with --dir, or"
            f" delete it and its data with {purge}"
        )
    return DevCluster(directory, existing)


def _port_of(cluster: ClusterEntry) -> int:
    return int(cluster.nodes[0].client.rpartition(":")[2])


def _create(directory: DevDirectory, wanted: ClusterEntry, highest_port: int) -> DevCluster:
    """Save a new cluster. Raises a usage error if its nodes would reject their settings."""
    if highest_port > PORT_MAX:
        raise usage_error(
            f"--base-port is too high: the last node would need port {highest_port}, above"
            f" {PORT_MAX}"
        )
    first = wanted.nodes[0]
    # These configurations are built only to validate the settings.
    for region in filter(None, wanted.regions):
        config_of(None, {"name": first.name, "data_dir": str(directory.path), "region": region})
    config_of(
        None,
        {
            "name": first.name,
            "data_dir": str(directory.data_of(first)),
            "partitions": wanted.partitions,
            "replicas": wanted.replicas,
        },
    )
    with directory.locked():
        directory.save(wanted)
    return DevCluster(directory, wanted)


def run_up(cluster: DevCluster, *, on_ready: Callable[[], None], is_foreground: bool) -> ExitStatus:
    """Start the cluster and call ``on_ready``. See `DevCluster.up` for the errors.

    With ``is_foreground``, then wait for a signal and stop the nodes. The wait also ends if other
    commands have stopped all nodes.

    A signal never leaves nodes running by accident. If it arrives before the cluster is ready, the
    nodes that this call started are stopped. If it arrives later, all nodes are stopped.
    """
    path = cluster.directory.path
    is_ready = False

    async def up() -> None:
        nonlocal is_ready
        with cluster.directory.locked():
            await cluster.up()
        is_ready = True
        on_ready()
        if is_foreground:
            try:
                await _watch(path)
            except trio.Cancelled:
                note("stopping the nodes")
                with trio.CancelScope(shield=True):
                    # Reload the state, because other commands may have started more nodes.
                    await DevCluster.open(path).down()
                raise

    if is_foreground:
        # Print from other threads. Otherwise, output that Ctrl-S has blocked would keep Ctrl-C from
        # stopping the nodes.
        write_in_threads()
    try:
        trio.run(until_signal, up)
    except KeyboardInterrupt as interruption:
        if not is_ready:
            note("interrupted: the nodes that were started are stopped again")
        # `until_signal` passes the signal as the argument. SIGTERM and SIGHUP are normal ways to
        # end a ready cluster, whereas Ctrl-C gives the usual status for an interruption.
        is_asked_to_end = is_ready and signal.SIGINT not in interruption.args
        return ExitStatus.DONE if is_asked_to_end else ExitStatus.INTERRUPTED
    return ExitStatus.DONE


async def _watch(path: Path) -> None:
    """Report each node that starts or stops, until all have stopped."""
    last: dict[str, ProcessState] = {}
    while True:
        try:
            cluster = DevCluster.open(path)
        except Refused:
            return  # `dev down --purge` has deleted the cluster.
        now = {node.name: cluster.state(node.number) for node in cluster.nodes}
        for name, state in now.items():
            if last.get(name, state) is not state:
                note(f"{name} is {state.value}")
        if set(now.values()) == {ProcessState.STOPPED}:
            return
        last = now
        await trio.sleep(WATCH_S)
