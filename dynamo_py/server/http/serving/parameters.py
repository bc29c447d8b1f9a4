"""Parses common query parameters and headers: quorums, times, flags and the causal context."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Mapping

from dynamo_py.causality.field_changes import Baseline, split_context
from dynamo_py.client.properties import TTL_S_MAX
from dynamo_py.client.updates.expiry import ENDLESS, UNSPECIFIED, Lifetime, lifetime_of
from dynamo_py.runtime.observability.printable import shortened
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.wire.client.values import ALL, EVERYWHERE, MAJORITY, Quorum

TIMEOUT_S = 5.0
"""Default timeout of a request for a single object."""
TIMEOUT_S_MAX = 3600.0
NUMBER_MAX = 10**9
"""Numbers in a query are capped at this value, because larger ones would make no difference."""
VCLOCK = "x-riak-vclock"

ANY = Quorum()
"""A quorum with nothing specified, so that the bucket's properties apply."""
_WORDS = {"default": 0, "one": 1, "quorum": MAJORITY, "all": ALL}
_SECONDS = re.compile(r"[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_CHOICES = (
    *("basic_quorum", "notfound_ok", "returnbody"),
    *("returnvalue", "include_context", "return_terms", "stream"),
)


def read_quorum(query: Mapping[str, str]) -> Quorum:
    """Return the read quorum in the query: ``r`` replicas, including ``pr`` primaries."""
    if not query:
        return ANY
    return Quorum(_count(query, "r"), 0, _count(query, "pr"))


def write_quorum(query: Mapping[str, str]) -> Quorum:
    """Return the write quorum in the query.

    ``w`` replicas must acknowledge the write, including ``dw`` that have synced it to disk and
    ``pw`` primaries. Riak's ``node_confirms`` is treated like ``w``, because replicas are always on
    different nodes.
    """
    if not query:
        return ANY
    # `rw` is Riak's quorum for deletes. A count of 0 means that the parameter is not set.
    answers = _count(query, "w") or _count(query, "rw") or _count(query, "node_confirms")
    return Quorum(answers, _count(query, "dw"), _count(query, "pw"))


def _count(query: Mapping[str, str], name: str) -> int:
    """Return the quorum parameter ``name`` as a count for `Quorum`, or 0 if it is not set."""
    text = query.get(name)
    if text is None:
        return 0
    if (name, text) == ("w", "everywhere"):
        return EVERYWHERE
    count = _WORDS.get(text)
    if count is None:
        count = whole_number(text)
        if count is None:
            also = ", or everywhere" if name == "w" else ""
            raise HttpError(400, f"{name}={text}: a number, one, quorum, all or default{also}")
    return count


def whole_number(text: str) -> int | None:
    """Parse a non-negative integer, capped at `NUMBER_MAX`. Return None if ``text`` is invalid."""
    if not (text.isascii() and text.isdigit()):
        return None
    digits = text.lstrip("0")[:20]  # `int` rejects very long texts. The result is capped anyway.
    return min(int(digits or 0), NUMBER_MAX)


def timeout_s_of(query: Mapping[str, str], usual_s: float = TIMEOUT_S) -> float:
    """Return the request's timeout in seconds, or ``usual_s`` if the query does not set one.

    The ``timeout`` parameter is in milliseconds. It is capped at `TIMEOUT_S_MAX`, and 0 selects
    that maximum.
    """
    text = query.get("timeout")
    if text is None:
        return usual_s
    wait_ms = whole_number(text)
    if wait_ms is None:
        raise HttpError(400, f"timeout={text}: whole milliseconds")
    return min(wait_ms / 1000 or TIMEOUT_S_MAX, TIMEOUT_S_MAX)


def lifetime_in(query: Mapping[str, str]) -> Lifetime:
    """Parse a write's ``ttl``, which is seconds or ``never``. Raises `HttpError` 400 if invalid."""
    text = query.get("ttl")
    if text is None:
        return UNSPECIFIED
    if text == "never":
        return ENDLESS
    if _SECONDS.fullmatch(text) and 0 < float(text) <= TTL_S_MAX:
        return lifetime_of(float(text))
    raise HttpError(
        400, f"ttl={shortened(text)}: never, or a number of seconds above 0, at most {TTL_S_MAX}"
    )


def is_chosen(query: Mapping[str, str], name: str) -> bool:
    """Return whether a boolean query parameter, such as ``returnbody``, is ``true``."""
    return query.get(name) == "true"


def is_true(query: Mapping[str, str], name: str, *, default: bool = False) -> bool:
    """Parse a boolean query parameter. Raises `HttpError` 400 if it is invalid."""
    text = query.get(name)
    if text not in (None, "true", "false"):
        raise HttpError(400, f"{name}={shortened(query[name])}: true or false")
    return default if text is None else text == "true"


def check_choices(query: Mapping[str, str]) -> None:
    """Raise `HttpError` 400 if a boolean parameter is not ``true``, ``false`` or ``default``."""
    for name in _CHOICES:
        if query.get(name, "true") not in ("true", "false", "default"):
            raise HttpError(400, f"{name}={query[name]}: true or false")


def context_of(request: HttpRequest, name: str = VCLOCK) -> bytes | None:
    """Decode the causal context that the client copied from a response into the header ``name``.

    Returns None if the header is missing or empty.
    """
    return context_and_baseline(request, name)[0]


def context_and_baseline(
    request: HttpRequest, name: str = VCLOCK
) -> tuple[bytes | None, Baseline | None]:
    """Like `context_of`, but also return the baseline of fields, if the context carries one."""
    text = request.headers.get(name)
    if not text:
        return None, None
    try:
        return split_context(base64.b64decode(text, validate=True))
    except binascii.Error, ValueError:
        raise HttpError(400, f"{name}: not what a response of this server had") from None
