"""Responses as bytes (RFC 9112)."""

from __future__ import annotations

import re
import time
import zlib
from functools import lru_cache
from http import HTTPStatus

from dynamo_py.http.protocol.exchange import HttpResponse

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
LAST_CHUNK = b"0\r\n\r\n"
COMPRESSED_BYTES_MIN = 1024
"""Less than this is sent as it is: it fits into one packet."""

GZIP_TAG = "-gzip"
"""The end of the ``ETag`` of a response that was compressed."""

_PACKED = re.compile(
    r"\ncontent-encoding:|\ncontent-type: *(?:image/(?!svg)|audio/|video/|font/woff"
    r"|application/(?:gzip|zip|x-7z|x-bzip|x-xz|zstd|pdf|vnd\.openxml|vnd\.oasis))"
)
"""What says, in lower case, that a body is small already."""
_TAG = re.compile(r'(?im)^(etag: "[^"\r\n]*)"')
_STATUS_LINES = {status.value: f"HTTP/1.1 {status} {status.phrase}" for status in HTTPStatus}
_WITHOUT_BODY = (204, 304)
_LINE_ENDS = re.compile(r"[\r\n\0]+")


@lru_cache(64)
def http_date(seconds: int) -> str:
    """Seconds since 1970 as HTTP writes a time."""
    at = time.gmtime(seconds)
    day = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")[at.tm_wday]
    month = (
        *("Jan", "Feb", "Mar", "Apr", "May", "Jun"),
        *("Jul", "Aug", "Sep", "Oct", "Nov", "Dec"),
    )[at.tm_mon - 1]
    return f"{day}, {at.tm_mday:02} {month} {at.tm_year:04} {time.strftime('%H:%M:%S', at)} GMT"


def encoded_head(
    response: HttpResponse, date: str, *, length: int | None, further: str = ""
) -> bytes:
    """The status line and the headers, with the empty line after them.

    ``length`` is that of the body, None if it is not known. ``further`` are header lines.
    """
    status = response.status
    if length is not None and status not in _WITHOUT_BODY:
        further = f"Content-Length: {length}\r\n{further}"
    begin = _STATUS_LINES.get(status) or f"HTTP/1.1 {status} -"
    lines = header_lines(response) if response.headers else response.lines
    if "Cache-Control: " not in lines:  # Else caches may guess for how long it holds.
        lines += "Cache-Control: no-cache\r\n"
    return f"{begin}\r\n{lines}{further}Date: {date}\r\n\r\n".encode("latin-1", "replace")


def header_lines(response: HttpResponse) -> str:
    """The headers of ``response``, each line with its end."""
    headers = response.headers
    pairs = headers.items() if isinstance(headers, dict) else headers
    return response.lines + "".join([f"{name}: {clean(value)}\r\n" for name, value in pairs])


def clean(value: str) -> str:
    """The value of a header in one line: it may come from anybody, and must not add headers."""
    return value if value.isprintable() else _LINE_ENDS.sub(" ", value)


def chunk(data: bytes) -> bytes:
    """One chunk of a body whose length is not known."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def is_compressible(response: HttpResponse) -> bool:
    """Whether some clients get the response in gzip, which it then says by ``Vary``."""
    lines = f"\n{header_lines(response)}".lower()
    if _PACKED.search(lines):
        return False
    if "\nvary:" not in lines:
        response.lines += "Vary: Accept-Encoding\r\n"
    return True


def weights_in(accepted: str) -> dict[str, float]:
    """How much a client likes each choice of an ``Accept`` or ``Accept-Encoding``, from 0 to 1."""
    weights: dict[str, float] = {}
    for choice in accepted.lower().replace(" ", "").split(","):
        name, _, weight = choice.partition(";q=")
        try:
            weights[name.partition(";")[0]] = float(weight or 1)
        except ValueError:
            weights[name] = 0
    return weights


def takes_gzip(accepted: str) -> bool:
    """Whether a client with this ``Accept-Encoding`` understands gzip."""
    weights = weights_in(accepted)
    return weights.get("gzip", weights.get("*", 0)) > 0


def compressed(response: HttpResponse) -> HttpResponse:
    """The response in gzip. Its ``ETag`` differs, since it stands for other bytes."""
    assert isinstance(response.body, bytes)
    lines = _TAG.sub(rf'\1{GZIP_TAG}"', header_lines(response))
    if response.status in _WITHOUT_BODY:
        return HttpResponse(response.status, lines=lines)
    packer = zlib.compressobj(1, wbits=zlib.MAX_WBITS + 16)
    body = packer.compress(response.body) + packer.flush()
    return HttpResponse(response.status, body, lines=f"{lines}Content-Encoding: gzip\r\n")
