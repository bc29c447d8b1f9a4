"""Decides which bucket properties a restore sets.

This module does no I/O. `dynamo_py.backup.restore.settings` applies its plans.

A bucket's properties are represented as a dict that omits unset properties. Each property is
handled separately, so that a property that this cluster rejects does not affect the others.
``index`` and ``ensured_indexes`` are separate items, although nodes store them inside ``http``.

A bucket type is shared by all buckets of that type. A partial restore therefore leaves the type
unchanged. Instead, it sets on the restored bucket the properties that the bucket inherited when the
backup was taken.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from dynamo_py.backup.format import SavedSettings
from dynamo_py.client.properties import QUORUMS, properties_from
from dynamo_py.cluster.maps.buckets import NO_BUCKETS, check_index
from dynamo_py.config import REPLICAS_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.buckets import (
    ENSURED,
    INDEX,
    INITIAL_PROPERTIES,
    NO_PROPERTIES,
    TYPE_END,
    BucketProperties,
    SetBucket,
    is_strong,
    type_of,
)

Properties = dict[str, Any]

HTTP = "http"
_INSIDE_HTTP = (INDEX, ENSURED)
_NOT_INHERITED = (HTTP, *_INSIDE_HTTP)
_SHOWN_CHARACTERS_MAX = 80


class BucketPlan(NamedTuple):
    """The planned change to the properties of one bucket or bucket type."""

    bucket: str
    before: Properties
    after: Properties
    failures: list[str]
    """Messages about properties in the backup that are invalid."""
    notes: list[str]
    """Messages about properties in the backup that are deliberately not restored."""

    @property
    def changed(self) -> list[str]:
        """The names of the properties that change. The codec comes before the index, which depends
        on it."""
        names = (*BucketProperties._fields, *_INSIDE_HTTP)
        return [name for name in names if self.before.get(name) != self.after.get(name)]


class Planner:
    """Plans property changes by comparing the bucket properties in a backup with the cluster's."""

    def __init__(
        self,
        saved: SavedSettings,
        current: Mapping[str, BucketProperties],
        *,
        replicas: int,
        smallest: str,
    ) -> None:
        """``replicas`` is the highest possible quorum. ``smallest`` names the cluster or region
        that sets this limit."""
        known = {**INITIAL_PROPERTIES, **current}
        self._current = {name: split(each) for name, each in known.items()}
        self._replicas = replicas
        self._smallest = smallest
        self._saved = {name: split(each) for name, each in INITIAL_PROPERTIES.items()}
        self._unreadable: dict[str, dict[str, str]] = {}
        """For each bucket, the saved properties that cannot be parsed, with the reason."""
        for each in saved.buckets:
            self._saved[each.bucket], self._unreadable[each.bucket] = _parse(each.properties)

    def everything(self, *, replaces: bool) -> list[BucketPlan]:
        """Return the plans for a full restore.

        Bucket types come first, because a bucket's index may need the codec that its type provides.
        """
        names = sorted(self._saved.keys() | self._current.keys())
        types = {
            name: self._plan(name, name, self._saved.get(name, {}), {}, replaces=replaces)
            for name in names
            if name.endswith(TYPE_END)
        }
        # Clear the properties of buckets that are not in the backup first, because only a limited
        # number of buckets can have properties.
        buckets = sorted((name for name in names if name not in types), key=self._is_saved)
        plans = list(types.values())
        for name in buckets:
            inherited = types[type_of(name)].after if type_of(name) in types else {}
            wanted = self._saved.get(name, {})
            plans.append(self._plan(name, name, wanted, inherited, replaces=replaces))
        return plans

    def missing_types(self, buckets: Mapping[str, str]) -> set[str]:
        """Return the types of ``buckets`` that have properties in the backup but none in the
        cluster."""
        # Skip the buckets that are renamed into another type.
        kept = {type_of(old) for old, new in buckets.items() if type_of(old) == type_of(new)}
        return {name for name in kept if name and self._is_saved(name) and not self._is_set(name)}

    def selected(
        self, buckets: Mapping[str, str], own_types: Collection[str], *, replaces: bool
    ) -> list[BucketPlan]:
        """Return the plans for a restore of selected buckets.

        ``buckets`` maps each bucket's name in the backup to its name in the cluster. ``own_types``
        lists the bucket types to restore as well: the `missing_types` that no other bucket uses.
        """
        types = {
            name: self._plan(name, name, self._saved[name], {}, replaces=replaces)
            for name in sorted(own_types)
        }
        plans = list(types.values())
        for old, new in sorted(buckets.items()):
            old_type, new_type = type_of(old), type_of(new)
            saved_type = self._saved.get(old_type, {}) if old_type else {}
            inherited = self._current.get(new_type, {}) if new_type else {}
            if new_type in types:
                inherited = types[new_type].after
            wanted = self._saved.get(old, {})
            # Set on the bucket itself the properties that it inherited in the backup, but would not
            # inherit now. The exception is a restore without --replace into the same type, if that
            # type has properties: those may have been set after the backup, so they stay in effect.
            if replaces or old_type != new_type or not self._is_set(new_type):
                wanted = _not_in(inherited, saved_type) | wanted
            plan = self._plan(old, new, wanted, inherited, replaces=replaces)
            # The bucket's type is not restored, so report how it differs from the backup.
            if new_type not in types:
                plan.failures.extend(self._unreadable_lines(old_type, old_type))
                was = saved_type | self._saved.get(old, {})
                plan.notes.extend(_type_notes(plan, was, inherited))
                if old_type == new_type and saved_type.get(HTTP) != inherited.get(HTTP):
                    plan.notes.append(
                        f"{title(new_type)}: its properties for HTTP clients differ from the"
                        " backup, and are kept because other buckets share the type"
                    )
            plans.append(plan)
        return plans

    def _is_saved(self, name: str) -> bool:
        return bool(self._saved.get(name) or self._unreadable.get(name))

    def _is_set(self, name: str) -> bool:
        """Return whether a bucket's properties differ from the defaults of a new cluster."""
        return self._current.get(name, {}) != split(INITIAL_PROPERTIES.get(name, NO_PROPERTIES))

    def _unreadable_lines(self, source: str, bucket: str) -> list[str]:
        return [
            f"{title(bucket)}: property {shown(name)} is not restored: {reason}"
            for name, reason in self._unreadable.get(source, {}).items()
        ]

    def _plan(
        self, source: str, bucket: str, wanted: Properties, inherited: Properties, *, replaces: bool
    ) -> BucketPlan:
        """Plan the change of ``bucket``, whose name in the backup is ``source``, to ``wanted``.

        ``inherited`` are the properties of the bucket's type. Unless ``replaces`` is set, a bucket
        that already has properties keeps them, and the plan only gets a note.
        """
        before = self._current.get(bucket, {})
        plan = BucketPlan(bucket, before, dict(before), self._unreadable_lines(source, bucket), [])
        unreadable = self._unreadable.get(source, {})
        # The properties that would change if the bucket got exactly ``wanted``.
        differing = plan._replace(after=wanted).changed
        names = [name for name in differing if name not in unreadable]
        if self._is_set(bucket) and not replaces:
            if names and wanted:
                plan.notes.append(
                    f"{title(bucket)} keeps its properties ({listed(before, names)}); --replace"
                    f" sets the backup's properties ({listed(wanted, names)})"
                )
            return plan
        for name in names:
            if name in wanted:
                self._add(plan, name, wanted[name], inherited)
            # The backup lacks this property, so unset it. The indexes are kept if the backup's
            # `http`, which contains them, is unreadable.
            elif name not in _INSIDE_HTTP or HTTP not in unreadable:
                del plan.after[name]
        return plan

    def _add(self, plan: BucketPlan, name: str, value: Any, inherited: Properties) -> None:
        """Add a property to ``plan``. If this cluster would reject it, record the reason
        instead."""
        bucket = plan.bucket
        left_out = f"{title(bucket)}: {listed({name: value}, [name])} is not restored"
        if is_strong(bucket.encode()) and name in (*QUORUMS, "resolver"):
            plan.notes.append(f"{left_out}: strong buckets have no quorums and no resolver")
        # A valid quorum that is too high for this cluster gets only a note. A value above
        # `REPLICAS_MAX` is invalid in any cluster, and fails below.
        elif name in QUORUMS and self._replicas < value <= REPLICAS_MAX:
            reason = f"{self._smallest} keeps fewer replicas ({self._replicas})"
            plan.notes.append(f"{left_out}: {reason}")
        elif name == INDEX and "codec" not in inherited | plan.after:
            plan.failures.append(f"{left_out}: an index needs a codec, and the bucket has none")
        else:
            try:
                # These calls only validate the value, in the same way as a node would.
                if name == INDEX:
                    check_index(bucket, value)
                elif name != ENSURED:  # Nodes ignore the names that are not in the index list.
                    NO_BUCKETS.changed(SetBucket(bucket, **{name: value}), replicas=self._replicas)
            except InvalidRequest as error:
                plan.failures.append(f"{left_out}: {error.message}")
            else:
                plan.after[name] = value


