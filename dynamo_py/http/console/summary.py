"""Summarizes the cluster's state in one sentence, and lists the tasks for its operators.

The sentence has three parts: the state of the nodes, the state of the replicas, and any data that
is being moved. The tasks are sorted with the most urgent first, and usually there are none. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from dynamo_py.http.console.words import counted, listed, share, size, span
from dynamo_py.wire.client.cluster import (
    HintFigures,
    NodeStatus,
    Status,
    Sync,
    TransferFigures,
    Transfers,
)
from dynamo_py.wire.client.members import Loss
from dynamo_py.wire.client.regions import Region

NO_LOSS = Loss([], 1, 0, 0, 0)
NO_HINTS = HintFigures([], 0, [], [])
NO_TRANSFERS = Transfers([], [], [], [])
ALL_IN_SYNC = Sync([], [])
BRIEF_OUTAGE_S = 60.0
"""A node that has been down for less than this time may just be restarting."""
REGION_LAG_S_MAX = 60.0
"""A region with a greater lag needs attention, as in the alert `DynamoRegionBehind`."""


class Tone(IntEnum):
    """The urgency of the cluster's state for its operators."""

    GOOD = 0
    BUSY = 1
    """Work is in progress, and no action is needed."""
    WARNING = 2
    """An operator should act today."""
    DANGER = 3
    """An operator should act immediately."""


@dataclass(frozen=True, slots=True)
class Situation:
    """The nodes' reports, from which the summary is built.

    ``loss`` counts the partitions that have replicas on members of the local region that are down.
    """

    status: Status
    hints: HintFigures = NO_HINTS
    transfers: Transfers = NO_TRANSFERS
    sync: Sync = ALL_IN_SYNC
    loss: Loss = NO_LOSS
    staged: Sequence[str] = ()
    """Membership changes that are planned but not yet committed."""
    exposure: str = ""
    """A warning, with advice, if the queried node is open to anyone. Otherwise empty."""
    regions: Sequence[Region] = ()
    """The regions, if there are several."""

    @property
    def region(self) -> str:
        """The name of the local region if there are several, and otherwise an empty string."""
        return next((each.name for each in self.regions if each.is_local), "")

    @property
    def local(self) -> list[NodeStatus]:
        """The members of the local region."""
        region = self.region
        return [node for node in self.nodes if region in ("", node.region)]

    @property
    def nodes(self) -> list[NodeStatus]:
        """The cluster's members."""
        return self.status.nodes

    @property
    def down(self) -> list[NodeStatus]:
        """The members that are down."""
        return [node for node in self.nodes if node.state == "down"]

    @property
    def copies(self) -> int:
        """The number of replicas per key, limited to the number of nodes that own tokens."""
        return min(self.status.replicas, sum(node.tokens > 0 for node in self.local)) or 1


@dataclass(frozen=True, slots=True)
class Summary:
    """A sentence about the cluster's state, and the tasks for its operators."""

    tone: Tone
    text: str
    """The sentence that describes the cluster's state."""
    todo: list[str] = field(default_factory=list)
    """The tasks for operators, with the most urgent first."""


def starting(reason: str, exposure: str = "") -> Summary:
    """Return the summary for a node that has no information about its cluster yet."""
    todo = [text for _, text in _about_exposure(exposure)]
    return Summary(Tone.BUSY, reason or "this node is starting", todo)


def summarize(found: Situation) -> Summary:
    """Return the summary of the cluster from the point of view of one node."""
    todo = sorted(_todo(found), key=lambda item: -item[0])
    moving = _moving(found)
    is_calm = moving == NOTHING_MOVES and _replicas(found) == _fully_replicated(found)
    tone = Tone.GOOD if is_calm and all(n.state == "up" for n in found.nodes) else Tone.BUSY
    return Summary(
        max([tone, *(urgency for urgency, _ in todo)]),
        ", ".join((_nodes(found), _replicas(found), moving)),
        [text for _, text in todo],
    )


# --- the three parts of the sentence --------------------------------------------------------------


