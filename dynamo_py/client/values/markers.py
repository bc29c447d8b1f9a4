"""The markers that stand in for a value in `Bucket.update`, or for a TTL."""

from __future__ import annotations

from enum import Enum
from typing import Final


class Deletion(Enum):
    """The type of `DELETE`. Annotate a function that may return it with ``-> User | Deletion``."""

    DELETE = "DELETE"

    def _stored_value(self) -> None:
        """Tell type checkers the value after a delete. See `dynamo_py.value_types.Deletes`."""


class Unchanged(Enum):
    """The type of `UNCHANGED`, for annotations such as ``-> User | Unchanged``."""

    UNCHANGED = "UNCHANGED"

    def _stored_value(self) -> None:
        """Tell type checkers that the key may have no value afterwards."""


class Never(Enum):
    """The type of `NEVER`, for annotations such as ``ttl: float | Never``."""

    NEVER = "NEVER"

    def __repr__(self) -> str:
        return "NEVER"


NEVER: Final = Never.NEVER
"""Pass this as ``ttl`` for a value that never expires, even if its key or its bucket has a TTL."""
DELETE: Final = Deletion.DELETE
"""Return this from the function that you pass to `Bucket.update` to delete the key."""
UNCHANGED: Final = Unchanged.UNCHANGED
"""Return this from the function that you pass to `Bucket.update` to skip the write."""
