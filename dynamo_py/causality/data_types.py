"""Data types whose concurrent changes merge: counters, sets, and maps.

A map's fields are counters, sets, registers, flags and further maps.

Theory. Each replica that changes a value does so as an *actor* of its own, one change after the
other. A state has a part for each actor, with an entry for everything that this actor has changed:
the sum of its additions to a counter, the value that it gave to a register or a flag, each member
that it added to a set. An entry has the time of its change. A part also has the time of its actor's
latest change that the state has *seen*.

A merge takes the later of one actor's two entries for the same thing. An entry that only one state
has is kept if the other state has not seen its change; otherwise it was removed there. So no change
is lost or counts twice, and a member that one client adds while another one removes it stays. A
state does not grow with the number of changes.

A client removes only what it has seen: it sends the times that it has read along with its change.
Without them a replica removes everything that it has itself.

A counter or a set by itself is stored as the field of a map whose name is empty. A map inside of a
map is not stored: it exists while there is a field whose name begins with the map's.

Sources: Shapiro et al. 2011 (counters and sets that merge); Almeida et al. 2018, section 7 (maps
whose fields merge, under one causal context).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import reduce
from operator import itemgetter
from typing import Any, Literal, TypeVar, get_args

import msgspec

from dynamo_py.causality.siblings import Sibling, SiblingWithFields
from dynamo_py.errors import UNREADABLE, InvalidRequest, ProtocolError, WrongState

DataType = Literal["counter", "set", "map"]
DATA_TYPES: tuple[str, ...] = get_args(DataType)
END = "end"
"""Stands for a data type where a client gives a value of any kind another end, and leaves it."""
TYPE_FIELD = "type"
"""The named field of a sibling that has its data type."""
AMOUNT_MAX = 2**63 - 1
"""The largest sum of all that one actor adds to a counter or subtracts from it."""
WITHIN = "\0"
"""Separates the name of a map from that of a field in it: ``address`` NUL ``street``."""
PARTS_MAX = 8
"""Parts of a state that `TypeState.folded` leaves as they are."""
DEPTH_MAX = 16
"""How many names a field's path may have: those of the maps around it, and its own."""

_time = itemgetter(0)
"""The time of an entry that is a pair of a time and a value."""
Place = TypeVar("Place", str, bytes)
Entry = TypeVar("Entry")
TimedEntry = TypeVar("TimedEntry", bound=tuple[int, Any])


class Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What a client changes at once, in the order of these attributes.

    Each attribute is a set or mapping of names of a map's fields; a counter or a set by itself has
    the empty name. Members of sets and values of registers are bytes that only clients understand.
    """

    dropped: frozenset[str] = frozenset()
    """Fields that are removed with all that they hold."""
    amounts: dict[str, int] = {}
    """What is added to counters."""
    removed: dict[str, tuple[bytes, ...]] = {}
    """Members that are removed from sets."""
    added: dict[str, tuple[bytes, ...]] = {}
    """Members that are added to sets."""
    values: dict[str, bytes] = {}
    """What is assigned to registers."""
    flags: dict[str, bool] = {}
    """Flags that are set, and those that are unset."""
    seen: dict[int, int] | None = None
    """What the client has seen (`TypeState.seen_times`). Only that is removed, dropped or unset;
    with None, everything that the replica has."""

    @property
    def names(self) -> set[str]:
        """The fields that exist after the change."""
        return {*self.amounts, *self.added, *self.values, *self.flags}


class ActorEntries(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The entries of one actor, by the name of a field. In each pair the time comes first."""

    seen: int = 0
    """The time of the actor's latest change that is included."""
    amounts: dict[str, tuple[int, int]] = {}
    members: dict[str, dict[bytes, int]] = {}
    values: dict[str, tuple[int, bytes]] = {}
    flags: dict[str, tuple[int, bool]] = {}

    @property
    def by_type(self) -> tuple[tuple[str, Collection[str]], ...]:
        """The types, each with the names of its fields that have an entry here."""
        return (
            ("counter", self.amounts),
            ("set", self.members),
            ("register", self.values),
            ("flag", self.flags),
        )

    def merge(self, other: ActorEntries) -> ActorEntries:
        """The merge of the same actor's parts in two states."""
        if self == other:
            return self
        seen = self.seen, other.seen
        members = {
            name: _joined(self.members.get(name, {}), other.members.get(name, {}), int, seen)
            for name in self.members | other.members
        }
        return ActorEntries(
            max(seen),
            _joined(self.amounts, other.amounts, _time, seen),
            _not_empty(members),
            _joined(self.values, other.values, _time, seen),
            _joined(self.flags, other.flags, _time, seen),
        )

    def without(self, change: Operation, until: int) -> ActorEntries:
        """This part after ``change`` has removed entries up to the time ``until``.

        Entries that the change replaces go, however new they are.
        """
        if not (change.dropped or change.removed or change.added or change.values or change.flags):
            return self  # The change only adds to counters.
        members = dict(self.members)
        if change.dropped:
            for name in [name for name in members if _is_dropped(name, change)]:
                members[name] = {m: time for m, time in members[name].items() if time > until}
        for name in members.keys() & {*change.removed, *change.added}:
            removed, added = set(change.removed.get(name, ())), set(change.added.get(name, ()))
            if not members[name].keys().isdisjoint(removed | added):
                members[name] = {
                    member: time
                    for member, time in members[name].items()
                    if member not in added and (member not in removed or time > until)
                }
        unset = [name for name, is_set in change.flags.items() if not is_set]
        return ActorEntries(
            self.seen,
            _kept(self.amounts, change, until),
            _not_empty(members),
            _kept(self.values, change, until, replaced=change.values),
            _kept(
                self.flags,
                change,
                until,
                replaced=change.flags.keys() - unset,
                removed=unset,
            ),
        )

    def with_change(self, change: Operation, now: int) -> ActorEntries:
        """This part after its own actor has made ``change`` at ``now``."""
        amounts = {}
        for name, amount in change.amounts.items():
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
        # `without` has kept a flag that was set after the client read it: it stays set.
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
    """A counter, a set or a map, as one replica knows it or merged over several."""

    parts: dict[int, ActorEntries] = {}
    """By actor, a number of 64 bits."""

    def merge(self, other: TypeState) -> TypeState:
        """Both states in one. The operation is commutative, associative and idempotent."""
        nothing = ActorEntries()
        return TypeState(
            {
                actor: self.parts.get(actor, nothing).merge(other.parts.get(actor, nothing))
                for actor in self.parts | other.parts
            }
        )

    def changed(self, change: Operation, actor: int, now: int) -> TypeState:
        """The state after ``change`` by ``actor``. ``now`` must be later than its last change.

        Raises `InvalidRequest` for maps that are nested too deeply, and `WrongState` for a counter
        that would leave its range or a field that has another type.
        """
        for name in change.names:
            if WITHIN in name:
                _check_path(name)
        parts = {
            each: part.without(change, self._seen_until(each, change.seen))
            for each, part in self.parts.items()
        }
        parts[actor] = parts.get(actor, ActorEntries()).with_change(change, now)
        changed = TypeState(parts)
        changed._check_types(change.names)
        return changed

    def _seen_until(self, actor: int, seen: Mapping[int, int] | None) -> int:
        """The time up to which a client that has ``seen`` this knows the changes of ``actor``."""
        if seen is None:
            return self.parts[actor].seen
        if actor < 0 and actor not in seen:
            # It has read the state before some parts became this one.
            return max((time for each, time in seen.items() if each not in self.parts), default=0)
        return seen.get(actor, 0)

    def folded(self, actor: int) -> TypeState:
        """The state with one part in place of all, if there are more than `PARTS_MAX`.

        Only for a process that has the one copy there is: a merge with a copy that still has the
        parts would count additions twice. That is done before the first change by ``actor``, after
        which the new part is named; its number is negative, as that of no actor is.
        """
        if len(self.parts) <= PARTS_MAX or actor in self.parts:
            return self
        amounts: dict[str, tuple[int, int]] = {}
        members: dict[str, dict[bytes, int]] = {}
        values: dict[str, tuple[int, bytes]] = {}
        flags: dict[str, tuple[int, bool]] = {}
        # As readers see them: the latest of several values is the one of the highest actor.
        for _, part in sorted(self.parts.items()):
            for name, (time, amount) in part.amounts.items():
                before = amounts.get(name, (0, 0))
                amounts[name] = (max(time, before[0]), amount + before[1])
            for name, times in part.members.items():
                held = members.setdefault(name, {})
                held.update({m: max(time, held.get(m, 0)) for m, time in times.items()})
            for name, value in part.values.items():
                if value[0] >= values.get(name, value)[0]:
                    values[name] = value
            for name, (time, is_set) in part.flags.items():
                other = flags.get(name, (0, False))
                flags[name] = (max(time, other[0]), is_set or other[1])
        if any(abs(amount) > AMOUNT_MAX for _, amount in amounts.values()):
            return self
        seen = max(part.seen for part in self.parts.values())
        return TypeState({-(actor >> 1) - 1: ActorEntries(seen, amounts, members, values, flags)})

    def _check_types(self, names: set[str]) -> None:
        if names <= {""}:
            parts = self.parts.values()
            if len({each for part in parts for each, fields in part.by_type if fields}) < 2:
                return  # A counter or a set by itself.
        types = self.types
        for name in names:
            for each in (name, *_maps_around(name)):
                if len(types.get(each, ())) > 1:
                    shown = each.replace(WITHIN, ".")
                    raise WrongState(f"the field {shown!r} is of another type: remove it first")

    def emptied(self) -> TypeState:
        """A state that has seen the same changes and holds nothing: merging it removes this one."""
        return TypeState({actor: ActorEntries(part.seen) for actor, part in self.parts.items()})

    def seen(self, actor: int) -> int:
        """The time of the latest change by ``actor`` that is included; 0 if there is none."""
        return self.parts[actor].seen if actor in self.parts else 0

    @property
    def seen_times(self) -> dict[int, int]:
        """The time up to which this includes the changes of each actor, for `Operation.seen`."""
        return {actor: part.seen for actor, part in self.parts.items()}

    @property
    def types(self) -> dict[str, set[str]]:
        """The types of each field and of the maps around it.

        There are several if clients created the field at the same time.
        """
        found: dict[str, set[str]] = {}
        for part in self.parts.values():
            for data_type, names in part.by_type:
                for name in names:
                    found.setdefault(name, set()).add(data_type)
        for name in [name for name in found if WITHIN in name]:
            for around in _maps_around(name):
                found.setdefault(around, set()).add("map")
        return found

    def amount(self, name: str = "") -> int:
        """The value of a counter; 0 if there is none."""
        return sum(part.amounts.get(name, (0, 0))[1] for part in self.parts.values())

    def members(self, name: str = "") -> set[bytes]:
        """The members of a set; none if there is no such set."""
        return set().union(*(part.members.get(name, ()) for part in self.parts.values()))

    def value(self, name: str) -> bytes:
        """The value of a register that exists; the latest one if clients assigned several."""
        assigned = (
            (part.values[name][0], actor, part.values[name][1])
            for actor, part in self.parts.items()
            if name in part.values
        )
        return max(assigned)[2]

    def is_set(self, name: str) -> bool:
        """Whether a flag is set; also if clients set and unset it at the same time."""
        return any(part.flags.get(name, (0, False))[1] for part in self.parts.values())