def _nodes(found: Situation) -> str:
    nodes, down = found.nodes, found.down
    up = len(nodes) - len(down)
    notes = []
    if down:
        since_s = min(node.state_ms for node in down) / 1000
        notes.append(f"{_names(down)} down" + (f" for {span(since_s)}" if since_s >= 1 else ""))
    for affected, condition in (
        ([node for node in nodes if node.state == "suspect"], "just stopped responding"),
        ([node for node in nodes if node.state == "drained"], "drained"),
        ([node for node in nodes if node.disk_full], "out of disk space"),
    ):
        if affected:
            notes.append(f"{_names(affected)} {condition}")
    text = f"{up} of {counted(len(nodes), 'node')} {'is' if up == 1 else 'are'} up"
    return f"{text} ({'; '.join(notes)})" if notes else text


def _replicas(found: Situation) -> str:
    loss, copies = found.loss, found.copies
    keys = f"the keys in {found.region}" if found.region else "the keys"
    if loss.gone:
        return f"{share(loss.gone, loss.partitions)} of {keys} have no reachable replica"
    if loss.newest:
        part = share(loss.newest, loss.partitions)
        return f"{part} of {keys} have most of their {copies} replicas on nodes that are down"
    if loss.touched:
        return f"{share(loss.touched, loss.partitions)} of {keys} are missing a replica"
    bootstrapping = [node for node in found.nodes if node.incomplete > 0]
    if bootstrapping:
        return f"{_names(bootstrapping)} {_is(bootstrapping)} bootstrapping"
    differing = sum(pair.differences for pair in found.sync.pairs if pair.problem)
    if differing:
        return f"replicas of {counted(differing, 'key')} differ and are being repaired"
    remote = {node.name for node in found.nodes} - {node.name for node in found.local}
    if any(pair.problem for pair in found.sync.pairs) or set(found.sync.silent) - remote:
        return "replicas are still being compared"
    return _fully_replicated(found)


def _fully_replicated(found: Situation) -> str:
    text = f"every key has {counted(found.copies, 'replica')}"
    return f"{text} in {found.region}" if found.region else text


NOTHING_MOVES = "no data is moving"


def _moving(found: Situation) -> str:
    running = found.transfers
    if running.transfers or running.left:
        leaving = [node.name for node in found.nodes if node.membership == "leaving"]
        receivers = sorted({each.receiver for each in running.transfers})
        left_bytes, left_s = left_to_move(found)
        if not left_bytes:
            return _last_step(found, leaving)
        what = f"{size(left_bytes)} {'are' if left_bytes != 1 else 'is'} left to move"
        if leaving:
            what += f" from {listed(leaving)}"
        elif receivers:
            what += f" to {listed(receivers)}"
        return what if left_s is None else f"{what}, in about {span(max(1, left_s))}"
    hints = sum(kept.hints for kept in found.hints.kept)
    if hints:
        targets = sorted({kept.target for kept in found.hints.kept})
        wait = "is waiting" if hints == 1 else "are waiting"
        return f"{counted(hints, 'write')} {wait} for {listed(targets)}"
    changing = [each for each in found.regions if each.state in ("filling", "leaving")]
    return ", ".join(f"region {each.name} is {each.state}" for each in changing) or NOTHING_MOVES


def _last_step(found: Situation, leaving: Sequence[str]) -> str:
    """Describe a membership change whose data has all been copied.

    The change can only complete while all nodes are up.
    """
    if found.down:
        who = f"{listed(leaving)} can leave" if leaving else "the membership change can finish"
        return f"{who} once {_names(found.down)} {_is(found.down)} up"
    if leaving:
        return f"{listed(leaving)} {'is' if len(leaving) == 1 else 'are'} leaving"
    return "the membership is changing"


def left_to_move(found: Situation) -> tuple[int, float | None]:
    """Return the number of bytes left to transfer, and the estimated time in seconds.

    The time is None while the transfer rate is unknown. Partitions whose transfer has not started
    are assumed to have the average size.
    """
    transfers = found.transfers.transfers
    held = sum(max(0, node.bytes) for node in found.local)
    average = held / max(1, found.status.partitions * found.copies)
    waiting = max(0, sum(count for _, count in found.transfers.left) - len(transfers))
    left = sum(max(0, each.bytes_total - each.bytes) for each in transfers)
    left += round(waiting * average)
    rate = sum(map(bytes_per_second, transfers))
    return left, left / rate if rate else None


