"""Reads the keys of Riak KV over its HTTP API.

A bucket's keys are fetched page by page from the built-in secondary index ``$bucket``. Bitcask,
Riak's default backend, has no secondary indexes. In that case the keys come from a single streamed
listing, which can take many minutes.

A position for resuming names a bucket and a *stage*: its keys are being read from the index
(`_INDEX`) or from a listing (`_LISTING`), or the bucket is complete (`_DONE`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cached_property, partial
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlencode, urlsplit

import msgspec

from dyn_cli.files.paging import Page, SourceKey, rows_of
from dyn_cli.files.riak.answers import (
    COUNTER,
    HEAD_BYTES_MAX,
    BadResponse,
    Head,
    TooLarge,
    values_in,
)
from dyn_cli.files.riak.link import LISTING_S, RiakLink
from dyn_cli.files.riak.listings import SavedListings
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, loss_of, values_of
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.output import note
from dynamo_py.config import SIBLINGS_BYTES_MAX, SIBLINGS_MAX
from dynamo_py.errors import UNREADABLE
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.http.riak import fields
from dynamo_py.server.http.riak.names import DATA_TYPES, DEFAULT_TYPE, bucket_of, path_of
from dynamo_py.storage.replica.data_types import STATE_BYTES_MAX
from dynamo_py.wire.client.backups import SavedValue

PAGE_KEYS = 1000
THREADS = 4
"""Number of keys that are read concurrently."""
CONCURRENT_BYTES_MAX = 2 * 1024 * 1024
"""Maximum size of an object that is read concurrently with others. A larger object is requested
again by itself, so that only one large object is in memory at a time."""
ANSWER_BYTES_MAX = SIBLINGS_BYTES_MAX + HEAD_BYTES_MAX
_DATA_TYPE_BYTES_MAX = 2 * STATE_BYTES_MAX
"""Maximum size of a Riak set or map as JSON. Decoding it takes many times as much memory."""
LISTING_TIMEOUT_MS = 24 * 3600 * 1000
"""The timeout that is sent to Riak for a whole listing, instead of its default of 8 minutes."""
_ANY_REPLICA = {"r": 1, "notfound_ok": "false", "basic_quorum": "false"}
"""Query parameters that make Riak report a key as missing only if no replica has it."""
_ESCAPED_BYTE = re.compile(rb"\\x([89a-f][0-9a-f])")
"""Matches the escapes that dynamo-py's own nodes use when they list a key that is not UTF-8."""
_UNFRAMED = "it may be cut off, because the answer has neither Content-Length nor chunks"
_INDEX, _LISTING, _DONE = "index", "listing", "done"


class _Bucket(NamedTuple):
    """A Riak bucket, identified by its bucket type and name."""

    type: str
    name: str

    @property
    def native(self) -> str:
        """The name of the corresponding bucket in dynamo-py."""
        return bucket_of(self.name, self.type)

    def path(self, resource: str, key: bytes = b"") -> str:
        """Return the URL path of one of the bucket's resources, such as "keys", or of a key
        in it."""
        # Escape dots, because proxies resolve the path segments "." and "..".
        below = f"/{quote(key, safe='').replace('.', '%2E')}" if key else ""
        return f"{path_of(self.name, bucket_type=self.type)}/{resource}{below}"

    def position(self, stage: str, after: str = "") -> str:
        """Encode a position in this bucket at which an import can resume.

        ``after`` is the continuation token of an index query, or the last key read from a listing.
        """
        return json.dumps([*self, stage, after])


class _IndexPage(msgspec.Struct):
    keys: list[str]
    continuation: str = ""


class _Buckets(msgspec.Struct):
    buckets: list[str]


class _Unconfirmed(BadResponse):
    """A degraded source has not found a key, which may exist all the same."""


class _Properties(msgspec.Struct):
    props: dict[str, Any]


class _DataType(msgspec.Struct):
    value: int | list[str] | dict[str, Any]