def _joined(
    mine: Mapping[Place, Entry],
    theirs: Mapping[Place, Entry],
    time_of: Callable[[Any], int],
    seen: tuple[int, int],
) -> dict[Place, Entry]:
    """One actor's entries from two states, of which each has ``seen`` its changes up to a time."""
    if mine == theirs:
        return dict(mine)
    i_saw, they_saw = seen
    joined = {at: entry for at, entry in mine.items() if at in theirs or time_of(entry) > they_saw}
    for at, entry in theirs.items():
        if time_of(entry) > (time_of(mine[at]) if at in mine else i_saw):
            joined[at] = entry
    return joined


def _kept(
    fields: Mapping[str, TimedEntry],
    change: Operation,
    until: int,
    *,
    replaced: Collection[str] = (),
    removed: Collection[str] = (),
) -> dict[str, TimedEntry]:
    """The fields of one actor that remain after ``change``."""
    if not (fields and (change.dropped or replaced or removed)):
        return dict(fields)
    return {
        name: entry
        for name, entry in fields.items()
        if name not in replaced
        and (_time(entry) > until or not (name in removed or _is_dropped(name, change)))
    }


def _is_dropped(name: str, change: Operation) -> bool:
    """Whether ``change`` drops a field, or a map around it."""
    if name in change.dropped:
        return True
    return WITHIN in name and any(around in change.dropped for around in _maps_around(name))


