"""Validates the arguments of `connect`, for the sync, asyncio and trio clients alike."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from dynamo_py.errors import InvalidRequest
from dynamo_py.net.security.private_files import check_is_private
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.security_files import read_text
from dynamo_py.runtime.observability.printable import excerpt
from dynamo_py.wire.limits import check_text
from dynamo_py.wire.reasons.advice import advised

if TYPE_CHECKING:
    from dynamo_py.client.tls import ClientTls

_KINDS = 'credential: write "user:password", "token:…", "cert:FILE.pem" or "file:FILE"'
_OFF = ("false", "0", "no")
_ON = ("true", "1", "yes")


class ClientSecurity(NamedTuple):
    """The TLS settings and credential of a client, parsed from the arguments of `connect`."""

    tls: ClientTls | None = None
    """None for unencrypted connections."""
    credential: str = ""
    """The ``user:password`` or ``token:…`` to send in the handshake. Empty if the client has no
    credential, or logs in with a certificate."""
    file: str = ""
    """The file that holds the credential, if any. It is read again for each handshake."""

    @property
    def current_credential(self) -> str:
        """The credential to send now. If it comes from a file, the file is read again."""
        with suppress(InvalidRequest):  # The file is being replaced, so use the initial credential.
            return credential_in(self.file) if self.file else self.credential
        return self.credential

    def as_options(self) -> ConnectOptions:
        """Return these settings as arguments for another process. Files are named, not copied."""
        if self.tls is None:
            return {"credential": "", "tls": False}
        trusted, certificate = self.tls.absolute_paths()
        credential = f"cert:{certificate}" if certificate else self.credential
        if self.file:
            credential = f"file:{Path(os.path.expanduser(self.file)).absolute()}"
        # Without a CA file, True selects the system's certificate authorities.
        return {"credential": credential, "tls": trusted or True}

    def __repr__(self) -> str:
        """Omit the credential, because it is a secret."""
        return f"ClientSecurity(tls={self.tls is not None})"


OPEN = ClientSecurity()
"""The settings of a client that uses neither TLS nor a credential."""


class ConnectOptions(TypedDict):
    """The keyword arguments of `connect` that configure TLS and authentication."""

    credential: str | None
    tls: str | bool | None


class ClusterContact(NamedTuple):
    """Everything that another process needs to connect to the same cluster as the same user."""

    addresses: tuple[str, ...]
    cluster_id: str
    options: ConnectOptions
    region: str = ""
    timeout_s: float | None = None

    def __repr__(self) -> str:
        """Omit the options, because they may contain a secret."""
        return f"ClusterContact({', '.join(self.addresses)})"


def options_from(environment: Mapping[str, str]) -> ConnectOptions:
    """Convert the variables ``DYN_CREDENTIAL`` and ``DYN_TLS`` to arguments for `connect`.

    ``DYN_TLS`` is the path of a PEM file with CA certificates, or ``true``. An empty variable
    counts as unset. If neither is set, connections are unencrypted.
    """
    credential = environment.get("DYN_CREDENTIAL", "")
    if tls := environment.get("DYN_TLS"):
        return {"credential": credential, "tls": tls_of(tls)}
    # None leaves the choice to `connect`, which uses TLS with a credential.
    return {"credential": credential, "tls": None if credential else False}


def tls_of(text: str) -> str | bool:
    """Convert the text of a TLS setting, which is a path or a word such as ``true``."""
    if text.lower() in _ON:
        return True
    if text.lower() in _OFF:
        return False
    return text


def separated(addresses: str) -> list[str]:
    """Split a list of addresses, such as ``DYN_NODES``, at commas and whitespace."""
    return addresses.replace(",", " ").split()


def may_be_store_url(addresses: str) -> bool:
    """Return whether a list of addresses looks like a URL, whose password no error may quote."""
    return any(mark in addresses for mark in ("@", "?", "dynamo://", "dynamos://"))


def checked_access(
    addresses: tuple[str, ...],
    credential: object,
    tls: object,
    environment: Mapping[str, str] = os.environ,
) -> tuple[tuple[str, ...], ClientSecurity]:
    """Validate the arguments of `connect`, and return the addresses and security settings.

    Omitted arguments are taken from ``DYN_NODES``, ``DYN_TLS`` and ``DYN_CREDENTIAL``. Raises
    `InvalidRequest` for an invalid argument.
    """
    addresses = _checked_addresses(addresses, environment)
    defaults = options_from(environment)
    # An explicit ``tls=False`` also ignores ``DYN_CREDENTIAL``, which would need TLS.
    if credential is None and tls is not False:
        credential = defaults["credential"]
    # A credential implies TLS. If there is one, ``DYN_TLS`` may name a CA file, but it cannot turn
    # TLS off.
    if tls is None and (defaults["tls"] or not credential):
        tls = defaults["tls"]
    return addresses, access_of(credential, tls)


def _checked_addresses(
    addresses: tuple[str, ...], environment: Mapping[str, str]
) -> tuple[str, ...]:
    """Return each ``host:port`` in ``addresses``, or in ``DYN_NODES`` if there are none."""
    if not all(isinstance(address, str) for address in addresses):
        # Recognize ``connect("host", 7700)``, and show the correct call.
        if list(map(type, addresses)) == [str, int]:
            raise InvalidRequest(
                'write host and port as one text: connect("{}:{}")'.format(*addresses)
            )
        raise InvalidRequest('pass each address as a text of its own: connect("a:7700", "b:7700")')
    where = "" if addresses else "DYN_NODES: "
    given = addresses or (environment.get("DYN_NODES", ""),)
    if any(map(may_be_store_url, given)):
        raise InvalidRequest(f"{where}write HOST:PORT, or use open_store and DYN_URL for a URL")
    addresses = tuple(address for each in given for address in separated(each))
    if not addresses:
        raise InvalidRequest('name a node, as in connect("127.0.0.1:7700"), or set DYN_URL')
    for address in addresses:
        try:
            split_address(address)
        except InvalidRequest as error:
            raise InvalidRequest(f"{where}{error.message}") from None
    return addresses


def required_region(region: object) -> str:
    """Validate the ``region`` argument of `connect`, which defaults to ``DYN_REGION``."""
    if region is None:
        return os.environ.get("DYN_REGION", "").strip()
    if not isinstance(region, str):
        raise InvalidRequest(f'region: a name such as "eu", not {excerpt(region)}')
    check_text("region", region)
    return region


def required_cluster(cluster: object) -> str | None:
    """Validate the ``cluster`` argument of `connect`."""
    if cluster is not None:
        if not isinstance(cluster, str):
            raise InvalidRequest(f"cluster: the name of a cluster, not {excerpt(cluster)}")
        check_text("cluster", cluster)
    return cluster


def credential_in(file: str) -> str:
    """Read a credential from a file, which may hold any kind of credential except ``file:``.

    Text without a colon is treated as an access token.
    """
    path = Path(os.path.expanduser(file))
    try:
        check_is_private(path)
        text = read_text(path)
    except InvalidRequest as error:
        raise InvalidRequest(f"credential: {error.message}") from None
    except ValueError as error:  # A path with a NUL character.
        raise InvalidRequest(f"credential: {path} cannot be read: {error}") from None
    _, colon, secret = text.partition(":")
    if colon and not secret:
        raise InvalidRequest(f"credential: {path} has nothing after the colon")
    return text if colon else f"token:{text}"


def access_of(credential: object, tls: object) -> ClientSecurity:
    """Parse the ``credential`` and ``tls`` arguments. A credential implies ``tls=True``."""
    if credential in (None, "") and tls in (None, False, ""):
        return OPEN
    text = credential or ""
    if not isinstance(text, str):
        raise InvalidRequest(_KINDS)
    # Every kind of credential has the form ``prefix:rest``. `_KINDS` lists them for the user.
    _, _, after_colon = text.partition(":")
    if text and not after_colon:
        raise InvalidRequest(_KINDS)
    file = text.removeprefix("file:") if text.startswith("file:") else ""
    if file:
        text = credential_in(file)
    if text and tls is False:
        raise advised(
            InvalidRequest("a credential is sent over TLS alone: "),
            python="leave out tls=False",
            shell="unset DYN_TLS, or set it to true or a CA file",
        )
    # Imported lazily, because it loads slowly and most single-machine programs do not use TLS.
    import ssl

    from dynamo_py.client.tls import ClientTls

    # None selects the system's certificate authorities.
    trusted = None if tls in (None, True) else tls
    if isinstance(trusted, PathLike):
        trusted = str(trusted)
    if not isinstance(trusted, str | ssl.SSLContext | None):
        raise InvalidRequest("tls: True, a PEM file with authorities, or an ssl.SSLContext")
    kind, _, rest = text.partition(":")
    # A certificate identifies the user within TLS, so the handshake sends no credential.
    if kind == "cert":
        return ClientSecurity(ClientTls(trusted, rest))
    return ClientSecurity(ClientTls(trusted), text, file)
