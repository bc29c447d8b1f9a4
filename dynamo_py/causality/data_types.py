"""CRDTs: counters, sets and maps whose concurrent changes merge automatically.

The fields of a map are counters, sets, registers, flags or nested maps.

Each replica that changes a value acts as a separate *actor*, and makes its changes sequentially.
The state of a value has one *part* per actor. A part has an entry for each item that the actor has
changed: the total that it added to a counter, the value that it assigned to a register or a flag,
or a member that it added to a set. Each entry carries the time of its change. A part also records
the time of the actor's latest change that this state has *seen*.

If two states both have an entry from the same actor for the same item, a merge keeps the later
entry. If only one state has the entry, the merge keeps it unless the other state has seen that
change, which means that the entry was removed there. As a result, no change is lost or counted
twice, and if one client adds a member while another removes it, the member stays. The size of a
state does not grow with the number of changes.

A client removes only the entries that it has seen: along with its change, it sends the per-actor
times from its last read. If it sends no times, the removal applies to all matching entries that the
replica has.

A standalone counter or set is stored as a map field with an empty name. A nested map has no entry
of its own. It exists for as long as the name of some field starts with the map's name.

Sources: Shapiro et al. 2011 (counter and set CRDTs); Almeida et al. 2018, section 7 (maps of CRDTs
that share one causal context).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import reduce
from operator import itemgetter
from typing import Any, Literal, TypeVar, get_args

import msgspec

from dynamo_py.causality.siblings import TYPE_FIELD as TYPE_FIELD
from dynamo_py.causality.siblings import Record, Sibling, SiblingWithFields
from dynamo_py.errors import UNREADABLE, InvalidRequest, ProtocolError, WrongState

DataType = Literal["counter", "set", "map"]
DATA_TYPES: tuple[str, ...] = get_args(DataType)
END = "end"
"""Sent instead of a data type to rewrite a value of any type with a new expiry time. The caches of
release 0.3 use it. Unlike `EXPIRE`, it is a new write, so it survives a concurrent delete."""
EXPIRE = "expire"
"""Sent instead of a data type to change the expiry time of a key's values in place."""
AMOUNT_MAX = 2**63 - 1
"""Maximum absolute value of the net amount that one actor adds to a counter."""
PATH_SEPARATOR = "\0"
"""Separates a nested map's name from the name of a field in it: ``address`` NUL ``street``."""
PARTS_MAX = 8
"""Maximum number of per-actor parts that a state can have before `TypeState.folded` combines
them."""
ASSIGNING_ACTOR = 0
"""The reserved actor id under which a cache assigns a value to a counter."""
EXPIRY_ACTOR = 2
"""The reserved actor id whose part has no entries, and stores `TypeState.expired_ms` as the time
that it has seen. Every release keeps the higher time in a merge. Nodes use random 64-bit ids."""
IF_ALIVE = {EXPIRY_ACTOR: 0}
"""The `Operation.seen` of an addition that must fail if its counter is missing or has expired. No
read returns these times, and nodes before release 0.7 ignore them in an addition."""
DEPTH_MAX = 16
"""Maximum number of names in a field's path, counting the enclosing maps and the field itself."""

_time = itemgetter(0)
"""Extracts the time from a (time, value) entry."""
EntryKey = TypeVar("EntryKey", str, bytes)
Entry = TypeVar("Entry")


class Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A set of changes to a counter, set or map, applied together in the order of the attributes.

    Each attribute is a set of map field names, or a mapping keyed by field name. A standalone
    counter or set uses the empty name. Set members and register values are opaque bytes that only
    clients interpret.
    """

    dropped: frozenset[str] = frozenset()
    """Fields to remove, together with all their contents."""
    amounts: dict[str, int] = {}
    """Amounts to add to counters."""
    removed: dict[str, tuple[bytes, ...]] = {}
    """Members to remove from sets."""
    added: dict[str, tuple[bytes, ...]] = {}
    """Members to add to sets."""
    values: dict[str, bytes] = {}
    """Values to assign to registers."""
    flags: dict[str, bool] = {}
    """Flags to set (True) or to unset (False)."""
    seen: dict[int, int] | None = None
    """The per-actor times that the client saw when it read the value (`TypeState.seen_times`).
    Removing, dropping and unsetting affect only entries up to these times. With None, they affect
    all entries that the replica has. `IF_ALIVE` makes the operation conditional."""

    @property
    def names(self) -> set[str]:
        """The names of the fields that this operation creates or updates."""
        return {*self.amounts, *self.added, *self.values, *self.flags}


class ActorEntries(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One actor's part of a CRDT state: its entries, keyed by field name.

    Entries that are pairs have the form (time, value).
    """

    seen: int = 0
    """The time of the actor's latest change that this part includes."""
    amounts: dict[str, tuple[int, int]] = {}
    members: dict[str, dict[bytes, int]] = {}
    values: dict[str, tuple[int, bytes]] = {}
    flags: dict[str, tuple[int, bool]] = {}

    @property
    def has_entries(self) -> bool:
        """Whether the part contributes anything to the value."""
        return bool(self.amounts or self.members or self.values or self.flags)

    @property
    def by_type(self) -> tuple[tuple[str, Collection[str]], ...]:
        """Pairs of a field type and the names of the fields of that type that have an entry
        here."""
        return (
            ("counter", self.amounts),
            ("set", self.members),
            ("register", self.values),
            ("flag", self.flags),
        )

    def merge(self, other: ActorEntries) -> ActorEntries:
        """Merge this part with the same actor's part from another state."""
        if self == other:
            return self
        seen = self.seen, other.seen
        # A member's entry is only its time, so `int` serves as the function that extracts it.
        members = {
            name: _merge_entries(self.members.get(name, {}), other.members.get(name, {}), int, seen)
            for name in self.members | other.members
        }
        return ActorEntries(
            max(seen),
            _merge_entries(self.amounts, other.amounts, _time, seen),
            _not_empty(members),
            _merge_entries(self.values, other.values, _time, seen),
            _merge_entries(self.flags, other.flags, _time, seen),
        )

    def without(self, change: Operation, until: int) -> ActorEntries:
        """Return this part without the entries that ``change`` removes or replaces.

        A removal affects only entries whose time is at most ``until``. Entries that the change
        replaces are dropped regardless of their time.
        """
        if not (change.dropped or change.removed or change.added or change.values or change.flags):
            return self  # The change only adds to counters.
        members = dict(self.members)
        # A dropped set keeps only the members that were added after ``until``.
        if change.dropped:
            for name in [name for name in members if _is_dropped(name, change)]:
                members[name] = {m: time for m, time in members[name].items() if time > until}
        # Adding a member again replaces its entry, so the old entry goes whatever its time.
        for name in members.keys() & {*change.removed, *change.added}:
            removed, added = set(change.removed.get(name, ())), set(change.added.get(name, ()))
            if not members[name].keys().isdisjoint(removed | added):
                members[name] = {
                    member: time
                    for member, time in members[name].items()
                    if member not in added and (member not in removed or time > until)
                }
        # Setting a flag replaces its entry, but unsetting it is a removal.
        unset = [name for name, is_set in change.flags.items() if not is_set]
        return ActorEntries(
            self.seen,
            _surviving_entries(self.amounts, change, until),
            _not_empty(members),
            _surviving_entries(self.values, change, until, replaced=change.values),
            _surviving_entries(
                self.flags,
                change,
                until,
                replaced=change.flags.keys() - unset,
                removed=unset,
            ),
        )

    def with_change(self, change: Operation, now: int) -> ActorEntries:
        """Return this part after its own actor has applied ``change`` at the time ``now``."""
        amounts = {}
        for name, amount in change.amounts.items():
            # A counter's entry is (time, the total that this actor has added so far).
            total = amount + self.amounts.get(name, (0, 0))[1]
            if abs(total) > AMOUNT_MAX:
                raise WrongState(f"a counter's value lies between -{AMOUNT_MAX} and {AMOUNT_MAX}")
            amounts[name] = (now, total)
        added = {
            name: self.members.get(name, {}) | dict.fromkeys(members, now)
            for name, members in change.added.items()
            if members
        }
        values = {name: (now, value) for name, value in change.values.items()}
        # If `without` kept a flag, it was set after the client read it, so it must stay set.
        flags = {
            name: (now, is_set)
            for name, is_set in change.flags.items()
            if is_set or name not in self.flags
        }
        return ActorEntries(
            now,
            self.amounts | amounts,
            self.members | added,
            self.values | values,
            self.flags | flags,
        )


