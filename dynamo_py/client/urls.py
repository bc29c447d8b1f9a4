"""Parses the URLs of `open_store`, without I/O.

    memory:[?OPTIONS]
    file:PATH[?OPTIONS]
    dynamo[s]://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...][?OPTIONS]

In a malformed URL, any part may be a piece of a password. An error therefore says which part is
wrong without quoting it. `urllib.parse.urlsplit` is of no use here, because its errors do quote,
and because it rejects a list of IPv6 addresses.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from urllib.parse import unquote

from dynamo_py.client.arguments import options_from, separated, tls_of
from dynamo_py.client.timeouts import checked_timeout
from dynamo_py.errors import InvalidRequest

if TYPE_CHECKING:
    import ssl

    from dynamo_py.client.values.codecs import ValueCodec

DEFAULT_PORT = 7700


_FORMS = '"memory:", "file:DIRECTORY", "dynamo://HOST:PORT" or, for TLS, "dynamos://HOST:PORT"'
_CLUSTER_OPTIONS = ("cluster", "codec", "credential", "region", "timeout", "tls")
_ADDRESS = re.compile(
    r"(?P<host>[\w.-]+|\[[0-9A-Fa-f.]*:[0-9A-Fa-f:.]+(%[\w.-]+)?\])(:(?P<port>[0-9]{1,5}))?"
)
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")


class ClusterUrl(NamedTuple):
    """A cluster, as the arguments of `connect`."""

    addresses: tuple[str, ...]
    options: Mapping[str, Any]
    requires_tls: bool = False

    def __repr__(self) -> str:
        """Omit the options, because they may contain a secret."""
        return f"ClusterUrl({', '.join(self.addresses)})"


class EmbeddedUrl(NamedTuple):
    """An embedded store, as the arguments of `open_node`."""

    directory: str | None
    """None for a store in memory."""
    options: Mapping[str, Any]

    @property
    def node_options(self) -> dict[str, Any]:
        """The keywords for `open_node`. The timeout belongs to the store, not to its node."""
        return {name: value for name, value in self.options.items() if name != "timeout"}


def is_url(text: str) -> bool:
    """Return whether ``text`` is meant as a URL, and not as a list of ``host:port`` addresses."""
    # Text that starts with ``name:port`` is a list of addresses.
    if re.match(r"\s*\w+:[0-9]+($|[\s,;])", text):  # A host may be named "memory" or "dynamo".
        return False
    return "://" in text or bool(re.match(r"\s*(memory|file|dynamos?):", text, re.IGNORECASE))


def parse_url(url: str, origin: str = "url") -> ClusterUrl | EmbeddedUrl:
    """Parse ``url``, or raise `InvalidRequest` with a message that starts with ``origin``."""
    try:
        return _parse(url.strip())
    except InvalidRequest as error:
        raise InvalidRequest(f"{origin}: {error.message}") from None


def chosen_store(
    url: object,
    environment: Mapping[str, str],
    *,
    cluster: str | None = None,
    region: str | None = None,
    codec: str | ValueCodec | None = None,
    credential: str | None = None,
    tls: bool | str | ssl.SSLContext | None = None,
    timeout: float | None = None,
) -> ClusterUrl | EmbeddedUrl:
    """Combine the arguments of `open_store`. A keyword overrides the same option in the URL."""
    found = _named_store(url, environment)
    keywords: dict[str, object] = {"codec": codec, "timeout": checked_timeout(timeout)}
    if isinstance(found, ClusterUrl):
        keywords |= {"cluster": cluster, "region": region, "credential": credential, "tls": tls}
    given = {name: value for name, value in keywords.items() if value is not None}
    options = {**found.options, **given}
    if isinstance(found, ClusterUrl) and found.requires_tls:
        # ``DYN_TLS`` may name a CA file. Otherwise, trust the system's authorities.
        options.setdefault("tls", options_from(environment)["tls"] or True)
        if not options["tls"]:
            raise InvalidRequest("dynamos:// always uses TLS: remove tls=false, or write dynamo://")
    return found._replace(options=options)


def falls_back_to_dyn_url[F: Callable[..., object]](connect: F) -> F:
    """Make ``connect`` use ``DYN_URL`` if neither its arguments nor ``DYN_NODES`` name a node."""

    @wraps(connect)
    def call(*addresses: str, **keywords: Any) -> object:
        has_nodes = addresses or separated(os.environ.get("DYN_NODES", ""))
        if has_nodes or not os.environ.get("DYN_URL", "").strip():
            return connect(*addresses, **keywords)
        known = {name: keywords.pop(name, None) for name in _CLUSTER_OPTIONS}
        chosen = chosen_store(None, os.environ, **known)
        if not isinstance(chosen, ClusterUrl):
            raise InvalidRequest("DYN_URL names no cluster: call open_store() instead of connect()")
        return connect(*chosen.addresses, **chosen.options, **keywords)

    return cast(F, call)


def without_secrets(url: str) -> str:
    """Return ``url`` with ``**`` in place of its password or token. Raises like `parse_url`."""
    if isinstance(parse_url(url), EmbeddedUrl):
        return url
    url = re.sub(r"(://[^:]*:).*@", r"\1**@", url)
    return re.sub(r"([?&]credential=)(?!file:|cert:)[^&]+", r"\1**", url)


def _named_store(url: object, environment: Mapping[str, str]) -> ClusterUrl | EmbeddedUrl:
    """Parse ``url``. If it is None, use ``DYN_URL``, and then the cluster in ``DYN_NODES``."""
    if isinstance(url, str):
        return parse_url(url)
    if isinstance(url, os.PathLike):  # A path is literal, so "?" and "%" have no special meaning.
        return EmbeddedUrl(_path(os.fsdecode(url)), {"shared": True})
    if url is not None:
        raise InvalidRequest(
            f"url: expected a string or a Path, not {type(url).__name__}: write {_FORMS}"
        )
    if environment.get("DYN_URL", "").strip():
        return parse_url(environment["DYN_URL"], "DYN_URL")
    if separated(environment.get("DYN_NODES", "")):
        return ClusterUrl((), {})  # `connect` reads the variable.
    raise InvalidRequest(f"pass a URL, or set DYN_URL: {_FORMS}")


def _path(path: str) -> str:
    """Return the text of a path object, unless it is a URL that was mistaken for a path."""
    if re.match(r"(:?memory|file|dynamos?):", path, re.IGNORECASE):
        raise InvalidRequest("url: pass a URL as a string, because a Path names a directory")
    return path


def _parse(url: str) -> ClusterUrl | EmbeddedUrl:
    """Implement `parse_url`. The errors do not yet say where the URL came from."""
    if url.startswith(("'", '"')):  # `docker run --env-file` keeps them.
        raise InvalidRequest("remove the quotation marks, which have become part of the value")
    scheme, colon, rest = url.partition(":")
    scheme = scheme.lower()
    if not colon or scheme not in ("memory", "file", "dynamo", "dynamos"):
        other = _SCHEME.match(url)
        problem = f"unknown scheme {other[1]!r}" if other else "the scheme is missing or unknown"
        raise InvalidRequest(f"{problem}: write {_FORMS}")
    if re.search(r"[#\x00-\x1f]", rest):
        raise InvalidRequest("percent-encode control characters and '#', which is %23")
    if scheme in ("memory", "file"):
        path, _, query = rest.partition("?")
        if scheme == "file":
            # ``shared`` lets several processes open the same directory.
            return EmbeddedUrl(_directory(path), {**_node_options(query), "shared": True})
        if path.strip("/"):
            raise InvalidRequest(
                'write "memory:" without a name, or "file:DIRECTORY" to share data'
            )
        return EmbeddedUrl(None, _node_options(query))
    if not rest.startswith("//"):
        raise InvalidRequest(f"two slashes are missing: write {scheme}://HOST:PORT")
    return _cluster(rest[2:], requires_tls=scheme == "dynamos")


def _directory(path: str) -> str:
    """Return the directory that the part of a URL after ``file:`` names."""
    forms = 'write "file:relative/path" or "file:///absolute/path"'
    if path.startswith("//"):
        host, slash, rest = path[2:].partition("/")
        if host.lower() not in ("", "localhost"):
            raise InvalidRequest(f"two slashes start a host, but a directory is local: {forms}")
        path = slash + rest
    if not path:
        raise InvalidRequest(f"the directory is missing: {forms}")
    # Each of these mistakes would silently create an empty store in a strangely named directory.
    if re.search(r"(^|/)\$[A-Za-z_]|\$[{(]", path):
        raise InvalidRequest("a variable in the directory was not expanded: a literal '$' is %24")
    if path.lstrip("/") == ":memory:":
        raise InvalidRequest('write "memory:" for a store in memory')
    if path.startswith((" ", "/~/", "/./", "/../")):
        raise InvalidRequest(f"remove the space or the slashes before the directory: {forms}")
    return _decoded(path, "the directory")


def _cluster(text: str, *, requires_tls: bool) -> ClusterUrl:
    """Parse the part of a cluster's URL after ``dynamo://`` or ``dynamos://``."""
    if re.search(r"[,; ]dynamos?://", text, re.IGNORECASE):
        raise InvalidRequest('write one URL for all nodes, as in "dynamo://a:7700,b:7700"')
    login, at, rest = text.rpartition("@")
    # The last "@" then either belongs to an option, or follows an unencoded password.
    if "/" in login or "?" in login:
        raise InvalidRequest(
            "percent-encode '/' (%2F) and '?' (%3F) in a password, and '@' (%40) in an option"
        )
    location, _, query = rest.partition("?")
    hosts, _, path = location.partition("/")
    addresses = tuple(_address(host, n) for n, host in enumerate(separated(hosts), 1))
    if not addresses:
        raise InvalidRequest("the host is missing: write dynamo://HOST:PORT")
    if path:
        raise InvalidRequest("remove the path after the hosts: a URL names no database or bucket")
    options = _options(query, _CLUSTER_OPTIONS, ", ".join(_CLUSTER_OPTIONS))
    if "tls" in options:
        options["tls"] = tls_of(options["tls"])
    if at:
        if "credential" in options:
            raise InvalidRequest("give either USER:PASSWORD@ or credential=, not both")
        options["credential"] = _credential(login)
    return ClusterUrl(addresses, options, requires_tls)


