"""`python -m studies.fleet`: confirms the simulated figures of `bench.fleet` with real processes.

1. Secure nodes start, each in its own network namespace, and join in one change.
2. The study measures their sockets, traffic, CPU time and memory at rest.
3. Under a checked load, one node is killed and keys are deleted. Most of them must be purged.
4. The node returns. All deleted keys must be purged, and must stay deleted.

Each failed request is printed with its time, its phase of the study and its error.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import mean

import click
import trio

from dyn_cli.bench.servers import Server, cpu_s, metric, metrics_page, used
from dyn_cli.dev.temporary import wait_until
from dynamo_py.testing.large_clusters import SMALL_NODES_MAX
from studies.checked_load import CheckedLoad, Size
from studies.incidents.machine import isolate
from studies.incidents.scene import SETTLE_S, Scene, new_scene
from studies.objectives import Objective, print_progress, run_study

PORT = 24500
"""The first port. It is always free, because the namespaces are new."""
TOKENS_PER_NODE = 10
STARTING_MAX = 2
"""Maximum number of nodes that start concurrently."""
FORGET_AFTER_S = 5
REST_S = 20.0
DELETES = 300
POLL_S = 5.0
STALLED_S = 30.0
"""Time without any purge after which the remaining keys count as blocked."""
BLOCKED_MARGIN = 1.5
"""Allows for the uneven spread of tokens and keys."""
LOAD = Size(clients=8, own_keys=32, shared_keys=32, think_s=0.5)
ESTABLISHED = "01"
"""The code for an open connection in the state column of /proc/net/tcp."""


async def _start(scene: Scene, nodes: range) -> None:
    """Start three nodes, add all others in one staged change, and wait until they have settled."""
    scene.use_network(near=nodes)
    scene.partitions = 2 ** round(math.log2(TOKENS_PER_NODE * len(nodes)))
    staged = nodes[3:]
    for node in nodes:
        scene.options[node] += ["--forget-after", str(FORGET_AFTER_S)]
        scene.options[node] += ["--stage"] if node in staged else []
    await scene.start()
    for first in range(0, len(staged), STARTING_MAX):
        await scene.launch(*staged[first : first + STARTING_MAX])
    # `scene.admin` is the client of the admin user, and its `admin` is the administration API.
    admin = scene.admin.admin

    async def are_known() -> bool:
        status = await admin.status(timeout=SETTLE_S)
        up = sum(each.state == "up" for each in status.nodes)
        print_progress(f"{up} of {len(status.nodes)} nodes are up, converged: {status.converged}")
        return status.converged and len(status.nodes) == len(nodes)

    await wait_until(are_known, "some nodes have not joined", within_s=SETTLE_S, poll_s=POLL_S)
    # Staged joins move no data until `commit` applies all of them together.
    for node in staged:
        await admin.join(f"n{node}", staged=True)
    await wait_until(are_known, "the joins have not been staged", within_s=SETTLE_S, poll_s=POLL_S)
    await admin.commit()
    await scene.wait_settled(len(nodes), 5 * SETTLE_S)
    print_progress(f"{len(nodes)} nodes with {scene.partitions:,} partitions have settled")


def _sockets(server: Server) -> int:
    """Return the number of TCP connections in a node's namespace."""
    lines = Path(f"/proc/{server.pid}/net/tcp").read_text().splitlines()
    states = [line.split()[3] for line in lines]
    return states.count(ESTABLISHED)


def _sent_bytes(server: Server) -> int:
    """Return the bytes that a node has sent, including all headers."""
    devices = Path(f"/proc/{server.pid}/net/dev").read_text()
    counters = devices.partition("eth0:")[2].split()
    return int(counters[8])  # The first eight counters are about received packets.