class TypeState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The CRDT state of a counter, set or map, either from one replica or merged from several."""

    parts: dict[int, ActorEntries] = {}
    """Each actor's entries, keyed by the actor's 64-bit id."""

    def merge(self, other: TypeState) -> TypeState:
        """Return the merge of both states. Merging is commutative, associative and idempotent."""
        nothing = ActorEntries()
        return TypeState(
            {
                actor: self.parts.get(actor, nothing).merge(other.parts.get(actor, nothing))
                for actor in self.parts | other.parts
            }
        )

    def changed(self, change: Operation, actor: int, now: int) -> TypeState:
        """Return the state after ``actor`` has applied ``change`` at the time ``now``.

        ``now`` must be later than the actor's previous change. Raises `InvalidRequest` if maps are
        nested too deeply. Raises `WrongState` if a counter would overflow, or if a field already
        has a different type.
        """
        names = change.names
        for name in names:
            if PATH_SEPARATOR in name:
                _check_path(name)
        # Removals apply to the parts of all actors, but new entries go only into the actor's own.
        parts = {
            each: part.without(change, self._seen_until(each, change.seen))
            for each, part in self.parts.items()
        }
        parts[actor] = parts.get(actor, ActorEntries()).with_change(change, now)
        changed = TypeState(parts)
        changed._check_types(names)
        return changed

    def _seen_until(self, actor: int, seen: Mapping[int, int] | None) -> int:
        """Return the time up to which a client has seen the changes of ``actor``."""
        if seen is None:
            return self.parts[actor].seen
        if actor < 0 and actor not in seen:
            # A negative id marks the part into which `folded` has combined all earlier parts. The
            # client read the state before that, so use the latest time that it saw for any of them.
            return max((time for each, time in seen.items() if each not in self.parts), default=0)
        return seen.get(actor, 0)

    def repeats_counters(self) -> bool:
        """Return whether several parts have an entry for the same counter."""
        names: set[str] = set()
        for part in self.parts.values():
            if not names.isdisjoint(part.amounts):
                return True
            names.update(part.amounts)
        return False

    def folded(self, actor: int, parts_max: int = PARTS_MAX) -> TypeState:
        """Return the state with all per-actor parts combined, if it has more than ``parts_max``.

        Call this only if this process holds the only replica. Merging the result with a replica
        that still has the original parts would count additions twice.

        Folding happens only before the first change by ``actor``. The id of the combined part is
        derived from ``actor``, and is negative so that it cannot collide with the id of a real
        actor.
        """
        if len(self.parts) <= parts_max or actor in self.parts:
            return self
        amounts: dict[str, tuple[int, int]] = {}
        members: dict[str, dict[bytes, int]] = {}
        values: dict[str, tuple[int, bytes]] = {}
        flags: dict[str, tuple[int, bool]] = {}
        # Break ties as readers do: among values with the same time, the highest actor wins.
        for _, part in sorted(self.parts.items()):
            for name, (time, amount) in part.amounts.items():
                other_time, other_amount = amounts.get(name, (0, 0))
                amounts[name] = (max(time, other_time), amount + other_amount)
            for name, times in part.members.items():
                held = members.setdefault(name, {})
                held.update({m: max(time, held.get(m, 0)) for m, time in times.items()})
            for name, value in part.values.items():
                if name not in values or _time(value) >= _time(values[name]):
                    values[name] = value
            for name, (time, is_set) in part.flags.items():
                other_time, is_other_set = flags.get(name, (0, False))
                flags[name] = (max(time, other_time), is_set or is_other_set)
        # If a counter's total is too large for a single part, the parts have to stay separate.
        if any(abs(amount) > AMOUNT_MAX for _, amount in amounts.values()):
            return self
        seen = max(part.seen for part in self.parts.values())
        # Halving makes the negative id fit into a signed 64-bit integer.
        combined_actor = -(actor >> 1) - 1
        return TypeState({combined_actor: ActorEntries(seen, amounts, members, values, flags)})

    def _check_types(self, names: set[str]) -> None:
        """Raise `WrongState` if one of these fields, or a map around it, has several types."""
        # A standalone counter or set has only the empty name, and needs only this quick check.
        if names <= {""}:
            parts = self.parts.values()
            used_types = {kind for part in parts for kind, fields in part.by_type if fields}
            if len(used_types) < 2:
                return  # A standalone counter or set.
        types = self.types
        for name in names:
            for each in (name, *enclosing_maps(name)):
                if len(types.get(each, ())) > 1:
                    shown = each.replace(PATH_SEPARATOR, ".")
                    raise WrongState(f"the field {shown!r} is of another type: remove it first")

    def emptied(self) -> TypeState:
        """Return an empty state that has seen the same changes as this state.

        Merging the result with this state removes all of this state's contents.
        """
        return TypeState({actor: ActorEntries(part.seen) for actor, part in self.parts.items()})

    @property
    def expired_ms(self) -> int:
        """The latest expiry time of the versions that had expired when this state was changed.

        It is 0 if no change has found an expired version.
        """
        return self.seen(EXPIRY_ACTOR)

    def after_expiry(self, expires_ms: int) -> TypeState:
        """Return this state with the fact that a version has expired at ``expires_ms``."""
        part = ActorEntries(max(expires_ms, self.expired_ms))
        return TypeState(self.parts | {EXPIRY_ACTOR: part})

    def limited_to(self, merged: TypeState) -> TypeState:
        """Return this state without the items that its merge with other states has removed.

        An item that another actor has only added or assigned again keeps this state's entry.

        ``merged`` is the result of that merge.
        """
        others = merged.parts.values()
        values = {name for part in others for name in part.values}
        flags = {name for part in others for name in part.flags}

        def limited(actor: int, part: ActorEntries) -> ActorEntries:
            members = {}
            for name, times in part.members.items():
                kept = merged.members(name)
                members[name] = {member: time for member, time in times.items() if member in kept}
            # A counter adds up the actors' totals, so another actor's entry cannot keep this one.
            amounts = merged.parts[actor].amounts
            return ActorEntries(
                part.seen,
                {name: entry for name, entry in part.amounts.items() if name in amounts},
                _not_empty(members),
                {name: entry for name, entry in part.values.items() if name in values},
                {name: entry for name, entry in part.flags.items() if name in flags},
            )

        return TypeState({actor: limited(actor, part) for actor, part in self.parts.items()})

    def seen(self, actor: int) -> int:
        """Return the time of the latest included change by ``actor``, or 0 if there is none."""
        return self.parts[actor].seen if actor in self.parts else 0

    @property
    def seen_times(self) -> dict[int, int]:
        """The time of each actor's latest included change, for use as `Operation.seen`."""
        return {actor: part.seen for actor, part in self.parts.items()}

    @property
    def types(self) -> dict[str, set[str]]:
        """The set of types of each field, including nested maps.

        A field has several types if clients concurrently created it with different types.
        """
        found: dict[str, set[str]] = {}
        for part in self.parts.values():
            for data_type, names in part.by_type:
                for name in names:
                    found.setdefault(name, set()).add(data_type)
        for name in [name for name in found if PATH_SEPARATOR in name]:
            for enclosing in enclosing_maps(name):
                found.setdefault(enclosing, set()).add("map")
        return found

    def amount(self, name: str = "") -> int:
        """Return the value of a counter, or 0 if it does not exist."""
        return sum(part.amounts.get(name, (0, 0))[1] for part in self.parts.values())

    def members(self, name: str = "") -> set[bytes]:
        """Return the members of a set, or an empty set if it does not exist."""
        return set().union(*(part.members.get(name, ()) for part in self.parts.values()))

    def value(self, name: str) -> bytes:
        """Return the value of an existing register. Among concurrent values, the latest wins."""
        # Each item is (time, actor, value), so the highest actor wins if the times are equal.
        assigned = (
            (part.values[name][0], actor, part.values[name][1])
            for actor, part in self.parts.items()
            if name in part.values
        )
        _, _, latest_value = max(assigned)
        return latest_value

    def is_set(self, name: str) -> bool:
        """Return whether a flag is set. If it was set and unset concurrently, it counts as set."""
        return any(part.flags.get(name, (0, False))[1] for part in self.parts.values())


