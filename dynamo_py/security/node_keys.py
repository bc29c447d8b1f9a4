"""Reads a node's certificate, its key, and the authorities that it trusts."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from dynamo_py.errors import InvalidRequest, ProtocolError
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.core import TlsSession, accepting_context, connecting_context
from dynamo_py.security.certificates import (
    RevocationLists,
    Validity,
    fits_a_host,
    hosts_of,
    is_nodes,
    read_certificates,
    read_revocation_lists,
    validity_of,
)
from dynamo_py.security.node_names import NODE_NAMES, names_in_force
from dynamo_py.security.private_files import check_is_private

FILES = ("ca.crt", "tls.crt", "tls.key")
"""In the node's directory: the names that cert-manager and Kubernetes use."""
REVOKED = "crl.pem"
"""Beside them, if certificates were revoked."""
NODES = "nodes"
"""The part of what ``dyn-cli security init`` makes that belongs on a node."""
Stamps = tuple[tuple[int, int, int], ...]
"""Inode, time and size of each file."""


class Keys(NamedTuple):
    """What was read from the files."""

    stamps: Stamps
    """Tells whether the files have changed since."""
    accepting: Callable[[str], TlsSession]
    """A session for the connection that was accepted from an address."""
    connecting: Callable[[str], TlsSession]
    """A session for the connection to an address."""
    hosts: list[str]
    """The hosts that the node's certificate names."""
    validities: list[Validity]
    lists: RevocationLists
    useless_names: list[str]
    """Those of the node's certificate by which nobody can connect."""
    node_names: frozenset[str]
    """Another node's certificate must have one of these, if there are any."""

    @property
    def expires_s(self) -> float:
        """When the node's certificate expires, in seconds since 1970."""
        return self.validities[0].expires_s

    @property
    def revoked(self) -> frozenset[str]:
        """Those that are refused, as in `Certificate.numbers`."""
        return self.lists.revoked


def files_in(directory: Path) -> Path:
    """Where the node's files are: in ``directory``, or in its part for nodes."""
    if not (directory / FILES[1]).exists() and (directory / NODES).exists():
        return directory / NODES
    return directory


def read_keys(directory: Path, node_names: Iterable[str] = ()) -> Keys:
    """Read a node's files; raises `InvalidRequest` if they cannot be used, with what to do.

    ``node_names`` is the setting of that name.
    """
    stamps = stamps_of(directory)
    if directory.is_file():
        raise InvalidRequest(f"{directory} is a file: name the directory with {', '.join(FILES)}")
    authorities, certificate, key = (directory / name for name in FILES)
    if not any(path.exists() for path in (authorities, certificate, key)):
        raise InvalidRequest(
            f"{directory} has no {', '.join(FILES)}: dyn-cli security init DIR makes them"
        )
    known, own = read_certificates(authorities), read_certificates(certificate)[0]
    check_is_private(key)
    if not is_nodes(own):
        raise InvalidRequest(
            f"{certificate} is no node's certificate: its extended key usage must have server auth"
            " and client auth"
        )
    try:
        accepting = accepting_context(str(certificate), str(key), str(authorities))
        connecting = connecting_context(str(authorities), str(certificate), str(key))
    except (OSError, ValueError) as error:  # `ssl.SSLError` is an `OSError`.
        reason = getattr(error, "reason", None) or str(error)
        words = reason.lower().replace("_", " ")
        raise InvalidRequest(f"{certificate} and {key} cannot be used: {words}") from error
    _prove(accepting, connecting, certificate, hosts_of(own))
    names = names_in_force(own, node_names, directory)
    return Keys(
        stamps,
        lambda remote: TlsSession(accepting, remote=remote),
        lambda address: TlsSession(connecting, remote=address, host=split_address(address)[0]),
        hosts_of(own),
        [
            validity_of(certificate, own),
            *(validity_of(authorities, each, is_authority=True) for each in known),
        ],
        read_revocation_lists(directory / REVOKED),
        [host for host in hosts_of(own) if not fits_a_host(host)],
        names,
    )


def _prove(
    accepting: ssl.SSLContext, connecting: ssl.SSLContext, certificate: Path, hosts: list[str]
) -> None:
    """Do a TLS handshake with itself, so that a wrong certificate is found here, not by others."""
    fitting = [host.replace("*", "any") for host in hosts if fits_a_host(host)]
    if not fitting:
        found = f" but {', '.join(hosts)}, which fits none" if hosts else ""
        raise InvalidRequest(
            f"{certificate} names no host{found}: it needs those by which nodes connect"
        )
    remote = f"this node, {certificate},"
    client = TlsSession(connecting, remote=remote, host=fitting[0])
    server = TlsSession(accepting, remote=remote)
    try:
        client.advance()
        server.advance(client.outgoing())
        client.advance(server.outgoing())
        server.advance(client.outgoing())
    except ProtocolError as error:
        raise InvalidRequest(error.message) from error


def stamps_of(directory: Path) -> Stamps:
    """What tells whether a node's files have changed; zeros for one that is missing."""
    found = []
    for name in (*FILES, REVOKED, NODE_NAMES):
        path = directory / name
        try:
            seen = path.stat() if path.exists() else path.lstat()  # A broken link is a change too.
            found.append((seen.st_ino, seen.st_mtime_ns, seen.st_size))
        except OSError:
            found.append((0, 0, 0))
    return tuple(found)