def bytes_per_second(each: TransferFigures) -> float:
    """Return a transfer's average rate since it started, or 0 before its first byte."""
    return each.bytes * 1000 / each.age_ms if each.age_ms else 0.0


# --- tasks for operators --------------------------------------------------------------------------


def _todo(found: Situation) -> Iterator[tuple[Tone, str]]:
    """Yield each task for the operators together with its urgency."""
    yield from _about_down(found)
    yield from _about_regions(found)
    full = [node for node in found.nodes if node.disk_full]
    if full:
        yield (
            Tone.DANGER,
            f"free up disk space on {_names(full)}, which can only accept deletes until then",
        )
    if damaged := [node for node in found.nodes if node.is_damaged]:
        yield Tone.DANGER, f"run `dyn-cli scrub`, because data on {_names(damaged)} is damaged"
    for node in found.nodes:
        if node.ahead_ms:
            side = "ahead" if node.ahead_ms > 0 else "behind"
            skew = span(abs(node.ahead_ms) / 1000)
            yield Tone.WARNING, f"correct the clock of {node.name}, which is {skew} {side}"
    if found.staged:
        yield Tone.WARNING, "commit or discard the planned membership change"
    drained = [node for node in found.nodes if node.state == "drained"]
    if drained:
        yield Tone.WARNING, f"restart {_names(drained)}, which will not serve clients until then"
    yield from _about_exposure(found.exposure)
    missing = found.status.replicas - found.copies
    if missing > 0:
        yield (
            Tone.WARNING,
            f"add {counted(missing, 'node')} so that every key can have"
            f" {found.status.replicas} replicas",
        )


def _about_down(found: Situation) -> Iterator[tuple[Tone, str]]:
    down, loss = [node for node in found.local if node.state == "down"], found.loss
    if not down:
        return
    names, it = _names(down), "it is" if len(down) == 1 else "they are"
    is_brief = min(node.state_ms for node in down) < BRIEF_OUTAGE_S * 1000
    if 2 * len(down) >= len(found.local):
        yield (
            Tone.DANGER,
            f"start {names}, because a node that restarts will not serve until a majority is up",
        )
    elif loss.gone or loss.newest:
        alternative = "" if is_brief else ", or remove any node that is permanently lost"
        yield Tone.DANGER, f"start {names}{alternative}"
    elif not is_brief:
        yield Tone.WARNING, f"start {names}, or remove {_it(down)} if {it} permanently lost"


def _about_regions(found: Situation) -> Iterator[tuple[Tone, str]]:
    """Yield the tasks for regions. A remote node that seems down may be behind a broken link."""
    for region in found.regions:
        down = [node for node in found.down if node.region == region.name]
        if down and not region.is_local:
            task = f"start {_names(down)}, or repair the link to region {region.name}"
            has_majority = 2 * len(down) < len(region.nodes)
            if region.is_home and not has_majority:
                yield Tone.DANGER, f"{task}, because strong buckets and locks need that region"
            elif not has_majority or max(node.state_ms for node in down) >= BRIEF_OUTAGE_S * 1000:
                yield Tone.WARNING, task
        elif region.state == "active" and region.lag_seconds > REGION_LAG_S_MAX and not found.down:
            lag = span(region.lag_seconds)
            yield Tone.WARNING, f"check the link to region {region.name}, which is {lag} behind"


def _about_exposure(exposure: str) -> Iterator[tuple[Tone, str]]:
    if exposure:
        yield Tone.WARNING, f"restrict access to this cluster, because {exposure}"


def _names(nodes: Sequence[NodeStatus]) -> str:
    return listed([node.name for node in nodes])


def _is(nodes: Sequence[NodeStatus]) -> str:
    return "is" if len(nodes) == 1 else "are"


def _it(nodes: Sequence[NodeStatus]) -> str:
    return "it" if len(nodes) == 1 else "them"