def _merge_entries[EntryKey: (str, bytes), Entry](
    mine: Mapping[EntryKey, Entry],
    theirs: Mapping[EntryKey, Entry],
    time_of: Callable[[Any], int],
    seen: tuple[int, int],
) -> dict[EntryKey, Entry]:
    """Merge one actor's entries from two states.

    ``seen`` gives, for each of the two states, the time up to which it has seen the actor's
    changes.
    """
    if mine == theirs:
        return dict(mine)
    my_seen, their_seen = seen
    joined = dict(mine)
    # Two versions of a large set differ in few entries, which `^` finds without a Python loop.
    for key in sorted({key for key, _ in mine.items() ^ theirs.items()}):
        if key not in theirs:
            # If a state has seen the change of an entry that it lacks, it has removed that entry.
            if time_of(mine[key]) <= their_seen:
                del joined[key]
        # Take their entry if it is newer than mine or, if I have none, than all that I have seen.
        elif time_of(theirs[key]) > (time_of(mine[key]) if key in mine else my_seen):
            joined[key] = theirs[key]
    return joined


def _surviving_entries[TimedEntry: tuple[int, Any]](
    fields: Mapping[str, TimedEntry],
    change: Operation,
    until: int,
    *,
    replaced: Collection[str] = (),
    removed: Collection[str] = (),
) -> dict[str, TimedEntry]:
    """Return the entries in one actor's ``fields`` that survive ``change``.

    An entry in ``replaced`` never survives. An entry that is ``removed`` or dropped survives only
    if it is later than ``until``, because the client has then not seen it.
    """
    if not (fields and (change.dropped or replaced or removed)):
        return dict(fields)
    return {
        name: entry
        for name, entry in fields.items()
        if name not in replaced
        and (_time(entry) > until or not (name in removed or _is_dropped(name, change)))
    }


