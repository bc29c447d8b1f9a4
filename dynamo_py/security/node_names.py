"""Which certificates make a node: those that name it as one of this cluster.

An authority may sign for others as well, such as web servers and printers. So a node's certificate
has a name that nobody else's has: a URI in the form of SPIFFE, which other authorities can write,
too. The file ``node-names`` beside the certificates has it, a name on each line.

A cluster whose certificates are older has no such file, and takes all that are for a server and a
client. When it gets one, nodes still show the former certificate for a while: its fingerprint is a
name as well.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from dynamo_py.errors import InvalidRequest
from dynamo_py.net.tls.security_files import is_present, read_text

NODE_NAMES = "node-names"


def fingerprint(certificate: x509.Certificate) -> str:
    """The name that each certificate has, and no other one."""
    return f"sha256:{certificate.fingerprint(SHA256()).hex()}"


def names_of(certificate: x509.Certificate) -> frozenset[str]:
    """As `dynamo_py.runtime.environment.Certificate.names`."""
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset((fingerprint(certificate),))
    names = [str(each.value) for each in found if isinstance(each, _NAMED)]
    return frozenset((fingerprint(certificate), *map(str.lower, names)))


_NAMED = x509.DNSName | x509.IPAddress | x509.UniformResourceIdentifier


def read_names(directory: Path) -> frozenset[str]:
    """The names in a node's directory; none if it has no such file. Raises `InvalidRequest`."""
    path = directory / NODE_NAMES
    return frozenset(read_text(path).lower().split() if is_present(path) else ())


def names_in_force(
    certificate: x509.Certificate, wanted: Iterable[str], directory: Path
) -> frozenset[str]:
    """The names of which a node's certificate must have one; none if each will do.

    ``certificate`` is this node's, and ``wanted`` the setting `security.node_names`. Raises
    `InvalidRequest` if the node itself has none of these.
    """
    own, names = names_of(certificate), frozenset(map(str.lower, wanted))
    source = "security.node_names"
    if not names:
        names, source = read_names(directory), str(directory / NODE_NAMES)
        # A release that knew no names has renewed the certificate, and dropped its URI.
        if names.isdisjoint(own) and _has_uri(names) and not _has_uri(own):
            return frozenset()
    if names and names.isdisjoint(own):
        found = ", ".join(sorted(name for name in own if not name.startswith("sha256:")))
        raise InvalidRequest(
            f"{source} has no name of this node's own certificate, which has {found}"
        )
    return names


def _has_uri(names: Iterable[str]) -> bool:
    return any("://" in name for name in names)
