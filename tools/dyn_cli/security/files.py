"""The files that `security init` creates: a certificate authority (CA) and its certificates.

    DIR/ca.key      the CA's private key; anyone who has it can grant access to the cluster
    DIR/ca.crt      the CA's certificate; clients and nodes trust the certificates that it signs
    DIR/admin.pem   the certificate and key of the first admin
    DIR/users/      the certificates and keys of other users, each in NAME.pem
    DIR/nodes/      the files for each node: ca.crt, tls.crt, tls.key, first-admin, node-names,
                    and crl.pem once a certificate has been revoked

During a CA rotation, ``next.key`` holds the key of the new CA, and ``ca.crt`` contains the
certificates of both CAs.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from dyn_cli.framework.failures import Refused

if TYPE_CHECKING:
    from dynamo_py.net.security.authority import Authority, Signed

LOOPBACK = ("localhost", "127.0.0.1", "::1")
ADMIN = "admin"
"""The default name of the first admin."""
NODES_NAME = "nodes"
"""The common name of the certificate that all nodes share."""


class SecurityFiles:
    """The CA, keys and certificates in one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authorities = directory / "ca.crt"
        self.admin = directory / "admin.pem"
        self.nodes = directory / "nodes"
        self._key = directory / "ca.key"
        self._next_key = directory / "next.key"
        self._first_admin = self.nodes / "first-admin"
        self._node_names = self.nodes / "node-names"

    @property
    def has_authority(self) -> bool:
        """Whether the directory contains a CA key, which `create` writes."""
        return self._key.exists()

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables for connecting to the cluster as the first admin."""
        return {
            "DYN_TLS": str(self.authorities.absolute()),
            "DYN_CREDENTIAL": f"cert:{self.admin.absolute()}",
        }

    @property
    def _renew_command(self) -> str:
        from dynamo_py.runtime.observability.shell import command_line

        return command_line("security renew", self.directory)

    def hosts(self) -> list[str]:
        """Return the hosts for which the node certificate is valid."""
        from dynamo_py.net.security.certificates import hosts_of, read_certificates

        return hosts_of(read_certificates(self.nodes / "tls.crt")[0])

    def create(self, hosts: Iterable[str], admin: str) -> None:
        """Create a CA and the node and admin certificates. Raises `Refused` if a file exists."""
        for path in (self._key, self.authorities, self.admin, self.nodes):
            if path.exists():
                raise Refused(
                    f"{path} exists already, and is not overwritten: {self._renew_command} makes"
                    " new certificates"
                )
        # `name` is a random URI in the nodes' certificate, by which they recognize each other.
        authority, name = self._new_authority(), _new_node_name()
        names = [*_with_loopback(hosts), name]
        for_nodes = authority.sign_node(NODES_NAME, names)
        for_admin = authority.sign_user(admin)
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.nodes.mkdir(mode=0o700)
        write_private(self._key, authority.key)
        self._write_authorities(authority.certificate)
        self._first_admin.write_text(f"{admin}\n", encoding="utf-8")
        self._node_names.write_text(f"{name}\n", encoding="utf-8")
        self._write_signed(for_nodes, for_admin, authority.certificate)

    def renew(self, hosts: Sequence[str]) -> None:
        """Reissue the node and admin certificates, adding ``hosts`` to the node certificate.

        If `add_authority` has created a new CA, that CA takes over and signs them.
        """
        from dynamo_py.net.tls.security_files import read_text

        self._require_authority()
        known = self._known_authorities()
        admin = read_text(self._first_admin)
        current_hosts = self._current_hosts(are_others_given=bool(hosts))
        names = dict.fromkeys([*current_hosts, *hosts, self._ensure_node_name()])
        if self._next_key.exists():
            # Complete the rotation: the new CA's key replaces the old one.
            self._next_key.replace(self._key)
        authority = self._authority()
        for_nodes = authority.sign_node(NODES_NAME, names)
        for_admin = authority.sign_user(admin)
        self._write_signed(for_nodes, for_admin, authority.certificate)
        self._write_authorities(known)

    def sign_user(self, name: str) -> Path:
        """Issue a certificate and a key for a user, and return the path of their file."""
        self._require_authority()
        if "/" in name or name.startswith("."):
            raise Refused(f"{name!r} cannot be the name of a file")
        signed, path = self._authority().sign_user(name), self.directory / "users" / f"{name}.pem"
        path.parent.mkdir(exist_ok=True, mode=0o700)
        write_private(path, signed.certificate + signed.key)
        return path

    def revoke(self, file: Path) -> Path:
        """Add the certificate in ``file`` to the revocation list, and return the list's path."""
        from dynamo_py.net.security.certificates import read_certificates, read_revocation_lists
        from dynamo_py.net.security.node_keys import REVOKED
        from dynamo_py.net.tls.security_files import REVOCATION_LIST, is_present, read_objects

        self._require_authority()
        # The first certificate in a file is its owner's. Any others belong to the CA.
        certificate, path = read_certificates(file)[0], self.nodes / REVOKED
        if certificate == read_certificates(self.nodes / "tls.crt")[0]:
            raise Refused(
                f"{file} is the certificate that the nodes use: keep a copy of it, run"
                f" {self._renew_command}, copy {self.nodes} to all nodes, and then revoke the copy"
            )
        # Fail if the list is damaged, because rewriting it would lose revocations.
        read_revocation_lists(path)
        former = read_objects(path, REVOCATION_LIST).pem if is_present(path) else None
        write_private(path, self._authority().revoke(certificate, former))
        return path

    def add_authority(self) -> None:
        """Create the CA that will replace the current one, and add its certificate to
        ``ca.crt``."""
        self._require_authority()
        if self._next_key.exists():
            raise Refused(
                f"{self.directory} has a next authority already: once all nodes and clients have"
                f" {self.authorities}, run {self._renew_command}"
            )
        known, authority = self._known_authorities(), self._new_authority()
        write_private(self._next_key, authority.key)
        self._write_authorities(known + authority.certificate)

    def _ensure_node_name(self) -> str:
        """Return the name that identifies a certificate as a node's, creating it if necessary.

        If the current node certificate lacks that name, its fingerprint is added to ``node-names``,
        so that nodes which still present it are recognized too.
        """
        from dynamo_py.errors import InvalidRequest
        from dynamo_py.net.security.certificates import read_certificates
        from dynamo_py.net.security.node_names import fingerprint, names_of
        from dynamo_py.net.tls.security_files import is_present, read_text

        known = read_text(self._node_names).split() if is_present(self._node_names) else []
        # The file lists names, which are URIs, and fingerprints.
        names = [each for each in known if "://" in each] or [_new_node_name()]
        try:
            present = read_certificates(self.nodes / "tls.crt")[0]
        except InvalidRequest:
            pass  # The certificate is damaged, so no node can be using it.
        else:
            if names_of(present).isdisjoint(names):
                known.append(fingerprint(present))
        written = dict.fromkeys([*names, *known])
        self._node_names.write_text("".join(f"{each}\n" for each in written), encoding="utf-8")
        return names[0]

    def _current_hosts(self, are_others_given: bool) -> Sequence[str]:
        """Return the hosts in the current node certificate.

        A damaged certificate raises `Refused`, unless the user has named other hosts. In that case,
        the result is `LOOPBACK`.
        """
        from dynamo_py.errors import InvalidRequest

        try:
            return self.hosts()
        except InvalidRequest as error:
            if are_others_given:
                return LOOPBACK
            raise Refused(
                f"{error.message}, so the hosts of the nodes are not known: name them with --host"
            ) from error

    def _authority(self) -> Authority:
        from dynamo_py.net.security.authority import Authority
        from dynamo_py.net.tls.security_files import read_text

        return Authority.load(self._known_authorities(), read_text(self._key).encode(), _now())

    def _known_authorities(self) -> bytes:
        """Return ``ca.crt`` as PEM. Raises `InvalidRequest` if any part of it is damaged."""
        from dynamo_py.net.security.certificates import read_certificates
        from dynamo_py.net.tls.security_files import CERTIFICATE, read_objects

        # The certificates are parsed only to detect damage.
        read_certificates(self.authorities)
        return read_objects(self.authorities, CERTIFICATE).pem

    def _new_authority(self) -> Authority:
        from dynamo_py.net.security.authority import Authority

        # X.509 limits a common name to 64 characters.
        return Authority.create(f"dynamo-py {self.directory.absolute().name}"[:64], _now())

    def _require_authority(self) -> None:
        if not self.has_authority:
            raise Refused(
                f"{self.directory} has no authority (ca.key): dyn-cli security init makes one"
            )

    def _write_authorities(self, certificates: bytes) -> None:
        """Atomically replace both copies of ``ca.crt``, for the clients and for the nodes."""
        for path in (self.authorities, self.nodes / "ca.crt"):
            temporary = path.with_name(f"{path.name}.new")
            temporary.write_bytes(certificates)
            temporary.replace(path)

    def _write_signed(self, nodes: Signed, admin: Signed, authority: bytes) -> None:
        """Write the keys and certificates of the nodes and of the first admin."""
        write_private(self.nodes / "tls.key", nodes.key)
        # Append the CA's certificate. OpenSSL sends both anyway, but would otherwise look up and
        # verify the CA's certificate for every handshake.
        write_private(self.nodes / "tls.crt", nodes.certificate + authority)
        write_private(self.admin, admin.certificate + admin.key)


def write_private(path: Path, content: bytes) -> None:
    """Replace a file with a new one that only its owner can read."""
    # Imported lazily, because `dev status` loads this module and starts faster without `dynamo_py`.
    from dynamo_py.net.security import private_files

    private_files.write_private(path, content)


def _new_node_name() -> str:
    """Generate a random SPIFFE ID that all nodes of one cluster share."""
    return f"spiffe://dynamo-py-{secrets.token_hex(8)}/node"


def _with_loopback(hosts: Iterable[str]) -> list[str]:
    return list(dict.fromkeys([*LOOPBACK, *hosts]))


def _now() -> datetime:
    return datetime.now(UTC)
