"""The row types that the readers of files and other databases yield to an import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from dyn_cli.files.saved import EXPIRES_MS_MAX, Saved
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.backups import SavedValue
from dynamo_py.wire.keys import SEPARATOR, prefixed_key

OBJECT_BYTES = 128
"""Approximate memory that Python needs for a value or a metadata field, apart from its content."""


class Fields(NamedTuple):
    """A row with arbitrary columns, as opposed to a row in the form that `export` writes."""

    values: Mapping[str, Any]
    """The cells by column name. A `msgspec.Raw` cell holds JSON exactly as it appears in the
    file."""
    document: bytes
    """The whole row as a JSON object."""


class ImportedKey(NamedTuple):
    """A key that is ready to be stored, with its values, oldest first."""

    bucket: str
    key: bytes
    values: list[SavedValue]
    has_exact_expiry: bool = False
    """Whether the source records expiry times, so that a value without one never expires. Otherwise
    such a value gets its bucket's TTL."""

    @property
    def routing_key(self) -> bytes:
        """The bucket name and the key, joined into the byte string that nodes use."""
        return self.bucket.encode() + SEPARATOR + self.key

    @property
    def is_plain(self) -> bool:
        """Whether the key has a single value, without an expiry time or metadata fields."""
        return len(self.values) == 1 and not (self.values[0].expires_ms or self.values[0].fields)

    @property
    def size_bytes(self) -> int:
        """The total length of the key and its values."""
        return len(self.key) + sum(len(value.value) for value in self.values)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory that the key, its values and their metadata fields occupy."""
        size_bytes = len(self.key)
        for value in self.values:
            size_bytes += OBJECT_BYTES + len(value.value)
            for name, content in value.fields.items():
                size_bytes += OBJECT_BYTES + len(name) + len(content)
        return size_bytes

    def check(self) -> None:
        """Raise `InvalidRequest` if nodes would reject the key, a value's size or an expiry
        time."""
        prefixed_key(b"", self.key)  # Called only to validate the key.
        for value in self.values:
            if len(value.value) > VALUE_BYTES_MAX:
                raise InvalidRequest(
                    f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(value.value)}"
                )
            if not 0 <= value.expires_ms <= EXPIRES_MS_MAX:
                raise InvalidRequest(f"expires_ms: {value.expires_ms} is out of range")


class SourceRow(NamedTuple):
    """A row to import, with its position in the source."""

    end: int | str | None
    """The position just after the row, at which a later run can resume. None if reading cannot
    resume there."""
    line: int
    """The number of the line on which the row starts, or the row's number if the source has no
    lines."""
    text: bytes
    """The row's original text, for the file of rejected rows."""
    content: Saved | Fields | ImportedKey | str
    """The parsed row, or a string with the reason why it cannot be parsed."""
    loss: str = ""
    """A description of any part of the row that is missing from ``content``. If it is set, the
    import exits with status 1."""
