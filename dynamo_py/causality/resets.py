"""Keeps deleted contents out of a counter, set or map that was changed concurrently. Pure.

Every version of a CRDT carries the whole value. If one node deletes a counter of 1,000 while
another node adds 1, a version with 1,001 survives next to the tombstone. The right value is 1.

Siblings therefore have a `Reset` for each actor, in the named field `RESETS_FIELD`. It says up to
which time the actor's changes are deleted, and how much they have added to the counter. A delete
stores the resets in its tombstone, and later versions inherit them. `reconciled` applies them to
each version that has missed them: it removes the deleted entries, and subtracts the deleted amount.

That is not always possible. The actor's part is then marked as *suspect*, so that readers can warn:

- The delete is *blind*, which means that only its time is known. Its node did not have exactly the
  deleted versions or runs an older release, or a plain value has replaced the CRDT.
- The actor has changed a counter in a map. Resets for each field would keep the names of deleted
  fields, without a bound. For the same reason, `removals` can only detect a similar race.
- The version was assigned as a whole, by a cache's `set` or a restore, and the delete has not seen
  that. Its parts only make sense together.

Restored parts keep their actors' ids, so a concurrent version can override them. A restored value
that is merged with any write that has missed its restore is therefore suspect as a whole.

Invariant: a value has exactly the changes that no delete or restore has replaced, or it is suspect.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from itertools import compress

import msgspec
from msgspec.structs import replace

from dynamo_py.causality.data_types import (
    AMOUNT_MAX,
    ASSIGNING_ACTOR,
    ActorEntries,
    TypeState,
    data_type_of,
    decode_state,
    encode_state,
)
from dynamo_py.causality.removals import (
    Removal,
    Removals,
    merged_removals,
    missed_removals,
    undone_in,
)
from dynamo_py.causality.siblings import RESETS_FIELD, Sibling, SiblingWithFields, with_field
from dynamo_py.errors import UNREADABLE, ProtocolError

IDLE_ACTORS_MAX = 16
"""Maximum number of resets that a delete keeps for actors that had no part in the deleted value."""
RESTORE_ID_BYTES = 8
"""Length of the end of a restore's write id that identifies the restore."""