def _not_in(inherited: Properties, saved_type: Properties) -> Properties:
    """Return the properties that a bucket inherited from its type in the backup (``saved_type``),
    but that it does not inherit with the same value now (``inherited``)."""
    return {
        name: value
        for name, value in saved_type.items()
        if name not in _NOT_INHERITED and inherited.get(name) != value
    }


def _type_notes(plan: BucketPlan, was: Properties, inherited: Properties) -> Iterator[str]:
    """Yield a message if the bucket now inherits properties from its type that differ from the
    bucket's properties in the backup (``was``)."""
    names = [name for name in _not_in(was, inherited) if name not in plan.after]
    if names:
        yield (
            f"{title(plan.bucket)} inherits {listed(inherited, names)} from its type (the backup"
            f" has {listed(was, names)}); a partial restore does not change a shared type"
        )


def _parse(saved: Mapping[str, object]) -> tuple[Properties, dict[str, str]]:
    """Parse a bucket's saved properties.

    Returns the properties whose name and type are valid, and the reason for rejecting each of the
    others.
    """
    properties: Properties = {}
    unreadable = {}
    for name, value in saved.items():
        if value is None:
            continue
        if name not in BucketProperties._fields:
            unreadable[name] = "this release does not know it"
            continue
        # Check this property's type on its own: decode a `BucketProperties`, which is encoded as a
        # list, in which all other properties are unset. `split` turns it back into a dict.
        fields = list((NO_PROPERTIES._asdict() | {name: value}).values())
        try:
            properties |= split(msgspec.convert(fields, BucketProperties))
        except msgspec.MsgspecError:
            unreadable[name] = f"{shown(repr(value))} is not a valid value"
    return properties, unreadable