class RiakServer:
    """A Riak server as a source of rows for an import, covering one bucket or all buckets."""

    def __init__(self, url: str, bucket: str | None) -> None:
        """Prepare to read from ``url``, which is ``riak://HOST:PORT``, optionally followed by
        ``/BUCKET`` or ``/TYPE/BUCKET``.

        If the URL names no bucket but ``bucket`` is set, only the Riak bucket with that name is
        read. If Riak has just one bucket, that bucket is read regardless of its name.
        """
        try:
            parts = urlsplit(url)
            # An unescaped special character in a password would make part of the password be parsed
            # as the port.
            if "@" in parts.path + parts.query + parts.fragment:
                raise ValueError
            self._link = RiakLink(parts)
        except ValueError:
            raise Refused(
                "not a URL of Riak: write riak://HOST:PORT, with %23 for # and %2F for / in a"
                " password, and %40 for @ in a bucket"
            ) from None
        self.name = f"riak-{self._link.host}-{self._link.port}"
        """A name for the source in messages and file names. It does not contain the password."""
        self._named = [unquote(each) for each in parts.path.split("/") if each]
        self._bucket = bucket
        self._is_degraded = False
        self.id = ["sorted listings", *self._named]
        """Identifies what is read. If two runs have the same ID, the second can resume from
        positions that the first has saved."""
        # The Riak data type of each bucket type, such as "counter", or "" for plain values.
        self._data_types: dict[str, str] = {DEFAULT_TYPE: "", **DATA_TYPES}

    def close(self) -> None:
        """Close all connections."""
        self._link.close()

    def buckets(self) -> set[str]:
        """Return the names that the selected Riak buckets will have in dynamo-py."""
        return {bucket.native for bucket in self._buckets}

    def rows(self, end: int | str, line: int) -> Iterator[SourceRow]:
        """Yield a row for each key after the position ``end``, which is 0 to start from the
        beginning.

        Raises `Refused` if the server does not respond.
        """
        # ``first`` is the type and name of the bucket in which the earlier run stopped. A new
        # import starts as if it had completed a bucket that sorts before all others.
        *first, stage, after = json.loads(end) if isinstance(end, str) else ("", "", _DONE, "")
        remaining = [(bucket, _INDEX, "") for bucket in self._buckets if list(bucket) > first]
        if stage != _DONE:
            remaining.insert(0, (_Bucket(*first), stage, after))
        with ThreadPoolExecutor(THREADS) as threads, closing(SavedListings()) as saved:
            # Fetch all listings first, because the import's in-flight writes would time out while
            # it waited for a listing later.
            for bucket, stage, _ in remaining:
                if stage == _LISTING or not self._has_index(bucket):
                    self._list(bucket, saved)

            def pages() -> Iterator[Page]:
                for bucket, stage, after in remaining:
                    for keys, position in self._pages(bucket, saved, stage, after):
                        # Anything but a list of names is a report that the listing is incomplete.
                        if isinstance(keys, list):
                            yield self._read(threads, bucket, keys), position
                        else:
                            yield [keys], position

            yield from rows_of(pages(), line)

    # --- buckets ----------------------------------------------------------------------------------

    @cached_property
    def _buckets(self) -> list[_Bucket]:
        """The buckets to read, in order; raises `Refused` if they cannot be determined."""
        try:
            if not self._named:
                return self._all_buckets()
            bucket_type = self._named[-2] if len(self._named) > 1 else DEFAULT_TYPE
            bucket = _Bucket(bucket_type, self._named[-1])
            if bucket.type not in self._data_types:
                answer = self._link.get(f"{_type_path(bucket.type)}/props", ANSWER_BYTES_MAX)
                properties = self._decoded(answer, _Properties).props
                self._data_types[bucket.type] = str(properties.get("datatype", ""))
        except BadResponse as error:
            raise Refused(f"{self.name}: cannot find the buckets: {error}") from None
        return [bucket]

    def _all_buckets(self) -> list[_Bucket]:
        """List the buckets of the standard bucket types, and select the one in ``--bucket``, if
        any.

        Raises `Refused` if Riak has several buckets, and none of them has that name.
        """
        types = sorted((DEFAULT_TYPE, *DATA_TYPES))
        found = [_Bucket(each, name) for each in types for name in sorted(self._names(each))]
        if self._bucket is None:
            note(
                f"Riak does not list its bucket types, so only {', '.join(types)} are read; import"
                f" a bucket of another type from riak://{self._link.address}/TYPE/BUCKET"
            )
        wanted = [each for each in found if self._bucket in (None, each.native)]
        if wanted and self._bucket is not None:
            note(f"only Riak's bucket {self._bucket} is read; without --bucket, all buckets are")
        if wanted:
            return wanted
        if self._is_degraded and self._bucket is not None:
            raise BadResponse(f"the list is degraded, and lacks {self._bucket}")
        if len(found) <= 1:  # An only bucket is read regardless of its name.
            return found
        names = ", ".join(each.native for each in found[:10])
        raise Refused(
            f"{self.name} has no bucket {self._bucket}, but {names}: to store one of them under"
            f" another name write riak://{self._link.address}/BUCKET"
            f" --bucket {quoted(self._bucket)}"
        )

    def _names(self, bucket_type: str) -> set[str]:
        path = f"{_type_path(bucket_type)}/buckets?buckets=true&timeout={LISTING_TIMEOUT_MS}"
        answer = self._link.get(path, ANSWER_BYTES_MAX, LISTING_S)
        if answer[0].status == 404 and bucket_type != DEFAULT_TYPE:
            return set()  # There is no such type.
        self._note_if_degraded(answer[0])
        return set(self._decoded(answer, _Buckets).buckets)

    def _note_if_degraded(self, head: Head) -> None:
        if head.is_degraded and not self._is_degraded:
            self._is_degraded = True
            note("the source is degraded, so the import may lack buckets or have stale values")

    def _decoded[T](self, answer: tuple[Head, bytes], kind: type[T]) -> T:
        try:
            return msgspec.json.decode(self._link.body_of(*answer), type=kind)
        except UNREADABLE as error:
            raise BadResponse(f"unexpected answer: {error}") from None

    # --- keys -------------------------------------------------------------------------------------

    def _has_index(self, bucket: _Bucket) -> bool:
        """Return whether the backend has indexes, and the user may query them."""
        try:
            return self._index(bucket, {"max_results": 1})[0].status == 200
        except BadResponse:
            return False

    def _index(self, bucket: _Bucket, query: dict[str, Any]) -> tuple[Head, bytes]:
        path = f"{bucket.path('index')}/$bucket/_?{urlencode(query)}"
        head, body = self._link.get(path, ANSWER_BYTES_MAX, LISTING_S)
        if head.is_degraded:  # A listing replaces the index, and reports whether it is complete.
            raise BadResponse("the index is degraded")
        return head, body

    def _list(self, bucket: _Bucket, saved: SavedListings) -> None:
        path = f"{bucket.path('keys')}?keys=stream&timeout={LISTING_TIMEOUT_MS}"
        saved.save(bucket.path("keys"), self._link.keys(path))

    def _pages(
        self, bucket: _Bucket, saved: SavedListings, stage: str, after: str
    ) -> Iterator[tuple[list[str] | SourceKey, str]]:
        """Yield pages of key names, each with the position after it.

        If the bucket's listing is incomplete, a `SourceKey` that reports this takes the place of a
        page.
        """
        listing = bucket.path("keys")
        # Use the index, unless the bucket has already been listed. If the index fails, list it.
        if listing not in saved:
            try:
                yield from self._index_pages(bucket, after)
            except BadResponse:  # For example, a page has a key that is not UTF-8.
                self._list(bucket, saved)
            else:
                return
        # A position in the index means nothing in a listing, which then starts from its first key.
        after = after if stage == _LISTING else ""
        if listing in saved.errors:
            # Report this before the keys, so that it has already been counted if a run resumes
            # after any of them.
            reason = f"the list of the bucket's keys is incomplete: {saved.errors[listing]}"
            yield SourceKey(bucket.native.encode(), reason), bucket.position(_LISTING, after)
        for keys in saved.pages(listing, after):
            yield keys, bucket.position(_LISTING, keys[-1])

    def _index_pages(self, bucket: _Bucket, after: str) -> Iterator[tuple[list[str], str]]:
        """Yield pages of keys from the ``$bucket`` index, each with the position after it.

        ``after`` is Riak's continuation token. It is empty before the first page and after the
        last.
        """
        while True:
            query = {"max_results": PAGE_KEYS} | ({"continuation": after} if after else {})
            page = self._decoded(self._index(bucket, query), _IndexPage)
            if after and page.continuation == after:
                raise BadResponse("the index repeats a page")
            after = page.continuation
            yield page.keys, bucket.position(_INDEX if after else _DONE, after)
            if not after:
                return

    # --- values -----------------------------------------------------------------------------------

    def _read(
        self, threads: ThreadPoolExecutor, bucket: _Bucket, keys: list[str]
    ) -> Iterator[SourceKey]:
        """Read the values of ``keys`` concurrently, and yield each key that still exists."""
        for start in range(0, len(keys), THREADS):
            batch = [key.encode() for key in keys[start : start + THREADS]]
            read = partial(self._read_key, bucket, bytes_max=CONCURRENT_BYTES_MAX)
            for key, future in [(key, threads.submit(read, key)) for key in batch]:
                try:
                    yield from future.result()
                except TooLarge:
                    # Read a large object again in this thread, so that only one is in memory.
                    yield from self._read_key(bucket, key, bytes_max=ANSWER_BYTES_MAX)

    def _read_key(self, bucket: _Bucket, key: bytes, *, bytes_max: int) -> list[SourceKey]:
        """Read one key, and return it in a list. The list is empty if the key no longer exists.

        Raises `TooLarge` if the response exceeds ``bytes_max`` but might fit the overall limit.
        """
        kind = self._data_types[bucket.type]
        if not key:
            return [SourceKey(key, "an empty key cannot be read over HTTP")]
        missing = []
        try:
            if kind:
                values, loss = self._with_data_type(bucket, key, kind, bytes_max)
            else:
                values, loss = self._siblings(bucket, key, bytes_max)
        except _Unconfirmed as error:
            values, missing = [], [SourceKey(key, str(error))]
        except (BadResponse, *UNREADABLE_ROW) as error:
            if isinstance(error, TooLarge) and bytes_max < ANSWER_BYTES_MAX:
                raise
            return [SourceKey(key, str(error))]
        if values:
            return [SourceKey(key, ImportedKey(bucket.native, key, values), loss)]
        # The listing may have escaped bytes of the key, so try again with those bytes.
        unescaped = _ESCAPED_BYTE.sub(lambda match: bytes([int(match[1], 16)]), key)
        if unescaped == key:
            return missing
        return self._read_key(bucket, unescaped, bytes_max=bytes_max) or missing

    def _fetch(self, path: str, query: dict[str, Any], bytes_max: int) -> tuple[Head, bytes]:
        """Get a key's object. If it is missing without a tombstone, ask again for any replica."""
        answer = self._link.get(f"{path}?{urlencode(query)}".rstrip("?"), bytes_max)
        head, _ = answer
        if head.status == 404 and not head.get("x-riak-deleted"):
            # The key was listed, so ask again: a quorum of replicas may lack it, for example during
            # a handoff.
            answer = self._link.get(f"{path}?{urlencode(query | _ANY_REPLICA)}", bytes_max)
            if answer[0].status == 404 and (head.is_degraded or answer[0].is_degraded):
                raise _Unconfirmed("the source is degraded, and cannot find this listed key")
        self._note_if_degraded(answer[0])
        return answer

    def _with_data_type(
        self, bucket: _Bucket, key: bytes, kind: str, bytes_max: int
    ) -> tuple[list[SavedValue], str]:
        """Read a counter, set or map. Return its value in a list, and a description of any lost
        part.

        The list is empty if the key does not exist.
        """
        answer = self._fetch(bucket.path("datatypes", key), {"include_context": "false"}, bytes_max)
        head, body = answer
        if head.status == 404:
            return [], ""
        # Riak's grow-only set becomes an ordinary set.
        name = "set" if kind == "gset" else kind
        if name not in ("counter", "set", "map"):
            raise BadResponse(f"a {kind}: there is no such type here")
        if len(body) > _DATA_TYPE_BYTES_MAX:
            raise BadResponse(f"a {name} of more than {_DATA_TYPE_BYTES_MAX} bytes")
        value = self._decoded(answer, _DataType).value
        saved = msgspec.convert({name: value}, Saved)
        return values_of(saved, codec=None), loss_of(saved)

    def _siblings(
        self, bucket: _Bucket, key: bytes, bytes_max: int
    ) -> tuple[list[SavedValue], str]:
        """Read a plain object. Return its values, and a description of anything that may be lost.

        The list is empty if the key does not exist. Status 300 means that the key has several
        values. Old-style counters are stored as such values, and are fetched from their own
        resource.
        """
        head, body = self._fetch(bucket.path("keys", key), {}, bytes_max)
        if head.status == 404:
            return [], ""
        if head.status != 300:
            body = self._link.body_of(head, body)
        with_counters, loss = values_in(head, body)
        values = [
            each
            for each in with_counters
            if each.fields.get(fields.CONTENT_TYPE) != COUNTER.encode()
        ]
        # A multipart body ends with a boundary, which shows that it is complete.
        is_whole = head.is_framed or head.status == 300
        if len(values) < len(with_counters):  # Riak merges all counter siblings into one number.
            answer = self._link.get(bucket.path("counters", key), bytes_max)
            values += values_of(Saved(counter=self._decoded(answer, int)), codec=None)
            is_whole &= answer[0].is_framed
        if len(values) > SIBLINGS_MAX:
            raise BadResponse(f"it has more than {SIBLINGS_MAX} siblings")
        if not is_whole:
            loss = f"{_UNFRAMED}; {loss}" if loss else _UNFRAMED
        return values, loss


def _type_path(bucket_type: str) -> str:
    return "" if bucket_type == DEFAULT_TYPE else f"/types/{quote(bucket_type, safe='')}"