class Reset(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The deleted changes of one actor. Of two resets, the greater one is newer."""

    at: int = 0
    """The time up to which the actor's changes are deleted."""
    is_suspect: bool = False
    """Whether the actor's part may nevertheless contain deleted changes."""
    series: int = 0
    """The time at which the actor's running total last started again, or 0 if that is unknown.
    Amounts can only be compared within one series."""
    amount: int = 0
    """The sum of the series up to ``at``, which the actor's part no longer includes."""


class Resets(msgspec.Struct, frozen=True, array_like=True):
    """The deletes that a sibling has taken into account."""

    actors: dict[int, Reset] = {}
    blind_at: int = 0
    """The time of the latest delete or overwrite that has left no resets."""
    assigned_at: int = 0
    """The time at which the state was last assigned as a whole."""
    removals: dict[int, Removal] = {}
    """The latest removals of counters from a map."""
    restore_id: bytes = b""
    """Identifies the latest restore of the key, if there was any."""
    has_raced: bool = False
    """Whether the whole value is suspect."""
    forgotten_at: dict[int, int] = {}
    """For each actor, the time of its latest removal that ``removals`` no longer has room for."""

    def merge(self, other: Resets) -> Resets:
        """Return the newer reset of each actor, and the later times."""
        newer = {actor: max(each, self.of(actor)) for actor, each in other.actors.items()}
        return Resets(
            self.actors | newer,
            max(self.blind_at, other.blind_at),
            max(self.assigned_at, other.assigned_at),
            self.removals,
            max(self.restore_id, other.restore_id),
            self.has_raced or other.has_raced,
            _latest([*self.forgotten_at.items(), *other.forgotten_at.items()]),
        ).with_removals(other.removals)

    def of(self, actor: int) -> Reset:
        """Return the reset of ``actor``, which is empty if it has none."""
        return self.actors.get(actor, _NO_RESET)

    @property
    def has_suspects(self) -> bool:
        """Whether `is_suspect` can be true. This is a quick test that needs no state."""
        is_undone = any(each.is_undone for each in self.removals.values())
        return self.has_raced or is_undone or any(each.is_suspect for each in self.actors.values())

    def is_suspect(self, state: TypeState) -> bool:
        """Return whether ``state`` may contain deleted changes, or lack restored ones."""
        if self.has_raced or not self.has_suspects:
            return self.has_raced
        filled = [actor for actor, part in state.parts.items() if part.has_entries]
        has_suspect_part = any(self.of(actor).is_suspect for actor in filled)
        undone = {key: each for key, each in self.removals.items() if each.is_undone}
        resets_at = {actor: self.of(actor).at for actor in filled}
        return has_suspect_part or bool(undone_in(state, undone, resets_at))

    def with_removals(self, removals: Removals) -> Resets:
        """Return these resets with further ``removals``."""
        kept, excess = merged_removals(self.removals, removals)
        times = [*self.forgotten_at.items(), *((each.by, each.at) for each in excess)]
        has_raced = self.has_raced or any(each.is_undone for each in excess)
        return replace(self, removals=kept, has_raced=has_raced, forgotten_at=_latest(times))

    def with_series_ended(self, actors: Iterable[int], now: int) -> Resets:
        """Return the resets for a state that has lost the latest totals of ``actors``."""
        ended = {actor: replace(self.of(actor), series=now) for actor in actors}
        return replace(self, actors=self.actors | ended)

    def after_change(self, actor: int, before: int, now: int) -> Resets:
        """Return the resets after ``actor`` has made a change at the time ``now``.

        ``before`` is the time of the actor's previous change, or 0 if its part was empty.
        """
        reset = self.of(actor)
        if not before:
            reset = Reset(now - 1, series=now)
        elif 0 < reset.series <= before:
            return self
        else:  # The series is unknown, or has ended.
            reset = replace(reset, series=max(now, reset.series + 1))
        return replace(self, actors=self.actors | {actor: reset})

    def after_delete(self, state: TypeState) -> Resets:
        """Return the resets for the tombstone that replaces ``state``."""
        idle = [(each, actor) for actor, each in self.actors.items() if actor not in state.parts]
        idle.sort(reverse=True)
        actors = {actor: each for each, actor in idle[:IDLE_ACTORS_MAX]}
        for actor, part in state.parts.items():
            reset = self.of(actor)
            if part.seen <= reset.at:
                actors[actor] = reset
            elif "" in part.amounts and abs(total := reset.amount + _total(part)) <= AMOUNT_MAX:
                actors[actor] = Reset(part.seen, series=reset.series, amount=total)
            else:
                actors[actor] = Reset(part.seen)
        # Without their resets, the deletes of the other idle actors become blind.
        forgotten = [each.at + 1 for each, _ in idle[IDLE_ACTORS_MAX:]]
        blind_at = max([self.blind_at, *forgotten])
        return Resets(actors, blind_at, self.assigned_at, restore_id=self.restore_id)

    def after_assignment(self, old: TypeState, new: TypeState, now: int) -> Resets:
        """Return the resets after a client has replaced the state ``old`` with ``new``."""
        actors = dict(self.actors)
        for actor, part in new.parts.items():
            reset = self.of(actor)
            if part != old.parts.get(actor):
                # A put may bring deleted entries back on purpose. A cache's part cancels the
                # other parts, so it is only as reliable as they are.
                at = reset.at if reset.at < part.seen else 0
                actors[actor] = Reset(at, actor == ASSIGNING_ACTOR and self.is_suspect(old))
        return replace(self, actors=actors, assigned_at=max(now, self.assigned_at + 1))


_NO_RESET = Reset()
_NO_RESETS = Resets()
_decode = msgspec.msgpack.Decoder(Resets).decode
encode_resets = msgspec.msgpack.Encoder().encode


def _latest(times: Iterable[tuple[int, int]]) -> dict[int, int]:
    """Return the latest time of each actor, given pairs of an actor and a time."""
    return dict(sorted(times))


def _stored_in(sibling: Sibling) -> bytes:
    if type(sibling) is not SiblingWithFields:
        return b""
    return dict(sibling.fields).get(RESETS_FIELD, b"")


def resets_of(sibling: Sibling) -> Resets:
    """Return the resets of ``sibling``. A plain value counts as a blind delete."""
    if stored := _stored_in(sibling):
        try:
            return _decode(stored)
        except UNREADABLE:  # Clients of older nodes could store any field under this name.
            pass
    return _NO_RESETS if data_type_of(sibling) else Resets(blind_at=sibling.timestamp)


def merged_resets(siblings: tuple[Sibling, ...]) -> Resets:
    """Return the resets for a write that replaces all ``siblings`` of a record."""
    if len(siblings) == 1:  # The usual case.
        return resets_of(siblings[0])
    every = list(map(resets_of, reconciled(siblings)))
    merged = reduce(Resets.merge, every, _NO_RESETS)
    restores = [each.restore_id for each in every]
    has_restored_value = any(map(data_type_of, compress(siblings, restores)))
    if has_restored_value and len(set(restores)) > 1:
        return replace(merged, has_raced=True)
    return merged


def resets_for_restore(write_id: bytes, replaced_at: int, now: int) -> Resets:
    """Return the resets for restored versions, which replace all writes up to ``replaced_at``.

    That is a blind delete, because exact resets would also remove the restored contents. All
    attempts of a restore have one ``write_id``, so that they do not race with each other.
    """
    return Resets(blind_at=replaced_at, assigned_at=now, restore_id=write_id[-RESTORE_ID_BYTES:])


def is_tracked(sibling: Sibling) -> bool:
    """Return whether ``sibling`` is a version of a CRDT, or a tombstone with resets."""
    return bool(data_type_of(sibling) or _stored_in(sibling))


def reconciled(siblings: tuple[Sibling, ...]) -> tuple[Sibling, ...]:
    """Return ``siblings``, after applying the resets of each to the CRDT versions among them."""
    types = set(map(data_type_of, siblings))
    if types == {""} or ("" not in types and len(set(map(_stored_in, siblings))) == 1):
        return siblings
    others = list(map(resets_of, siblings))
    return tuple(_version_after(each, others) if data_type_of(each) else each for each in siblings)


def _version_after(version: Sibling, others: Iterable[Resets]) -> Sibling:
    """Return the CRDT ``version`` after the deletes in ``others``."""
    own = resets_of(version)
    missed = [each for each in others if _has_missed(own, each)]
    if not missed:
        return version
    try:
        state = decode_state(version.value or b"")
    except ProtocolError:  # A record may travel without its values.
        return version
    for other in missed:
        state, own = _state_after(state, own, other)
    return with_field(replace(version, value=encode_state(state)), RESETS_FIELD, encode_resets(own))


def _has_missed(own: Resets, other: Resets) -> bool:
    is_newer = any(each.at > own.of(actor).at for actor, each in other.actors.items())
    is_blind = other.blind_at > own.blind_at
    removals = missed_removals(own.removals, own.forgotten_at, other.removals)
    return is_newer or is_blind or bool(removals or _forgotten_only_by(other, own))


def _forgotten_only_by(other: Resets, own: Resets) -> list[tuple[int, int]]:
    return [(by, at) for by, at in other.forgotten_at.items() if at > own.forgotten_at.get(by, 0)]


def _state_after(state: TypeState, own: Resets, other: Resets) -> tuple[TypeState, Resets]:
    """Apply the deletes in ``other`` to ``state``, whose resets are ``own``."""
    parts, actors = dict(state.parts), dict(own.actors)
    filled = [actor for actor, part in parts.items() if part.has_entries]
    is_assigned_since = own.assigned_at > other.assigned_at
    assigned, deleted_at = own.of(ASSIGNING_ACTOR), other.of(ASSIGNING_ACTOR).at
    if is_assigned_since and assigned.at < deleted_at < state.seen(ASSIGNING_ACTOR):
        # The delete has removed an earlier assignment, which this version has replaced anyway.
        actors[ASSIGNING_ACTOR] = replace(assigned, at=deleted_at)
    behind = {actor for actor in filled if other.of(actor).at > actors.get(actor, _NO_RESET).at}
    has_missed_blind = other.blind_at > own.blind_at
    blind_at = max(own.blind_at, other.blind_at)
    for actor in filled:
        reset, newer = actors.get(actor, _NO_RESET), other.of(actor)
        if behind and is_assigned_since:  # The version must stay whole.
            reset = Reset(max(reset.at, newer.at), is_suspect=True)
        elif actor in behind and newer.is_suspect:
            # That version may have kept the part on purpose, so its reset must remove nothing.
            # Its amount then does not fit this part, which therefore needs another series.
            reset = Reset(newer.at, is_suspect=True, series=newer.series + 1)
        elif actor in behind:
            parts[actor], is_exact = _part_after(parts[actor], reset, newer)
            if parts[actor].seen <= newer.at:
                del parts[actor]  # In a merge, the empty part would also remove restored entries.
            # The new reset clears a suspicion only if it reaches past the blind deletes.
            is_suspect = reset.is_suspect and newer.at < blind_at
            reset = replace(newer, is_suspect=is_suspect) if is_exact else Reset(newer.at, True)
        # An assigned value is one change, whereas other parts may begin right after their reset.
        since = state.seen(actor) if actor == ASSIGNING_ACTOR else reset.at
        if has_missed_blind and since < other.blind_at:
            reset = replace(reset, is_suspect=True)
        actors[actor] = reset
    if any(at > max(state.seen(by), own.of(by).at) for by, at in _forgotten_only_by(other, own)):
        own = replace(own, has_raced=True)  # The missed removal may be of any counter.
    if missed := missed_removals(own.removals, own.forgotten_at, other.removals):
        resets_at = {actor: own.of(actor).at for actor in filled}
        own = own.with_removals(undone_in(state, missed, resets_at))
    return TypeState(parts), replace(own, actors=actors, blind_at=blind_at)


def _part_after(part: ActorEntries, reset: Reset, newer: Reset) -> tuple[ActorEntries, bool]:
    """Return ``part`` without the changes that ``newer`` adds to ``reset``, as far as possible.

    The second result says whether all of these changes are gone.
    """
    # A merge removes the entries that the other part has seen, but does not have.
    rest = part.merge(ActorEntries(min(newer.at, part.seen)))
    if not rest.amounts:
        return rest, True
    if "" in rest.amounts and reset.series == newer.series != 0:
        total = _total(rest) + reset.amount - newer.amount
        if abs(total) <= AMOUNT_MAX:
            return replace(rest, amounts={"": (rest.amounts[""][0], total)}), True
    return rest, False


def _total(part: ActorEntries) -> int:
    """Return the sum of an actor's additions to a standalone counter."""
    return part.amounts[""][1]