def split(properties: BucketProperties) -> Properties:
    """Return the properties that are set as a dict, with the indexes separated from ``http``.

    Raises `msgspec.MsgspecError` if ``http`` is invalid.
    """
    index = properties.indexed
    rest = properties.with_indexed("") if index else properties
    # `with_member` and `member` write and read one item inside `http`.
    own = rest.with_member(ENSURED, None)._asdict() | {INDEX: index, ENSURED: rest.member(ENSURED)}
    return {name: value for name, value in own.items() if value}


def change_message(bucket: str, properties: Properties, names: Collection[str]) -> SetBucket:
    """Return the request that sets each property in ``names`` to its value in ``properties``.

    The indexes are stored inside ``http``, so a change of either sends both.
    """
    index = properties.get(INDEX, "")
    own = {name: value for name, value in properties.items() if name not in _INSIDE_HTTP}
    whole = BucketProperties(**own).with_member(ENSURED, properties.get(ENSURED))
    change = {name: getattr(whole, name) for name in names if name not in _INSIDE_HTTP}
    if not {HTTP, *_INSIDE_HTTP}.isdisjoint(names):
        change |= {HTTP: whole.http, "indexed": index or None}
    return SetBucket(bucket, **change)


def title(bucket: str) -> str:
    """Return the name of a bucket or bucket type as it appears in messages."""
    return f"bucket {'type ' if bucket.endswith(TYPE_END) else ''}{shown(bucket)}"


def listed(properties: Properties, names: Collection[str]) -> str:
    """Format the properties in ``names`` in the notation of ``dyn-cli bucket set``.

    That notation has no name for ensured indexes, so they follow in brackets.
    """
    own = (_assignment(name, properties.get(name)) for name in names if name != ENSURED)
    ensured = [f"[ensured indexes: {shown(str(properties.get(ENSURED, 'none')))}]"]
    return " ".join([*own, *(ensured if ENSURED in names else ())])


def _assignment(name: str, value: Any) -> str:
    """Format one property as ``name=value``. A ttl is shown in seconds."""
    if name == "ttl_ms":
        name = "ttl"
        if value:  # Show seconds, without trailing zeros.
            value = f"{value / 1000:.3f}".rstrip("0").removesuffix(".")
    elif name in QUORUMS and value:
        # Decode the stored number, which may stand for a name such as "all".
        value = getattr(properties_from(BucketProperties(**{name: value})), name)
    return f"{name}={shown(str(value or 'none'))}"


def shown(text: str) -> str:
    """Escape and truncate text from a backup, so that it is safe to print on one line."""
    text = text if text.isprintable() and text else repr(text)
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else f"{text[:_SHOWN_CHARACTERS_MAX]}…"
