"""Rejects requests from untrusted sources, regardless of their route.

Unauthorized requests can reach the store in two ways:

- **From the network.** Other machines may write only if ``http.writable`` is set, or the cluster
  has users.
- **From a browser on this machine.** Any website can make its visitor's browser send requests to
  ``127.0.0.1``. For a write, the browser names the site in ``Origin`` or ``Referer``, and that site
  must be this node. A site can pass this check, and also read the responses, by pointing its own
  domain name at this machine (DNS rebinding). A client without TLS must therefore address the node
  by one of the node's own names, or by a name that no public site can have. There is no other way
  to distinguish browsers from programs, because a page can choose its ``User-Agent``.

A reverse proxy may replace ``Host``, so that the node cannot recognize its own pages by their
origin. The node then relies on ``Sec-Fetch-Site``, which the browser sets and no page can change.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from dynamo_py.config import NodeConfig
from dynamo_py.runtime.environment import Connection
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest

_READ_METHODS = ("GET", "HEAD", "OPTIONS")
_FROM_BROWSERS = ("origin", "referer", "sec-fetch-site")
_FORWARDED = ("forwarded", "x-forwarded-for", "via")
"""Headers that proxies add. A proxy on this machine can make remote requests appear local. Some
proxies add none of these headers. In that case, set ``http.read_only`` to reject all writes."""
CACHED_HOST_MAX = 260
"""Maximum length of a ``Host`` header whose verdict is cached. No domain name is longer."""
_PRIVATE_SUFFIXES = (
    *(".localhost", ".localdomain", ".local", ".internal", ".lan", ".home.arpa", ".svc", ".test"),
    *(".corp", ".home"),
)
"""Domain suffixes that cannot be publicly registered."""


class Guard:
    """The checks that a node applies to every request, regardless of its user."""

    def __init__(
        self,
        *,
        is_writable: Callable[[], bool],
        names: Callable[[], Collection[str]],
        is_read_only: Callable[[], bool],
    ) -> None:
        """``is_writable`` returns whether other machines may write, and ``is_read_only`` returns
        whether all writes are forbidden. ``names`` returns this node's own host names, in lower
        case."""
        self._is_writable = is_writable
        self._is_read_only = is_read_only
        self._names = names

    def check(self, request: HttpRequest, connection: Connection) -> None:
        """Raise `HttpError` 403 for a request that must not be served."""
        headers = request.headers
        # With TLS, the browser has already checked the host name against the node's certificate.
        if not connection.is_encrypted:
            self._check_host(headers.get("host", ""))
        if request.method in _READ_METHODS:
            return
        if not headers.keys().isdisjoint(_FROM_BROWSERS):
            self._check_page(headers)
        check_writer(request, is_writable=self._is_writable(), is_read_only=self._is_read_only())

    def _check_page(self, headers: Mapping[str, str]) -> None:
        """Reject a write that a browser sent on behalf of a page from another site."""
        page = headers.get("origin") or headers.get("referer")
        site = headers.get("sec-fetch-site")
        # This also covers a page on another scheme or port, which `Host` may no longer reveal.
        if site in ("cross-site", "same-site"):
            raise HttpError(403, f"a page of {page or 'another site'} may not write here")
        if not page:
            return
        scheme, _, rest = page.partition("//")
        page_host = rest.partition("/")[0].lower()
        if page_host == headers.get("host", "").lower():
            return
        if site != "same-origin" or not page_host:
            hint = "if that is this node's proxy, make it pass on the browser's Host header"
            raise HttpError(403, f"a page of {page} may not write here: {hint}")
        # A page that uses DNS rebinding is same-origin too, and the proxy has hidden its `Host`.
        if scheme != "https:":
            self._check_host(page_host)

    def _check_host(self, host: str) -> None:
        """Reject a ``Host`` header that names a public domain which is not this node's own.

        An HTTP/1.0 request may have no such header, and is then accepted.
        """
        if _is_private_cached(host) if len(host) <= CACHED_HOST_MAX else _is_private(host):
            return
        name = _name_in(host)
        if name not in self._names():
            raise HttpError(
                403,
                f"this node does not know itself as {name}, and without TLS it serves nobody by"
                f" that name: use its IP address, or set http.names={name}",
            )


def accepts_remote_writes(config: NodeConfig) -> bool:
    """Return whether a node with these settings lets other machines write over HTTP."""
    return config.http.writable or config.security.mode_in_force == "required"


def check_writer(request: HttpRequest, *, is_writable: bool, is_read_only: bool) -> None:
    """Raise `HttpError` 403 unless the node accepts writes from the request's machine."""
    if is_read_only:
        raise HttpError(403, "this node takes no writes over HTTP: http.read_only is true")
    if is_writable:
        return
    if _is_loopback(request.remote) and request.headers.keys().isdisjoint(_FORWARDED):
        return
    raise HttpError(
        403,
        "this node takes no writes over HTTP from other machines, since anybody could make"
        " them: set http.writable=true to allow them",
    )


def _is_loopback(remote: str) -> bool:
    address = _ip_address(remote.rpartition(":")[0])
    if address is None:
        return False
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped.is_loopback
    return address.is_loopback


def _is_private(host: str) -> bool:
    """Return whether this ``Host`` header is an IP address or a name that cannot be public."""
    name = _name_in(host)
    return "." not in name or name.endswith(_PRIVATE_SUFFIXES) or _ip_address(name) is not None


_is_private_cached = lru_cache(256)(_is_private)


def _name_in(host: str) -> str:
    """Return the host name or IP address in a ``Host`` header, without the port."""
    name, colon, port = host.lower().rpartition(":")
    has_port = colon and not port.strip("0123456789")  # An IPv6 address contains colons too.
    return (name if has_port else host.lower()).removesuffix(".")


def _ip_address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        return None
