"""Passes a node's CRDT actors from a process that stops cleanly to the next process.

Each new actor adds a copy of every counter that it changes, so a map of counters would otherwise
grow with every restart. But if two processes continued the same actors, a merge would lose the
additions of one of them. A data directory can be copied, so it cannot prove that it is used once.

1. A stopping process retires its actors, and stores them in a *handover*, as its last batch. The
   handover has a number, and names other members as *witnesses*.
2. The next process deletes the handover. It ignores the handover if the store has more or fewer
   batches, if the directory was copied or opened in between, or after `AGE_MS_MAX`.
3. It asks each witness to grant it that number. A witness durably stores the highest number that it
   has granted for the node, and grants no number twice.
4. Once all witnesses have agreed, the process continues the actors, unless it finds its store
   rolled back or damaged.

The handover names each actor's latest change, so a record that has lost it gets another actor.
Steps 2 and 3 show that no other process has continued the actors, provided that one witness still
has its data. If any step fails, the process uses its own actors, which costs only space.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec
import trio

from dynamo_py.background.context import BackgroundContext
from dynamo_py.background.peer_calls import ask
from dynamo_py.cluster.view import ClusterView
from dynamo_py.errors import DynamoError, WrongState
from dynamo_py.net.links.link import OnReply
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.runtime.environment import Clock
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.directory import DataDirectory
from dynamo_py.storage.engine import RowChange, Space
from dynamo_py.storage.replica.actors import LatestChange
from dynamo_py.storage.replica.commits import commit
from dynamo_py.storage.replica.state_rows import load_state
from dynamo_py.storage.replica.store import RowStore
from dynamo_py.wire.levels import LEVEL_WITH_ACTOR_HANDOVERS
from dynamo_py.wire.peer.membership import ClaimActors, LatestClaim

AGE_MS_MAX = 3_600_000
"""Maximum time between a stop and the start that continues its actors. If all nodes are restored
from disk snapshots, only the clock shows that the handover may have been used before."""
WITNESSES_MAX = 12
"""Maximum number of witnesses in each region."""
START_WAIT_S = 2.0
"""Maximum time by which a silent witness delays the start. The claim then continues in the
background, and changes use the process's own actors until it succeeds."""
RETRY_FIRST_S = 0.02
RETRY_S_MAX = 2.0
"""The pause before a witness is asked again is a tenth of the time waited, within these bounds."""

_HANDOVER = b"actors-1"
_CLAIM = b"actor-claim-1/"
"""Prefix of the row with the `LatestClaim` of a node, whose id follows."""

log = get_logger("dynamo_py.upkeep.actor_handover")


class _Handover(msgspec.Struct, frozen=True, array_like=True):
    """The stored row of step 1."""

    latest: dict[bytes, LatestChange]
    number: int
    witnesses: list[bytes]
    sequence: int
    """The number of the batch that has stored this row."""
    stopped_ms: int
    lock_stamp: str
    """See `DataDirectory.lock_stamp`."""


_encode = msgspec.msgpack.Encoder().encode
_decode_handover = msgspec.msgpack.Decoder(_Handover).decode
_decode_claim = msgspec.msgpack.Decoder(tuple[int, int]).decode


