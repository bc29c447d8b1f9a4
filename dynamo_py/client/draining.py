"""Drains a node, or all nodes of a machine.

Only a restart undoes a drain, so a machine is first checked as a whole. Each of its nodes then gets
an ordinary `DrainNode`, which older releases understand too. The nodes repeat the check for
themselves, so that concurrent drains of two machines cannot take a quorum away.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from dynamo_py.client.routing.requests import Requests, ask_for
from dynamo_py.errors import DynamoError, ProtocolError, WrongState
from dynamo_py.wire.client.cluster import GetStatus, NodeStatus, Status
from dynamo_py.wire.client.members import CheckDrain, Drained, DrainNode
from dynamo_py.wire.machine_names import nodes_on
from dynamo_py.wire.reasons.advice import needs_force
from dynamo_py.wire.reasons.compat import is_unknown_message

OnHints = Callable[[int], object]
"""Receives the number of hints that are still being delivered."""


async def drain_node(
    requests: Requests, message: DrainNode, on_progress: OnHints, timeout_s: float
) -> Drained:
    """Start a drain, and poll it by repeating the request until the hints are delivered."""
    first = last = await ask_for(requests, message, timeout_s=timeout_s)
    while last.delivering:
        on_progress(last.delivering)
        last = await ask_for(requests, message, timeout_s=timeout_s)
    # Only the first reply tells whether the node was already drained before this call.
    return replace(last, already=first.already)


async def drain_machine(
    requests: Requests, machine: str, on_progress: OnHints, timeout_s: float, *, is_forced: bool
) -> dict[str, Drained | None]:
    """Drain the running nodes of a machine. Return each node's result, or None if it is down."""
    status = await ask_for(requests, GetStatus(), timeout_s=timeout_s)
    nodes = nodes_on(status, machine)
    running = [node for node in nodes if node.state != "down"]
    if not running:
        raise WrongState(f"machine {machine} is down: there is nothing to drain")
    if not is_forced and any(node.state != "drained" for node in running):
        try:
            await ask_for(requests, CheckDrain(machine), timeout_s=timeout_s)
        except ProtocolError as error:
            if not is_unknown_message(error, CheckDrain):
                raise
            _check_from_status(status, machine, nodes)
    messages = [DrainNode(node.name, is_forced) for node in running]
    drained = await _drain_all(requests, messages, on_progress, timeout_s)
    return {node.name: drained.get(node.name) for node in nodes}


def _check_from_status(status: Status, machine: str, nodes: list[NodeStatus]) -> None:
    """Stand in for `CheckDrain` if all members are too old for it.

    The status does not show which nodes share partitions, so every other owner counts as needed.
    """
    if len(nodes) == 1:
        return  # The node's own check covers the whole machine.
    region = nodes[0].region
    others = [n for n in status.nodes if n.region == region and n.tokens and n not in nodes]
    # `incomplete` is -1 for a node that has not answered.
    unfit = [n.name for n in others if n.state != "up" or n.starting or n.incomplete or n.disk_full]
    if unfit:
        reason = f"{', '.join(unfit)} cannot cover for it"
    elif len({node.machine for node in others}) <= status.replicas // 2:
        reason = "too few machines would remain for a quorum"
    else:
        return
    raise needs_force(f"machine {machine} is not drained: {reason}. --force drains it even so")


async def _drain_all(
    requests: Requests, messages: list[DrainNode], on_progress: OnHints, timeout_s: float
) -> dict[str, Drained]:
    """Run the drains concurrently. If one fails, let the others finish, and name them."""
    unsent = iter(messages)
    hints: dict[str, int] = {}
    drained: dict[str, Drained] = {}
    errors: list[DynamoError] = []

    def report(node: str, count: int) -> None:
        hints[node] = count
        on_progress(sum(hints.values()))

    async def drain_next() -> None:
        message = next(unsent)
        try:
            on_hints = partial(report, message.node)
            drained[message.node] = await drain_node(requests, message, on_hints, timeout_s)
        except DynamoError as error:
            errors.append(error)
        hints.pop(message.node, None)

    await requests.in_parallel(drain_next, len(messages))
    if errors and drained:
        raise WrongState(
            f"the machine is only partly drained ({', '.join(sorted(drained))}), so drain it again"
            f" before you stop it: {errors[0].message}",
            outcome="unknown",
        ) from errors[0]
    if errors:
        raise errors[0]
    return drained
