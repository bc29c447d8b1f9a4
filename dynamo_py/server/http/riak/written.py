"""Extracts the metadata that is stored with a value from the headers of a write request."""

from __future__ import annotations

import re

from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.riak import fields
from dynamo_py.server.http.riak.indexes import terms_in

# The space after "=" is matched possessively. Otherwise each empty parameter would double the time.
_LINK = re.compile(r'\s*(<[^<>]*>(?:\s*;\s*[\w*-]+\s*=\s*+(?:"[^"]*"|[^\s",;]*))*)\s*(?:,|$)')
_UP = re.compile(r';\s*rel="?up"?')
_METADATA = "x-riak-meta-"
_INDEX = "x-riak-index-"


def fields_of(request: HttpRequest) -> dict[str, bytes]:
    """Return the metadata fields to store with the request's value.

    Raises `HttpError` 400 or 415 if a header is missing or malformed.
    """
    headers = request.headers
    content_type = headers.get("content-type")
    if content_type is None:
        raise HttpError(400, "Content-Type is missing: it is stored with the value")
    if fields.CONTENT_TYPE_FORM.fullmatch(content_type) is None:
        text = f"Content-Type: {content_type}: it must be of the form type/subtype"
        raise HttpError(415, text, {"Accept": "*/*"})
    metadata = {fields.CONTENT_TYPE: content_type}
    for name, text in headers.items():
        if name.startswith(_METADATA):
            metadata[fields.METADATA + name.removeprefix(_METADATA)] = text
        elif name.startswith(_INDEX):
            index = name.removeprefix(_INDEX)
            terms_in(index, text.encode("latin-1"))  # Rejects terms that no query could find.
            metadata[fields.INDEX + index] = text
    if encoding := headers.get("content-encoding"):
        metadata[fields.CONTENT_ENCODING] = encoding
    if links := _links_of(headers.get("link", "")):
        metadata[fields.LINKS] = links
    return {name: text.encode("latin-1") for name, text in metadata.items()}


def _links_of(header: str) -> str:
    """Return the links in a ``Link`` header, except for links to the bucket (``rel="up"``).

    Those are not stored, because every response adds one.
    """
    links, at = [], 0
    while at < len(header):
        link = _LINK.match(header, at)
        if link is None:
            raise HttpError(400, f'Link: {header[at : at + 80]}: not </path>; riaktag="tag"')
        at = link.end()
        if _UP.search(link[1]) is None:
            links.append(link[1])
    return ", ".join(links)
