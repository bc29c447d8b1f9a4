"""What requests say beside their path and their body: quorums, time, context."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping

from dynamo_py.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.wire.client.values import ALL, MAJORITY, Quorum

TIMEOUT_S = 5.0
"""For one object, unless the request says otherwise."""
TIMEOUT_S_MAX = 3600.0
NUMBER_MAX = 10**9
"""No number in a query has an effect beyond this one."""
VCLOCK = "x-riak-vclock"

ANY = Quorum()
"""As the bucket's properties say."""
_WORDS = {"default": 0, "one": 1, "quorum": MAJORITY, "all": ALL}
_CHOICES = (
    *("basic_quorum", "notfound_ok", "returnbody"),
    *("returnvalue", "include_context", "return_terms", "stream"),
)


def read_quorum(query: Mapping[str, str]) -> Quorum:
    """How many replicas must answer a read: ``r`` of them, ``pr`` primaries."""
    if not query:
        return ANY
    return Quorum(max(1, r) if (r := _count(query, "r")) > 0 else r, 0, _count(query, "pr"))


def write_quorum(query: Mapping[str, str]) -> Quorum:
    """How many must acknowledge: ``w`` of them, ``dw`` after an fsync, ``pw`` primaries.

    Replicas are on different nodes, so ``node_confirms`` asks for no more than ``w`` does.
    """
    if not query:
        return ANY
    answers = _count(query, "w") or _count(query, "rw") or _count(query, "node_confirms")
    return Quorum(answers, _count(query, "dw"), _count(query, "pw"))


def _count(query: Mapping[str, str], name: str) -> int:
    text = query.get(name)
    if text is None:
        return 0
    count = _WORDS.get(text)
    if count is None:
        count = whole_number(text)
        if count is None:
            raise HttpError(400, f"{name}={text}: a number, one, quorum, all or default")
    return count


def whole_number(text: str) -> int | None:
    """The number that is ``text``, `NUMBER_MAX` for any larger one; None if it is none."""
    if not (text.isascii() and text.isdigit()):
        return None
    return min(int(text.lstrip("0")[:20] or 0), NUMBER_MAX)


def timeout_s_of(query: Mapping[str, str], usual_s: float = TIMEOUT_S) -> float:
    """How long the client waits: ``timeout``, in milliseconds; 0 stands for no end."""
    text = query.get("timeout")
    if text is None:
        return usual_s
    wait_ms = whole_number(text)
    if wait_ms is None:
        raise HttpError(400, f"timeout={text}: whole milliseconds")
    return min(wait_ms / 1000 or TIMEOUT_S_MAX, TIMEOUT_S_MAX)


def is_chosen(query: Mapping[str, str], name: str) -> bool:
    """Whether a parameter such as ``returnbody`` is true."""
    return query.get(name) == "true"


def check_choices(query: Mapping[str, str]) -> None:
    """Refuse a parameter that is neither true nor false."""
    for name in _CHOICES:
        if query.get(name, "true") not in ("true", "false", "default"):
            raise HttpError(400, f"{name}={query[name]}: true or false")


def context_of(request: HttpRequest, name: str = VCLOCK) -> bytes | None:
    """The context in the header ``name``, which an earlier response had; None without one."""
    text = request.headers.get(name)
    if not text:
        return None
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise HttpError(400, f"{name}: not what a response of this server had") from None
