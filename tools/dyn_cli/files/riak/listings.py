"""Saves Riak's streamed key listings in a temporary file.

Riak streams a listing in no particular order, and aborts it after a time limit. Saving the listing
lets the import receive it at full speed. Reading it back in sorted order lets a later run resume
after any key.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from dyn_cli.files.riak.answers import BadResponse
from dyn_cli.framework.failures import Refused

PAGE_KEYS = 100


class SavedListings:
    """The key listings of Riak buckets, kept in a temporary SQLite database.

    The methods raise `Refused` if the disk is full.
    """

    def __init__(self) -> None:
        # SQLite keeps an unnamed database in a temporary file that disappears even if the process
        # is killed.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE keys (bucket INTEGER, key BLOB)")
        self._database.execute("CREATE INDEX by_bucket ON keys (bucket)")
        self._numbers: dict[str, int] = {}
        self.errors: dict[str, str] = {}
        """For each bucket whose listing is incomplete, the reason why."""

    def close(self) -> None:
        """Close the database, which deletes its temporary file."""
        self._database.close()

    def __contains__(self, bucket: str) -> bool:
        return bucket in self._numbers

    def save(self, bucket: str, keys: Iterable[str]) -> None:
        """Save a bucket's listing. If iterating over ``keys`` raises `BadResponse`, keep the keys
        received so far and record the error in `errors`."""
        number = self._numbers.setdefault(bucket, len(self._numbers))
        rows = ((number, key.encode()) for key in keys)
        with _as_refusal():
            try:
                self._database.executemany("INSERT INTO keys VALUES (?, ?)", rows)
            except BadResponse as error:
                self.errors[bucket] = str(error)

    def pages(self, bucket: str, after: str) -> Iterator[list[str]]:
        """Yield sorted pages of the bucket's distinct keys, starting after the key ``after``. If
        ``after`` is empty, yield all keys."""
        is_later = ">" if after else ">="
        query = f"SELECT key FROM keys WHERE bucket = ? AND key {is_later} ? GROUP BY 1 ORDER BY 1"
        with _as_refusal():
            in_order = self._database.execute(query, (self._numbers[bucket], after.encode()))
            while page := in_order.fetchmany(PAGE_KEYS):
                yield [key.decode() for (key,) in page]


@contextmanager
def _as_refusal() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise Refused(
            f"cannot keep the list of keys in a temporary file: {error}; set TMPDIR to a folder"
            " with enough space"
        ) from None
