"""Serves the console's files from the ``static`` folder, unchanged."""

from __future__ import annotations

import hashlib
from functools import cache
from importlib.resources import files
from typing import NamedTuple

from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest, HttpResponse
from dynamo_py.server.http.protocol.responses import GZIP_TAG
from dynamo_py.server.http.serving.descriptions import DONE, answer
from dynamo_py.server.http.serving.resource import Resource, route

PAGE_FILE = "index.html"
"""The console's page, which is served at ``/``."""

_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_HEADERS = {
    "Cache-Control": "no-cache",  # Makes the browser revalidate the file on every use.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "Vary": "Accept, Accept-Encoding",
    "X-Content-Type-Options": "nosniff",
}


class StaticFiles(Resource):
    """The route that serves the console's static files."""

    tag = "console"

    @route(
        "GET",
        "/console/{file}",
        {
            200: answer("The file.", {each.partition(";")[0]: {} for each in _TYPES.values()}),
            301: answer("The page itself is at `/`.", Location="The path of the page."),
            304: DONE,
        },
    )
    async def get_console_file(self, request: HttpRequest) -> HttpResponse:
        """Get a static file of the console."""
        name = request.parameters["file"]
        if name == PAGE_FILE:  # Its relative URLs are only right at the root.
            return HttpResponse(301, headers={"Location": "../"})
        return file_response(name, request)


def file_response(name: str, request: HttpRequest) -> HttpResponse:
    """Return the response for a static file. Raises `HttpError` 404 if it does not exist."""
    file = _files().get(name)
    if file is None:
        raise HttpError(404, "the console has no such file")
    headers = {**_HEADERS, "ETag": file.tag, "Content-Type": _TYPES[name.rpartition(".")[2]]}
    # The browser may have cached the compressed response, whose ETag has a suffix.
    cached_tags = request.headers.get("if-none-match", "").replace(GZIP_TAG, "")
    is_known = file.tag in cached_tags
    return HttpResponse(304 if is_known else 200, file.body, headers)


class _File(NamedTuple):
    body: bytes
    tag: str


@cache
def _files() -> dict[str, _File]:
    """Load all static files, and return them by name."""
    found = {}
    for file in files(__package__).joinpath("static").iterdir():
        if file.name.rpartition(".")[2] in _TYPES:
            body = file.read_bytes()
            found[file.name] = _File(body, f'"{hashlib.sha256(body).hexdigest()[:16]}"')
    return found