async def _print_rest(servers: Sequence[Server]) -> None:
    """Measure the idle nodes for `REST_S`, and print their use of resources."""
    before = [(server, cpu_s(server.pid), _sent_bytes(server)) for server in servers]
    await trio.sleep(REST_S)
    used_cpu_s = [cpu_s(server.pid) - old_cpu_s for server, old_cpu_s, _ in before]
    sent_bytes = [_sent_bytes(server) - old_bytes for server, _, old_bytes in before]
    figures: dict[str, Sequence[float]] = {
        "CPU ms per second": [each * 1000 / REST_S for each in used_cpu_s],
        "bytes sent per second": [each / REST_S for each in sent_bytes],
        "sockets": list(map(_sockets, servers)),
        "memory in MB": [each.rss_bytes / 1e6 for s in servers if (each := used(s.pid))],
    }
    for name, values in figures.items():
        click.echo(f"at rest, {name} per node: mean {mean(values):,.1f}, most {max(values):,.1f}")


async def _unpurged(servers: Sequence[Server]) -> float:
    """Wait until purging has finished or stalled, and return the number of keys that are left."""
    remaining = float(DELETES)
    last_purge_s = trio.current_time()
    while remaining > 0 and trio.current_time() < last_purge_s + STALLED_S:
        await trio.sleep(POLL_S)
        pages = [await metrics_page(server) for server in servers]
        purged = sum(metric(page, "dynamo_tombstones_collected_total") or 0 for page in pages)
        if DELETES - purged < remaining:
            remaining = DELETES - purged
            last_purge_s = trio.current_time()
    return max(0, remaining)


async def study(count: int, calm_s: float) -> list[Objective]:
    """Run the steps in the module's docstring with ``count`` nodes, and return the objectives.

    ``calm_s`` is the time for idle connections to close, before the nodes are measured at rest.
    """
    nodes, keys = range(1, count + 1), [f"k{number}" for number in range(DELETES)]
    async with new_scene(PORT) as scene:
        await _start(scene, nodes)
        store, load = await scene.connect("ann"), CheckedLoad(LOAD)
        doomed = store.bucket("doomed")
        await doomed.overwrite_many(dict.fromkeys(keys, bytes(100)), timeout=SETTLE_S)
        await trio.sleep(calm_s)
        await _print_rest(list(map(scene.server, nodes)))
        async with load.running(store):
            await trio.sleep(POLL_S)
            load.begin_phase("kill and mass delete")
            scene.kill(count)
            await doomed.delete_many(keys, timeout=SETTLE_S)
            load.begin_phase("purging with one node down")
            blocked = await _unpurged(list(map(scene.server, nodes[:-1])))
            load.begin_phase("restart")
            await scene.launch(count)
            load.begin_phase("waiting for the cluster to settle")
            await scene.wait_settled(count)
            load.begin_phase("purging after the restart")
            left = await _unpurged(list(map(scene.server, nodes)))
        for failure in load.failures:  # Print them first, because the final reads may raise.
            click.echo(failure)
        violations = await load.find_violations(store)
        returned = [key for key in keys if (await doomed.get(key, r="all")).exists]
    for line in (*violations, f"{load.statistics.acknowledged:,} requests were acknowledged"):
        click.echo(line)
    # A node that is down blocks the purging of only those keys that it may hold. Assume that each
    # key may be on `SMALL_NODES_MAX` of the ``count`` nodes, the size up to which every node may
    # hold every key. That gives the percentage of keys that one node may block.
    allowed = min(100, 100 * BLOCKED_MARGIN * SMALL_NODES_MAX / count)
    return [
        Objective("acknowledged writes lost or missed", len(violations), 0),
        Objective("failed requests", load.failed, 0),
        Objective("keys not purged with one node down", 100 * blocked / DELETES, allowed, "%"),
        Objective("keys not purged after its return", left, 0),
        Objective("deleted keys that came back", len(returned), 0),
    ]


@click.command()
@click.option("--nodes", type=click.IntRange(4, 250), default=50, help="Number of nodes.")
@click.option(
    "--calm",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    default=150.0,
    help="Time for idle connections to close, before the nodes are measured at rest.",
)
def main(*, nodes: int, calm: float) -> None:
    """Check writes and purging with many real nodes. This needs Linux, root and iproute2."""
    isolate()
    raise SystemExit(run_study(partial(study, nodes, calm)))


if __name__ == "__main__":
    main()
