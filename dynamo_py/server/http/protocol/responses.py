"""Encodes and compresses HTTP responses (RFC 9112)."""

from __future__ import annotations

import re
import time
import zlib
from functools import lru_cache
from http import HTTPStatus

from dynamo_py.server.http.protocol.exchange import HttpResponse

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
LAST_CHUNK = b"0\r\n\r\n"
COMPRESSED_BYTES_MIN = 1024
"""Minimum size of a body that is compressed. A smaller body fits into one packet anyway."""

GZIP_TAG = "-gzip"
"""The suffix that is added to the ``ETag`` of a compressed response."""

_ALREADY_COMPRESSED = re.compile(
    r"\ncontent-encoding:|\ncontent-type: *(?:image/(?!svg)|audio/|video/|font/woff"
    r"|application/(?:gzip|zip|x-7z|x-bzip|x-xz|zstd|pdf|vnd\.openxml|vnd\.oasis))"
)
"""Matches lower-case header lines which indicate that the body is already compressed."""
_TAG = re.compile(r'(?im)^(etag: "[^"\r\n]*)"')
_STATUS_LINES = {status.value: f"HTTP/1.1 {status} {status.phrase}" for status in HTTPStatus}
_WITHOUT_BODY = (204, 304)
_DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_GZIP_FORMAT = zlib.MAX_WBITS + 16
"""The ``wbits`` with which zlib writes a gzip header and trailer."""
_LINE_ENDS = re.compile(r"[\r\n\0]+")


@lru_cache(64)
def http_date(seconds: int) -> str:
    """Format a Unix time as an HTTP date."""
    at = time.gmtime(seconds)
    day = _DAYS[at.tm_wday]
    month = _MONTHS[at.tm_mon - 1]
    return f"{day}, {at.tm_mday:02} {month} {at.tm_year:04} {time.strftime('%H:%M:%S', at)} GMT"


def encoded_head(
    response: HttpResponse, date: str, *, length: int | None, further: str = ""
) -> bytes:
    """Return the encoded status line and headers, including the blank line that ends them.

    ``length`` is the length of the body, or None if it is unknown. ``further`` contains additional
    preformatted header lines.
    """
    status = response.status
    if length is not None and status not in _WITHOUT_BODY:
        further = f"Content-Length: {length}\r\n{further}"
    status_line = _STATUS_LINES.get(status) or f"HTTP/1.1 {status} -"
    lines = header_lines(response) if response.headers else response.lines
    if "Cache-Control: " not in lines:  # Without this header, caches may guess an expiry time.
        lines += "Cache-Control: no-cache\r\n"
    return f"{status_line}\r\n{lines}{further}Date: {date}\r\n\r\n".encode("latin-1", "replace")


def header_lines(response: HttpResponse) -> str:
    """Return the headers of ``response`` as text, with CRLF after each line."""
    headers = response.headers
    pairs = headers.items() if isinstance(headers, dict) else headers
    return response.lines + "".join([f"{name}: {clean(value)}\r\n" for name, value in pairs])


def clean(value: str) -> str:
    """Remove line breaks from a header value, so that untrusted input cannot inject headers."""
    return value if value.isprintable() else _LINE_ENDS.sub(" ", value)


def chunk(data: bytes) -> bytes:
    """Encode ``data`` as one chunk of the chunked transfer encoding."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def is_compressible(response: HttpResponse) -> bool:
    """Return whether the response is worth compressing for clients that accept gzip.

    If it is, and it has no ``Vary`` header yet, add ``Vary: Accept-Encoding`` to it.
    """
    lines = f"\n{header_lines(response)}".lower()
    if _ALREADY_COMPRESSED.search(lines):
        return False
    if "\nvary:" not in lines:
        response.lines += "Vary: Accept-Encoding\r\n"
    return True


def weights_in(accepted: str) -> dict[str, float]:
    """Parse an ``Accept`` or ``Accept-Encoding`` header into the weight (0 to 1) of each choice."""
    weights: dict[str, float] = {}
    for choice in accepted.lower().replace(" ", "").split(","):
        name, _, weight = choice.partition(";q=")
        try:
            weights[name.partition(";")[0]] = float(weight or 1)
        except ValueError:
            # A choice with a malformed weight counts as not acceptable.
            weights[name] = 0
    return weights


def takes_gzip(accepted: str) -> bool:
    """Return whether this ``Accept-Encoding`` header allows gzip."""
    weights = weights_in(accepted)
    return weights.get("gzip", weights.get("*", 0)) > 0


def compressed(response: HttpResponse) -> HttpResponse:
    """Return the gzip-compressed response. It gets a different ``ETag``, because its bytes
    differ."""
    assert isinstance(response.body, bytes)
    lines = _TAG.sub(rf'\1{GZIP_TAG}"', header_lines(response))
    if response.status in _WITHOUT_BODY:
        return HttpResponse(response.status, lines=lines)
    compressor = zlib.compressobj(zlib.Z_BEST_SPEED, wbits=_GZIP_FORMAT)
    body = compressor.compress(response.body) + compressor.flush()
    return HttpResponse(response.status, body, lines=f"{lines}Content-Encoding: gzip\r\n")
