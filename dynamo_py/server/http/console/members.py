"""The console's routes for staging, previewing and committing membership changes."""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo_py.server.http.protocol.exchange import (
    HttpRequest,
    HttpResponse,
    body_of,
    json_response,
)
from dynamo_py.server.http.serving.descriptions import DOCUMENT
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.wire.client.members import (
    REMOVE,
    REPLACE,
    Changed,
    ChangeMember,
    ClearChanges,
    CommitChanges,
    Drained,
    DrainNode,
    GetLoss,
    GetPlan,
    Loss,
    Plan,
)
from dynamo_py.wire.messages import Message

ANSWER_S = 20.0
"""Timeout for these requests. It is long because the node first queries all other members."""


class PlannedChange(msgspec.Struct, forbid_unknown_fields=True):
    """A membership change that the user wants to stage."""

    kind: str
    """``join``, ``leave``, ``remove`` or ``replace``."""
    node: str
    other: str = ""
    """For ``replace``, the name of the replacement node."""


class Members(Resource):
    """Stages and commits membership changes. The console never forces an unsafe change."""

    tag = "console"

    @route("GET", "/console/data/plan", {200: DOCUMENT})
    async def console_plan(self, request: HttpRequest) -> HttpResponse:
        """Get the data transfers that the staged membership changes would cause.

        After a commit, this returns the transfers that are still outstanding.
        """
        plan = await self.ask(request, GetPlan(), Plan, timeout_s=ANSWER_S)
        found = msgspec.structs.asdict(plan)
        nodes = [node._asdict() for node in plan.nodes]
        return json_response(found | {"nodes": nodes, "moves": _moves(plan)})

    @route("POST", "/console/data/stage", {200: DOCUMENT}, body=PlannedChange)
    async def console_stage(self, request: HttpRequest) -> HttpResponse:
        """Stage a membership change."""
        change = body_of(request, PlannedChange)
        message = ChangeMember(change.kind, change.node, change.other, is_staged=True)
        return await self._changed(request, message)

    @route("POST", "/console/data/commit", {200: DOCUMENT})
    async def console_commit(self, request: HttpRequest) -> HttpResponse:
        """Commit the staged membership changes."""
        return await self._changed(request, CommitChanges())

    @route("POST", "/console/data/clear", {200: DOCUMENT})
    async def console_clear(self, request: HttpRequest) -> HttpResponse:
        """Discard the staged membership changes."""
        return await self._changed(request, ClearChanges())

    @route("POST", "/console/data/drain", {200: DOCUMENT}, query="node")
    async def console_drain(self, request: HttpRequest) -> HttpResponse:
        """Drain a node, which takes it out of service until it restarts.

        Repeat the request to get the progress.
        """
        message = DrainNode(request.query.get("node", ""))
        drained = await self.ask(request, message, Drained, timeout_s=ANSWER_S)
        left = [hints._asdict() for hints in drained.left]
        return json_response({"delivering": drained.delivering, "left": left})

    @route("GET", "/console/data/loss", {200: DOCUMENT}, query="kind node")
    async def console_loss(self, request: HttpRequest) -> HttpResponse:
        """Estimate how much data a membership change could lose.

        The results are fractions of all keys. See `Loss` for their meanings.
        """
        loss = Loss([], partitions=1, gone=0, newest=0, touched=0)  # Other changes lose nothing.
        if request.query.get("kind") in (REMOVE, REPLACE):
            loss = await self.ask(request, GetLoss([request.query.get("node", "")]), Loss)
        names = ("gone", "newest", "touched")
        return json_response({name: getattr(loss, name) / loss.partitions for name in names})

    async def _changed(self, request: HttpRequest, message: Message) -> HttpResponse:
        changed = await self.ask(request, message, Changed, timeout_s=ANSWER_S)
        return json_response({"done": changed.done, "staged": changed.staged})


def _moves(plan: Plan) -> list[dict[str, Any]]:
    """Sum the tokens and bytes that the plan moves, for each pair of sending and receiving node.

    The number of bytes is None if the size of any of those tokens is unknown.
    """
    moves: dict[tuple[str, str], dict[str, Any]] = {}
    for move in plan.moves:
        pair = (move.giver, move.receiver)
        total = moves.setdefault(
            pair, {"from": move.giver, "to": move.receiver, "tokens": 0, "bytes": 0}
        )
        total["tokens"] += 1
        is_known = move.bytes >= 0 and total["bytes"] is not None
        total["bytes"] = total["bytes"] + move.bytes if is_known else None
    return [moves[pair] for pair in sorted(moves)]
