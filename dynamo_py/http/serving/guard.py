"""Refuses requests that must not be served, whatever they ask for.

Unauthorized requests reach a store in two ways:

* **The network.** Other machines may write only if ``http.writable`` is set, or the cluster has
  users.
* **The browser of somebody on this machine.** Any page that is visited can have it send requests to
  ``127.0.0.1``. For a write the browser names the page in ``Origin`` or ``Referer``, which must be
  this node. A page whose own name has come to lead to this machine (DNS rebinding) passes that, and
  reads the answers too. So whoever connects without TLS must ask for this node by a name that is
  its own, or that no public site can have. Nothing else tells browsers from programs: a page
  chooses its ``User-Agent``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from dynamo_py.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.runtime.environment import Connection

_READING = ("GET", "HEAD", "OPTIONS")
_FORWARDED = ("forwarded", "x-forwarded-for", "via")
"""Headers of proxies. One on this machine may pass on what comes from elsewhere. Not all add one:
where they do not, `http.read_only` refuses their writes with all others."""
_PRIVATE_ENDS = (
    *(".localhost", ".localdomain", ".local", ".internal", ".lan", ".home.arpa", ".svc", ".test"),
    *(".corp", ".home"),
)
"""Endings of host names that nobody can register."""


class Guard:
    """What one node requires of all requests, whoever sends them."""

    def __init__(
        self,
        *,
        is_writable: Callable[[], bool],
        names: Callable[[], Collection[str]],
        is_read_only: Callable[[], bool],
    ) -> None:
        """``is_writable`` says whether other machines may write, ``is_read_only`` whether nobody.

        ``names`` are this node's own, in lower case.
        """
        self._is_writable = is_writable
        self._is_read_only = is_read_only
        self._names = names

    def check(self, request: HttpRequest, connection: Connection) -> None:
        """Raise `HttpError` 403 for a request that must not be served."""
        headers = request.headers
        # Over TLS a browser has compared the name with the node's certificate.
        if not connection.is_encrypted:
            self._check_host(headers.get("host", ""))
        if request.method in _READING:
            return
        if "origin" in headers or "referer" in headers:
            _check_page(headers)
        if self._is_read_only():
            raise HttpError(403, "this node takes no writes over HTTP: http.read_only is true")
        if self._is_writable():
            return
        if _is_loopback(request.remote) and headers.keys().isdisjoint(_FORWARDED):
            return
        raise HttpError(
            403,
            "this node takes no writes over HTTP from other machines, since anybody could make"
            " them: set http.writable=true to allow them",
        )

    def _check_host(self, host: str) -> None:
        """Check the ``Host`` by which a client has found this node. HTTP/1.0 has none."""
        if _is_private(host):
            return
        name = _name_in(host)
        if name not in self._names():
            raise HttpError(
                403,
                f"this node does not know itself as {name}, and without TLS it serves nobody by"
                f" that name: use its IP address, or set http.names={name}",
            )


def _check_page(headers: Mapping[str, str]) -> None:
    """Check that a write which was sent for a page was sent for one of this node."""
    page = headers.get("origin") or headers.get("referer")
    host = headers.get("host", "").lower()
    if page and page.partition("//")[2].partition("/")[0].lower() != host:
        raise HttpError(403, f"a page of {page} may not write here")


def _is_loopback(remote: str) -> bool:
    address = _ip_address(remote.rpartition(":")[0])
    if address is None:
        return False
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped.is_loopback
    return address.is_loopback


@lru_cache(256)
def _is_private(host: str) -> bool:
    """Whether no public site can have the name in this ``Host``."""
    name = _name_in(host)
    return "." not in name or name.endswith(_PRIVATE_ENDS) or _ip_address(name) is not None


def _name_in(host: str) -> str:
    """The name or address in a ``Host``, which may have a port."""
    name, colon, port = host.lower().rpartition(":")
    return (name if colon and not port.strip("0123456789") else host.lower()).removesuffix(".")


def _ip_address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        return None