def _address(text: str, position: int) -> str:
    """Return ``host:port`` for one host of a URL. An error names only its ``position``."""
    found = _ADDRESS.fullmatch(text)
    port = int(found["port"] or DEFAULT_PORT) if found else 0
    if not found or not 0 < port <= 65535:
        raise InvalidRequest(
            f"address {position} is invalid: write HOST, HOST:PORT or [IPV6]:PORT, with a port from"
            " 1 to 65535"
        )
    # In a URL, the "%" before the zone of an IPv6 address is written as "%25".
    return f"{found['host'].replace('%25', '%')}:{port}"


def _credential(login: str) -> str:
    """Convert the part of a URL before the "@" to the ``credential`` argument of `connect`."""
    user, _, password = login.partition(":")
    user = _decoded(user, "the user")
    if not user or not password or ":" in user:
        raise InvalidRequest("write USER:PASSWORD@ or token:TOKEN@ before the hosts")
    if user in ("file", "cert"):  # An error about the file would print the password as its path.
        raise InvalidRequest(f"write ?credential={user}:FILE after the hosts to name a file")
    return f"{user}:{_decoded(password, 'the password')}"


def _node_options(query: str) -> dict[str, Any]:
    """Convert the query of a ``memory:`` or ``file:`` URL to arguments for `open_node`."""
    if not query:
        return {}
    from dynamo_py.config import SETTINGS  # Loads slowly, and clients of a cluster do not need it.
    from dynamo_py.runtime.setting_values import parsed

    # The URL's path is the directory, and a standalone node has no seeds.
    known = {"codec", "timeout", *SETTINGS} - {"data_dir", "seeds"}
    options = _options(query, known, "codec, timeout and the settings of a standalone node")
    for name in sorted(options.keys() - {"codec", "timeout"}):
        try:
            options[name] = parsed(options[name], SETTINGS[name].type)
        except InvalidRequest as error:
            raise InvalidRequest(f"{name}: {error.message}") from None
    return options


