"""Of which records a node's index has entries.

The index has a *part* for each field that the properties of a bucket have indexed, and one for the
index fields of HTTP clients. A new part is built in the background.

Releases before 0.3 store records without entries. So while there are parts, each batch of changes
also stores its own number. Where that is not the number of the store's last batch, another release
has written since, and all parts are built again.

Release 0.3 stores that number in another row, ``index-batch``, because it knows no markers of
oversized records. So the index is also rebuilt after an upgrade from 0.3, and after a downgrade.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias, TypeVar

import msgspec

from dynamo_py.errors import Damaged, DynamoError
from dynamo_py.replica.store import RowStore
from dynamo_py.storage.engine import RowChange, Space

_ROW = b"index"
_BATCH = b"index-batch-2"

Place: TypeAlias = tuple[str, str]
"""The name of a bucket, and a field."""
OF_HEADERS: Final[Place] = ("", "")
"""The index fields of HTTP clients, in every bucket."""
T = TypeVar("T")

COMPLETE: Final = 2**32
"""More than there are partitions."""


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A part of the index."""

    codec: str = ""
    """How the values are read."""
    built: int = 0
    """All records of the partitions before this one have their entries."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """What is stored."""

    parts: dict[str, Part]
    """By the name, NUL and the field."""
    is_swept: bool


_encode = msgspec.msgpack.Encoder().encode
_rows = msgspec.msgpack.Decoder(_Row)
_numbers = msgspec.msgpack.Decoder(int)
_WITHOUT_FIELDS = {OF_HEADERS: Part(built=COMPLETE)}


class IndexParts:
    """The parts of one node's index."""

    def __init__(
        self,
        store: RowStore,
        *,
        has_fields: bool,
        number_batches: Callable[[Callable[[int], RowChange]], None],
    ) -> None:
        """``has_fields`` says whether the store may hold values with named fields already.

        ``number_batches`` has each further batch store what the given function returns for its
        number.
        """
        self._store = store
        self._number_batches = number_batches
        self._has_fields = has_fields
        self._wanted: Mapping[Place, str] = {}
        self.is_waited_for = False
        """Whether somebody looks for entries while some part is being built."""
        self.load()

    def load(self) -> None:
        """Read the parts from the store. Call it before anything is submitted."""
        self.parts: dict[Place, Part] = {}
        self.is_swept = True
        """Whether there is no entry that its record does not have."""
        row, number = _stored(self._store, _ROW, _rows), _stored(self._store, _BATCH, _numbers)
        if row is None and not self._has_fields:
            self.parts = dict(_WITHOUT_FIELDS)
        elif row is not None and number == self._store.sequence:
            self.parts = {_place(name): part for name, part in row.parts.items()}
            self.is_swept = row.is_swept
        else:
            self.is_swept = row is None
        self.is_stored = row is not None
        """Whether a row says what the parts are."""
        if self.is_stored:
            self._number_batches(_number)
        if self._wanted:
            self.want(self._wanted)

    def built(self, place: Place) -> int:
        """As `Part.built`; 0 if there is no such part."""
        return self.parts.get(place, Part()).built

    def unbuilt(self) -> tuple[str, int] | None:
        """A bucket, or the empty name, and its next partition without entries."""
        lacking = [
            (part.built, name) for (name, _), part in self.parts.items() if part.built < COMPLETE
        ]
        return min(lacking)[::-1] if lacking else None

    def note_built(self, name: str, partition: int, built: int) -> None:
        """``name`` has all entries of ``partition``; the next partition to build is ``built``."""
        for place, part in self.parts.items():
            if place[0] == name and part.built == partition:
                self.parts[place] = Part(part.codec, built)
        self.save()

    def note_left(self) -> None:
        """Record that there may be entries which their records no longer have."""
        if self.is_stored:
            self.is_swept = False
            self.save()

    def note_swept(self) -> None:
        """There is no entry that its record does not have."""
        self.is_swept = True
        self.save()

    def want(self, codecs: Mapping[Place, str]) -> bool:
        """Have these parts and no others; returns whether there is something to do for them.

        ``codecs`` says how the values of each are read.
        """
        self._wanted = wanted = {OF_HEADERS: "", **codecs}
        parts = {
            place: part for place, part in self.parts.items() if wanted.get(place) == part.codec
        }
        if len(parts) < len(self.parts):
            self.is_swept = False
        for place, codec in wanted.items():
            if place not in parts:
                parts[place] = Part(codec)
        if parts != self.parts:
            self.parts = parts
            self.save()
        return self.unbuilt() is not None or not self.is_swept

    def save(self) -> None:
        """Store the parts, unless they are those of a store that never had any."""
        if self.is_stored or self.parts != _WITHOUT_FIELDS:
            with suppress(DynamoError):  # The next start finds less built, which is no harm.
                self._store.submit((self.row(),), _ignore)

    def row(self) -> RowChange:
        """The parts as they are to be stored, from now on with each batch's number."""
        if not self.is_stored:
            self.is_stored = True
            self._number_batches(_number)
        parts = {"\0".join(place): part for place, part in self.parts.items()}
        return RowChange(Space.META, 0, _ROW, _encode(_Row(parts, self.is_swept)))


def _place(name: str) -> Place:
    bucket, _, field = name.partition("\0")
    return bucket, field


def _number(batch: int) -> RowChange:
    return RowChange(Space.META, 0, _BATCH, _encode(batch))


def _stored(store: RowStore, key: bytes, decoder: msgspec.msgpack.Decoder[T]) -> T | None:
    """What a row says; None if there is none, or a damaged one."""
    try:
        row = store.get(Space.META, 0, key)
        return None if row is None else decoder.decode(row)
    except (Damaged, msgspec.MsgspecError):
        return None


def _ignore(error: object) -> None:
    """A commit that fails is reported to the node by the committer."""
