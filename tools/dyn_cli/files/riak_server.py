"""Reads the keys of Riak KV over its HTTP API."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from email import message_from_bytes
from functools import partial
from http.client import HTTPConnection, HTTPException
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlencode, urlsplit

from dyn_cli.failures import Refused, no_answer
from dyn_cli.files.json_file import Shape, Splitter
from dyn_cli.files.rows import ImportedKey, SourceRow
from dyn_cli.files.saved import UNREADABLE_ROW, Saved, values_of
from dynamo_py.errors import InvalidRequest
from dynamo_py.http.exchange import HttpError, HttpRequest
from dynamo_py.http.riak.names import DATA_TYPES, DEFAULT_TYPE, bucket_of, path_of
from dynamo_py.http.riak.written import fields_of
from dynamo_py.wire.client.backups import SavedValue

PAGE_KEYS = 1000
AT_ONCE = 4
"""Keys that are read at a time. Each may have 16 MiB."""
REQUEST_S = 60.0
COUNTER = "application/riak_counter"
"""The content type of a counter outside of bucket types, as Riak 1.4 had them."""


class _Bucket(NamedTuple):
    """A bucket of Riak."""

    type: str
    name: str

    @property
    def native(self) -> str:
        """Its name here."""
        return bucket_of(self.name, self.type)

    def path(self, what: str, key: str = "") -> str:
        """The path of ``what`` in it, and of one key there."""
        below = f"/{quote(key, safe='')}" if key else ""
        return f"{path_of(self.name, bucket_type=self.type)}/{what}{below}"


class _Answer(NamedTuple):
    """The answer to a request."""

    status: int
    reason: str
    headers: Mapping[str, str]
    """By name in lower case."""
    body: bytes


class RiakServer:
    """The keys of all buckets, or of one."""

    def __init__(self, url: str, bucket: str | None) -> None:
        """``riak://HOST:PORT``, then perhaps ``/BUCKET`` or ``/TYPE/BUCKET``.

        With ``bucket`` the one of this name is read, or else the only one that there is.
        """
        try:
            parts = urlsplit(url)
            self._host, self._port = parts.hostname or "127.0.0.1", parts.port or 8098
        except ValueError:
            raise Refused("not a URL of Riak: write riak://HOST:PORT") from None
        self.name = f"riak-{self._host}-{self._port}"
        """Without the password, for messages and files."""
        self._headers = {"Accept": "multipart/mixed, */*;q=0.5"}
        if parts.username is not None:
            login = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        self._named = [unquote(each) for each in parts.path.split("/") if each]
        self._bucket = bucket
        self.id = self._named
        """What another run of the same command has in common with this one."""
        self._idle: list[HTTPConnection] = []
        self._data_types: dict[str, str] = dict(DATA_TYPES)

    def close(self) -> None:
        """Close all connections."""
        while self._idle:
            self._idle.pop().close()

    # --- rows -------------------------------------------------------------------------------------

    def buckets(self) -> set[str]:
        """All that are read."""
        return {bucket.native for bucket in self._buckets()}

    def rows(self, end: int | str, line: int) -> Iterator[SourceRow]:
        """The keys from a place on; 0 is the begin. Raises `Refused` where nobody answers."""
        *begin, continuation = json.loads(end) if isinstance(end, str) else ("", "", "")
        with ThreadPoolExecutor(AT_ONCE) as threads:
            for bucket in self._buckets():
                if list(bucket) < begin:
                    continue
                for keys, following in self._pages(bucket, continuation):
                    rows = self._read(threads, bucket, keys, line)
                    line += len(keys)
                    if (row := next(rows, None)) is not None:
                        for later in rows:
                            yield row
                            row = later
                        # After the last page, or without an index, a run begins with its bucket.
                        place = json.dumps([*bucket, following]) if following else None
                        yield row._replace(end=place)
                continuation = ""

    def _buckets(self) -> list[_Bucket]:
        """Those to read, in order; raises `Refused` where that is not clear."""
        if self._named:
            return [_Bucket(*([DEFAULT_TYPE, *self._named][-2:]))]
        found = [
            _Bucket(each, name)
            for each in sorted((DEFAULT_TYPE, *DATA_TYPES))
            for name in sorted(self._names(each))
        ]
        wanted = [each for each in found if self._bucket in (None, each.native)]
        if wanted or len(found) < 2:
            return wanted or found
        names = ", ".join(each.native for each in found[:10])
        raise Refused(
            f"{self.name} has no bucket {self._bucket}, but {names}: to store one of them under"
            f" another name write riak://{self._host}:{self._port}/BUCKET --bucket {self._bucket}"
        )

    def _names(self, bucket_type: str) -> list[str]:
        begin = "" if bucket_type == DEFAULT_TYPE else f"/types/{quote(bucket_type, safe='')}"
        answer = self._get(f"{begin}/buckets?buckets=true")
        if answer.status == 404 and begin:
            return []  # There is no such type.
        return list(json.loads(self._checked(answer))["buckets"])

    def _pages(self, bucket: _Bucket, continuation: str) -> Iterator[tuple[list[str], str | None]]:
        """The keys of a bucket, and how to go on after them: ``""`` after the last ones."""
        while True:
            query = {"max_results": PAGE_KEYS} | (
                {"continuation": continuation} if continuation else {}
            )
            answer = self._get(f"{bucket.path('index')}/$bucket/_?{urlencode(query)}")
            if answer.status != 200:
                break
            page = json.loads(answer.body)
            continuation = page.get("continuation", "")
            yield page["keys"], continuation
            if not continuation:
                return
        # The backend has no indexes.
        with closing(self._connection()) as connection:
            connection.request("GET", f"{bucket.path('keys')}?keys=stream", headers=self._headers)
            with connection.getresponse() as response:
                for row in Splitter(response, Shape()).elements():
                    if row.fault or "keys" not in json.loads(row.text):
                        text = row.text[:200].decode(errors="replace")
                        raise Refused(f"{self.name}: {text}")
                    yield json.loads(row.text)["keys"], ""

    def _read(
        self, threads: ThreadPoolExecutor, bucket: _Bucket, keys: list[str], line: int
    ) -> Iterator[SourceRow]:
        """These keys, without those that have gone."""
        waiting = iter(enumerate(keys, line))
        while some := list(islice(waiting, AT_ONCE)):
            contents = threads.map(partial(self._content, bucket), [key for _, key in some])
            for (number, key), content in zip(some, contents, strict=True):
                if content is not None:
                    yield SourceRow(None, number, key.encode(), content)

    def _content(self, bucket: _Bucket, key: str) -> ImportedKey | str | None:
        """What is stored of a key; None: it has gone. A text says why it cannot be read."""
        try:
            if bucket.type != DEFAULT_TYPE and (kind := self._data_type(bucket.type)):
                values = self._with_data_type(bucket, key, kind)
            else:
                values = self._siblings(bucket, key)
        except (HttpError, *UNREADABLE_ROW) as error:
            return str(error)
        return ImportedKey(bucket.native, key.encode(), values) if values else None

    def _data_type(self, bucket_type: str) -> str:
        """The data type of a bucket type; empty: it has plain values."""
        if bucket_type not in self._data_types:
            answer = self._get(f"/types/{quote(bucket_type, safe='')}/props")
            properties = json.loads(self._checked(answer))["props"]
            self._data_types[bucket_type] = properties.get("datatype", "")
        return self._data_types[bucket_type]

    def _with_data_type(self, bucket: _Bucket, key: str, kind: str) -> list[SavedValue]:
        answer = self._get(f"{bucket.path('datatypes', key)}?include_context=false")
        if answer.status == 404:
            return []
        name = {"gset": "set"}.get(kind, kind)
        if name not in ("counter", "set", "map"):
            raise InvalidRequest(f"a {kind}: there is no such type here")
        found: dict[str, Any] = {name: json.loads(self._checked(answer))["value"]}
        return values_of(Saved(**found), None)

    def _siblings(self, bucket: _Bucket, key: str) -> list[SavedValue]:
        answer = self._get(bucket.path("keys", key))
        if answer.status == 404:
            return []
        if answer.status != 300:
            return self._value(bucket, key, answer.headers, self._checked(answer))
        head = f"Content-Type: {answer.headers['content-type']}\r\n\r\n".encode()
        parts: Any = message_from_bytes(head + answer.body).get_payload()
        return [
            value
            for part in parts
            for value in self._value(
                bucket, key, _by_small_names(part.items()), part.get_payload(decode=True)
            )
        ]

    def _value(
        self, bucket: _Bucket, key: str, headers: Mapping[str, str], body: bytes
    ) -> list[SavedValue]:
        """One value with what its headers say; none for a delete beside others."""
        if "x-riak-deleted" in headers:
            return []
        if headers.get("content-type") == COUNTER:
            amount = int(self._checked(self._get(bucket.path("counters", key))))
            return values_of(Saved(counter=amount), None)
        return [SavedValue(body, 0, fields_of(HttpRequest("PUT", (), headers=headers)))]

    # --- requests ---------------------------------------------------------------------------------

    def _checked(self, answer: _Answer) -> bytes:
        """The body; raises `InvalidRequest` for an error about one key, `Refused` for others."""
        if answer.status != 200:
            text = answer.body[:200].decode(errors="replace").strip()
            error = f"{answer.status} {answer.reason}: {text}"
            if answer.status in (401, 403, 503):
                raise Refused(f"{self.name}: {error}")
            raise InvalidRequest(error)
        return answer.body

    def _connection(self) -> HTTPConnection:
        return HTTPConnection(self._host, self._port, timeout=REQUEST_S)

    def _get(self, path: str) -> _Answer:
        """The answer to a request, on a connection that no other thread uses meanwhile."""
        while True:
            try:
                connection, is_new = self._idle.pop(), False
            except IndexError:
                connection, is_new = self._connection(), True
            try:
                connection.request("GET", path, headers=self._headers)
                response = connection.getresponse()
                headers = _by_small_names(response.getheaders())
                answer = _Answer(response.status, response.reason, headers, response.read())
            except (OSError, HTTPException) as error:
                connection.close()
                if is_new:  # Others may have been closed while nobody used them.
                    raise no_answer(f"{self._host}:{self._port}", error) from None
            else:
                self._idle.append(connection)
                return answer


def _by_small_names(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    return {name.lower(): text for name, text in headers}