class ActorHandover:
    """Hands this node's CRDT actors over, claims them, and witnesses the claims of other nodes."""

    def __init__(
        self,
        context: BackgroundContext,
        store: RowStore,
        directory: DataDirectory | None,
        machine_clock: Clock,
        *,
        opened_sequence: int,
        view_changed: Callable[[], trio.Event],
    ) -> None:
        """``opened_sequence`` is the number of batches that the store had when it was opened."""
        self._context = context
        self._actors = context.replica.records.actors
        self._store = store
        self._directory = directory
        self._clock = machine_clock
        self._opened_sequence = opened_sequence
        self._view_changed = view_changed
        self._boot = context.replica.boot
        self._highest_number = 0
        self._is_abandoned = False

    async def store(self) -> None:
        """Retire the actors, and store a handover. Call this after all other tasks have ended."""
        # The store may have lost changes if this commit fails, so no handover is stored then.
        with suppress(DynamoError):
            await commit(self._store, ())
            latest, view = self._actors.retire(), self._context.view()
            if not latest or self._directory is None or not (witnesses := _witnesses(view)):
                return
            if view.members_last_seen_below(LEVEL_WITH_ACTOR_HANDOVERS):
                return  # The next start would wait in vain for such a witness.
            now_ms = self._clock.wall_ms()
            handover = _Handover(
                latest,
                # The time keeps the numbers increasing across crashes, which store no handover.
                number=max(now_ms, self._highest_number + 1),
                witnesses=witnesses,
                sequence=self._store.sequence + 1,
                stopped_ms=now_ms,
                lock_stamp=self._directory.lock_stamp(),
            )
            await commit(self._store, [RowChange(Space.META, 0, _HANDOVER, _encode(handover))])

    async def start_claim(self, nursery: trio.Nursery) -> None:
        """Claim the stored handover, if any, and wait up to `START_WAIT_S` for the result."""
        handover = None
        with suppress(DynamoError):
            found = load_state(self._store, _HANDOVER, _decode_handover, missing=None, damaged=None)
            if found is not None:
                self._store.submit([RowChange(Space.META, 0, _HANDOVER, None)], ignore)
                handover = found
        if handover is not None and self._is_current(handover):
            ended = trio.Event()
            nursery.start_soon(self._claim, handover, ended)
            with trio.move_on_after(START_WAIT_S):
                await ended.wait()

    def abandon(self) -> None:
        """Never continue the previous actors, because the store may lack some of their changes."""
        self._is_abandoned = True
        self._actors.forget()

    def _is_current(self, handover: _Handover) -> bool:
        if handover.sequence != self._opened_sequence:
            return _refuse("the store has changed since the stop")
        found_stamp = self._directory and self._directory.found_lock_stamp
        if not found_stamp or found_stamp != handover.lock_stamp:
            return _refuse("the data directory was copied, opened or changed since the stop")
        if not 0 <= self._clock.wall_ms() - handover.stopped_ms <= AGE_MS_MAX:
            return _refuse("the node was stopped for too long, or its clock was set back")
        return True

    async def _claim(self, handover: _Handover, ended: trio.Event) -> None:
        claim = ClaimActors(self._context.view().me, handover.number, self._boot)
        missing = set(handover.witnesses)

        async def ask_witness(witness: bytes) -> None:
            if await self._is_granted(witness, claim):
                missing.remove(witness)
            else:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for witness in handover.witnesses:
                nursery.start_soon(ask_witness, witness)
        if not (missing or self._is_abandoned):
            self._actors.inherit(handover.latest)
        ended.set()

    async def _is_granted(self, witness: bytes, claim: ClaimActors) -> bool:
        """Ask ``witness`` until it answers, or until it is clear that it never will."""
        started_s = trio.current_time()
        while True:
            view = self._context.view()
            if not view.nodes.keys() >= {view.me, witness}:
                return _refuse("a member was removed")
            both = view.nodes[view.me], view.nodes[witness]
            are_able = all(each.is_known_to_support(LEVEL_WITH_ACTOR_HANDOVERS) for each in both)
            if are_able and view.is_up(witness):
                with suppress(DynamoError):
                    latest = await ask(self._context.peers, view, witness, claim)
                    self._highest_number = max(self._highest_number, latest.number)
                    if latest == LatestClaim(claim.number, claim.process):
                        return True
                    return _refuse(f"{view.name_of(witness)} knows of a later start of this node")
            waited_s = trio.current_time() - started_s
            with trio.move_on_after(min(max(RETRY_FIRST_S, waited_s / 10), RETRY_S_MAX)):
                await self._view_changed().wait()

    def answer(self, claim: ClaimActors, reply: OnReply) -> None:
        """Grant ``claim`` if its number is new, and reply once the latest claim is on disk."""
        if claim.node not in self._context.view().nodes:
            raise WrongState("only a member can claim actors")
        key = _CLAIM + claim.node
        # A damaged row may have had this number, so it counts as the claim of another process.
        damaged = (claim.number, claim.process ^ 1)
        latest = load_state(self._store, key, _decode_claim, missing=(0, 0), damaged=damaged)
        if claim.number > latest[0]:
            latest = (claim.number, claim.process)
        self._store.submit(
            [RowChange(Space.META, 0, key, _encode(latest))],
            lambda error: reply(error or LatestClaim(*latest)),
            durable=True,
        )


def _witnesses(view: ClusterView) -> list[bytes]:
    """Return the other members, up or down. In a large region, prefer the node's fellow replicas.

    They hold the changes of this node, so they cannot forget a claim and keep its effects.
    """
    own = view.placement.bitmap(view.me)

    def is_unrelated(node: bytes) -> bool:
        return not own & view.placement_of(node).bitmap(node)

    chosen = []
    for region in sorted({each.region for each in view.nodes.values()}):
        others = sorted(view.nodes_in(region).keys() - {view.me})
        if len(others) > WITNESSES_MAX:
            others.sort(key=is_unrelated)
        chosen += others[:WITNESSES_MAX]
    return chosen


def _refuse(reason: str) -> bool:
    log.info("large counters, sets and maps get a new part from this process", reason=reason)
    return False