def _is_dropped(name: str, change: Operation) -> bool:
    """Return whether ``change`` drops the field ``name`` or a map that contains it."""
    if name in change.dropped:
        return True
    return PATH_SEPARATOR in name and any(
        enclosing in change.dropped for enclosing in enclosing_maps(name)
    )


def _check_path(name: str) -> None:
    """Raise `InvalidRequest` if a field is nested too deeply or its path has an empty name."""
    if name.count(PATH_SEPARATOR) >= DEPTH_MAX:
        raise InvalidRequest(f"a field can have at most {DEPTH_MAX - 1} maps around it")
    if not all(name.split(PATH_SEPARATOR)):
        raise InvalidRequest("a field's name is empty")


def enclosing_maps(name: str) -> Iterator[str]:
    """Yield the names of the maps that contain a field, from the innermost to the outermost."""
    while PATH_SEPARATOR in name:
        name = name.rpartition(PATH_SEPARATOR)[0]
        yield name


def _not_empty(fields: Mapping[str, dict[bytes, int]]) -> dict[str, dict[bytes, int]]:
    return {name: members for name, members in fields.items() if members}


# --- encoding -------------------------------------------------------------------------------------

_encode = msgspec.msgpack.Encoder().encode
_states = msgspec.msgpack.Decoder(TypeState)
_changes = msgspec.msgpack.Decoder(Operation)


def encode_state(state: TypeState) -> bytes:
    """Encode ``state`` for storage as the value of a sibling."""
    return _encode(state)


def decode_state(data: bytes) -> TypeState:
    """Decode a CRDT state. Raises `ProtocolError` if ``data`` is invalid."""
    try:
        return _states.decode(data)
    except UNREADABLE as error:
        raise ProtocolError(f"not a counter, set or map: {error}") from None


def encode_change(change: Operation) -> bytes:
    """Encode ``change`` for a client's request."""
    dropped, *others = msgspec.structs.astuple(change)
    try:
        return _encode((sorted(dropped), *others))
    except OverflowError:
        raise InvalidRequest(f"amount: a whole number up to {AMOUNT_MAX}") from None


def decode_change(data: bytes) -> Operation:
    """Decode a change that a client has sent. Raises `InvalidRequest` if ``data`` is invalid."""
    try:
        return _changes.decode(data)
    except UNREADABLE as error:
        raise InvalidRequest(f"not a change of a counter, set or map: {error}") from None


# --- data types in records ------------------------------------------------------------------------


def data_type_of(sibling: Sibling) -> str:
    """Return the sibling's data type (``counter``, ``set`` or ``map``), or "" for a plain value."""
    if type(sibling) is not SiblingWithFields:
        return ""
    return dict(sibling.fields).get(TYPE_FIELD, b"").decode(errors="replace")


def has_data_type(record: Record) -> bool:
    """Return whether ``record`` has a version of a counter, set or map, even an expired one."""
    return any(map(data_type_of, record.siblings))


def merged_state(siblings: Iterable[Sibling], data_type: str) -> TypeState:
    """Return the merged CRDT state of all siblings that have the given data type."""
    states = [
        decode_state(sibling.value)
        for sibling in siblings
        if sibling.value is not None and data_type_of(sibling) == data_type
    ]
    return reduce(TypeState.merge, states) if states else TypeState()
