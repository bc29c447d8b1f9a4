"""Reads a node's certificate, its private key, and the certificate authorities that it trusts."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from dynamo_py.errors import InvalidRequest, ProtocolError
from dynamo_py.net.security.certificates import (
    RevocationLists,
    Validity,
    fits_a_host,
    hosts_of,
    is_node_certificate,
    read_certificates,
    read_presented,
    read_revocation_lists,
    validity_of,
)
from dynamo_py.net.security.node_names import NODE_NAMES, names_in_force
from dynamo_py.net.security.private_files import check_is_private
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.core import TlsSession, accepting_context, connecting_context
from dynamo_py.net.tls.security_files import is_present
from dynamo_py.runtime.environment import Certificate

FILES = ("ca.crt", "tls.crt", "tls.key")
"""The files in a node's certificate directory. cert-manager and Kubernetes use the same names."""
REVOKED = "crl.pem"
"""The optional file of revocation lists, in the same directory."""
NODES = "nodes"
"""The subdirectory of the output of ``dyn-cli security init`` that is copied to the nodes."""
Stamps = tuple[tuple[int, int, int], ...]
"""The inode, modification time and size of each file, used to detect changes."""


class Keys(NamedTuple):
    """The contents of a node's certificate directory, ready for use in TLS connections."""

    stamps: Stamps
    """The state of the files when they were read, used to detect later changes."""
    accepting: Callable[[str], TlsSession]
    """Creates a TLS session for an incoming connection from the given address."""
    connecting: Callable[[str], TlsSession]
    """Creates a TLS session for an outgoing connection to the given address."""
    hosts: list[str]
    """The hosts that the node's certificate is valid for."""
    validities: list[Validity]
    lists: RevocationLists
    invalid_wildcards: list[str]
    """The invalid wildcard names in the node's certificate, which cannot match any host."""
    node_names: frozenset[str]
    """Another node's certificate must contain one of these names, unless the set is empty."""
    shown: Certificate
    """The node's certificate and its CAs, as the other side of a connection sees them."""

    @property
    def expires_s(self) -> float:
        """The expiry time of the node's certificate, in seconds since 1970."""
        return self.validities[0].expires_s

    @property
    def revoked(self) -> frozenset[str]:
        """The revoked certificates, identified in the same format as in `Certificate.numbers`."""
        return self.lists.revoked


def files_in(directory: Path) -> Path:
    """Return the directory with the node's files: ``directory`` or its ``nodes`` subdirectory."""
    # Unlike `Path.exists`, this raises no error in a directory that the user may not enter.
    if not os.path.exists(directory / FILES[1]) and os.path.exists(directory / NODES):
        return directory / NODES
    return directory


def read_keys(directory: Path, node_names: Iterable[str] = (), user_id: int | None = None) -> Keys:
    """Read a node's certificate directory.

    ``node_names`` is the setting `security.node_names`. See `check_is_private` for ``user_id``. If
    the files are unusable, raises `InvalidRequest` with a message that says how to fix them.
    """
    # Take the stamps (inode, time and size) first, so that a change during the read is noticed.
    stamps = stamps_of(directory)
    if os.path.isfile(directory):
        raise InvalidRequest(f"{directory} is a file: name the directory with {', '.join(FILES)}")
    authorities, certificate, key = (directory / name for name in FILES)
    if not any(map(is_present, (authorities, certificate, key))):
        raise InvalidRequest(
            f"{directory} has no {', '.join(FILES)}: dyn-cli security init DIR makes them"
        )
    known, own = read_certificates(authorities), read_certificates(certificate)[0]
    check_is_private(key, user_id)
    if not is_node_certificate(own):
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
    shown = _test_handshake(accepting, connecting, certificate, hosts_of(own))
    names = names_in_force(own, node_names, directory)
    return Keys(
        stamps,
        lambda remote: TlsSession(accepting, remote=remote),
        lambda address: TlsSession(connecting, remote=address, host=split_address(address)[0]),
        hosts_of(own),
        [
            # The node's own certificate must come first (see `Keys.expires_s`).
            validity_of(certificate, own),
            *(validity_of(authorities, each, is_authority=True) for each in known),
        ],
        read_revocation_lists(directory / REVOKED),
        [host for host in hosts_of(own) if not fits_a_host(host)],
        names,
        shown,
    )


def _test_handshake(
    accepting: ssl.SSLContext, connecting: ssl.SSLContext, certificate: Path, hosts: list[str]
) -> Certificate:
    """Perform an in-memory TLS handshake with the node's own certificate, and return its chain.

    This detects a bad certificate when it is loaded, before other nodes fail to connect.
    """
    # Connect by a name that the certificate covers. A wildcard is replaced by an arbitrary label.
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
        # These four steps complete a TLS 1.3 handshake, in which each side checks the other.
        client.advance()
        server.advance(client.outgoing())
        client.advance(server.outgoing())
        server.advance(client.outgoing())
    except ProtocolError as error:
        raise InvalidRequest(error.message) from error
    return read_presented(client.certificates)[0]


def stamps_of(directory: Path) -> Stamps:
    """Return the inode, modification time and size of each file; zeros for a missing file."""
    found = []
    for name in (*FILES, REVOKED, NODE_NAMES):
        path = directory / name
        try:
            # A broken symbolic link also counts as a change.
            seen = path.stat() if path.exists() else path.lstat()
            found.append((seen.st_ino, seen.st_mtime_ns, seen.st_size))
        except OSError:
            found.append((0, 0, 0))
    return tuple(found)