def _check_path(name: str) -> None:
    """Refuse a field that is nested too deeply, or lies in a map without a name."""
    if name.count(WITHIN) >= DEPTH_MAX:
        raise InvalidRequest(f"a field can have at most {DEPTH_MAX - 1} maps around it")
    if not all(name.split(WITHIN)):
        raise InvalidRequest("a field's name is empty")


def _maps_around(name: str) -> Iterator[str]:
    """The names of the maps in which a field lies, the innermost first."""
    while WITHIN in name:
        name = name.rpartition(WITHIN)[0]
        yield name


def _not_empty(fields: Mapping[str, dict[bytes, int]]) -> dict[str, dict[bytes, int]]:
    return {name: members for name, members in fields.items() if members}


# --- as bytes ---------------------------------------------------------------------------------

_encode = msgspec.msgpack.Encoder().encode
_states = msgspec.msgpack.Decoder(TypeState)
_changes = msgspec.msgpack.Decoder(Operation)


def encode_state(state: TypeState) -> bytes:
    """``state`` as the value of a sibling."""
    return _encode(state)


def decode_state(data: bytes) -> TypeState:
    """The state in ``data``; raises `ProtocolError`."""
    try:
        return _states.decode(data)
    except UNREADABLE as error:
        raise ProtocolError(f"not a counter, set or map: {error}") from None


def encode_change(change: Operation) -> bytes:
    """``change`` as a client sends it."""
    dropped, *others = msgspec.structs.astuple(change)
    return _encode((sorted(dropped), *others))


def decode_change(data: bytes) -> Operation:
    """The change in ``data``, which comes from a client; raises `InvalidRequest`."""
    try:
        return _changes.decode(data)
    except UNREADABLE as error:
        raise InvalidRequest(f"not a change of a counter, set or map: {error}") from None


# --- in a record ------------------------------------------------------------------------------


def data_type_of(sibling: Sibling) -> str:
    """``"counter"``, ``"set"``, ``"map"``, or empty for a value without a data type."""
    if type(sibling) is not SiblingWithFields:
        return ""
    return dict(sibling.fields).get(TYPE_FIELD, b"").decode(errors="replace")


def merged_state(siblings: Iterable[Sibling], data_type: str) -> TypeState:
    """The merge of those siblings that have this data type."""
    states = [
        decode_state(sibling.value)
        for sibling in siblings
        if sibling.value is not None and data_type_of(sibling) == data_type
    ]
    return reduce(TypeState.merge, states) if states else TypeState()
