"""Fixtures: a node that stores keys and buckets with awkward names, and its console."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest

from dynamo_py.sync import Store, open_node

ODD = [
    "<script>document.title='broken'</script>",
    "\"quotes\" & 'more'",
    "a\u202eright to left",
    "שלום",
    "😀" * 256,
    "slash/and%2F?#&=+ +",
    "line\nbreak",
    " spaces ",
    "..",
    "%",
]
"""Awkward key and bucket names, which the console must show as text, link to and find."""


class Answer(NamedTuple):
    """An HTTP response from the console."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        """Assert that the status is 200, and return the body decoded as JSON."""
        assert self.status == 200, self.body
        return json.loads(self.body)


class Console:
    """An HTTP client for a node's console."""

    def __init__(self, address: str, store: Store) -> None:
        self.address = address
        self.store = store

    def ask(self, method: str, path: str, body: object = None, **headers: str) -> Answer:
        """Send one request. The segments of ``path`` must already be percent-encoded."""
        connection = http.client.HTTPConnection(self.address, timeout=10)
        sent = None if body is None else json.dumps(body)
        connection.request(method, path, sent, headers)
        answer = connection.getresponse()
        found = Answer(answer.status, dict(answer.getheaders()), answer.read())
        connection.close()
        return found

    def get(self, path: str, **query: str | bytes) -> Any:
        """Return the JSON document at ``path``, which is relative to ``/console/data``."""
        parameters = "&".join(f"{name}={quote(value, safe='')}" for name, value in query.items())
        return self.ask("GET", f"/console/data/{path}?{parameters}").json()

    def gather(self, path: str, **query: str) -> list[Any]:
        """Fetch all pages of a list as the browser does, and return the items in them."""
        found: list[Any] = []
        cursor = ""
        while cursor is not None:
            page = self.get(path, cursor=cursor, **query)
            if path == "buckets" and page["looked"] < 1:
                continue
            found += page["rows" if "rows" in page else path]
            cursor = page["next"]
        return found


# A longer scope would leave the node running during simulations, which replace trio's clock.
@pytest.fixture(scope="module")
def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Console]:
    with open_node(
        data_dir=tmp_path_factory.mktemp("n1"), partitions=8, http_listen="127.0.0.1:0"
    ) as node:
        store = node.store
        for name in ODD:
            store.bucket("odd").overwrite(name, name.encode())
            store.bucket(name[:60]).overwrite("key", b"value")
        store.bucket("odd").overwrite(b"\xff\x00", b"\xfe")
        store.admin.set_bucket("carts", codec="json", resolver="union")
        yield Console(node.addresses["http"], store)