def _options(query: str, known: Collection[str], summary: str) -> dict[str, Any]:
    """Parse ``name=value&...``. A plus sign is not a space, because paths and tokens contain it."""
    options: dict[str, Any] = {}
    for position, pair in enumerate(filter(None, query.split("&")), 1):
        name, equals, value = pair.partition("=")
        if name not in known:
            # After a credential, the name may be the rest of a password that contains "&".
            is_safe = equals and "credential" not in options and re.fullmatch(r"[\w.-]+", name)
            label = repr(name) if is_safe else f"at position {position}"
            raise InvalidRequest(f"unknown option {label}: the options are {summary}")
        if name in options:
            raise InvalidRequest(f"the option {name} appears twice")
        # An empty value overrides ``DYN_REGION`` or ``DYN_CREDENTIAL``.
        may_be_empty = name in ("region", "credential")
        if not equals or not (value or may_be_empty):
            raise InvalidRequest(f"the option {name} needs a value")
        if "?" in value:
            raise InvalidRequest("separate options with '&', and write '?' in a value as %3F")
        options[name] = _decoded(value, f"the option {name}")
    if "timeout" in options:
        options["timeout"] = _seconds(options["timeout"])
    return options


def _seconds(text: str) -> float | None:
    with suppress(ValueError):  # Both errors would quote the text.
        return checked_timeout(float(text))
    raise InvalidRequest("timeout: write a number of seconds above 0, as in timeout=0.5")


def _decoded(text: str, part: str) -> str:
    # Not errors="strict", because a `UnicodeDecodeError` holds the text.
    decoded = unquote(text, errors="surrogateescape")
    # Reject a "%" without two hex digits, a NUL, and surrogates, which stand for invalid UTF-8.
    if re.search(r"%(?![0-9A-Fa-f]{2})", text) or re.search(r"[\x00\ud800-\udfff]", decoded):
        raise InvalidRequest(f"{part} is not percent-encoded UTF-8 text: write '%' as %25")
    return decoded
