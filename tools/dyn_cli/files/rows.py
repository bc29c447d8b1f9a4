"""What the readers of files and of other stores yield: one row after the other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from dyn_cli.files.saved import EXPIRES_MS_MAX, Saved
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client.backups import SavedValue
from dynamo_py.wire.keys import SEPARATOR, prefixed_key


class Fields(NamedTuple):
    """A row that has columns of its own."""

    values: Mapping[str, Any]
    """By column. A `msgspec.Raw` has JSON as it stands in the file."""
    document: bytes
    """All of them, as a JSON object."""


class ImportedKey(NamedTuple):
    """A key and its values, oldest first."""

    bucket: str
    key: bytes
    values: list[SavedValue]

    @property
    def routing_key(self) -> bytes:
        """The key as nodes know it."""
        return self.bucket.encode() + SEPARATOR + self.key

    @property
    def is_plain(self) -> bool:
        """Whether there is one value, and nothing else to say of it."""
        return len(self.values) == 1 and not (self.values[0].expires_ms or self.values[0].fields)

    @property
    def size_bytes(self) -> int:
        """The length of the key and of all values."""
        return len(self.key) + sum(len(value.value) for value in self.values)

    def check(self) -> None:
        """Raise `InvalidRequest` for what no node would take."""
        prefixed_key(b"", self.key)
        for value in self.values:
            if len(value.value) > VALUE_BYTES_MAX:
                raise InvalidRequest(
                    f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(value.value)}"
                )
            if not 0 <= value.expires_ms <= EXPIRES_MS_MAX:
                raise InvalidRequest(f"expires_ms: {value.expires_ms} is out of range")


class SourceRow(NamedTuple):
    """A row, and where it stands."""

    end: int | str | None
    """The place after it, at which a reader can go on; None: there is none."""
    line: int
    """The line in which it begins, or its number."""
    text: bytes
    """How it stands in the file."""
    content: Saved | Fields | ImportedKey | str
    """What it says, or why that cannot be read."""
    loss: str = ""
    """Describes a part of the row that ``content`` lacks. The import then ends with status 1."""
