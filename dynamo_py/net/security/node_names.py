"""Decides which certificates identify a node of this cluster.

A certificate authority may also sign certificates for other things, such as web servers and
printers. A node certificate therefore contains a name that no other certificate has. This name is a
URI in SPIFFE format, which other certificate authorities can issue too. The file ``node-names`` in
the certificate directory lists the accepted names, one per line.

A cluster with older certificates has no such file, and accepts any certificate that is valid for
both server and client authentication. When the file is added, some nodes still present the previous
certificate for a while. A certificate's fingerprint can therefore also be listed as a name.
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
    """Return the certificate's SHA-256 fingerprint, which serves as a unique name for it."""
    return f"sha256:{certificate.fingerprint(SHA256()).hex()}"


def names_of(certificate: x509.Certificate) -> frozenset[str]:
    """Return the certificate's fingerprint and its alternative names, in lower case.

    See `dynamo_py.runtime.environment.Certificate.names`.
    """
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return frozenset((fingerprint(certificate),))
    names = [str(each.value) for each in found if isinstance(each, _NAMED)]
    return frozenset((fingerprint(certificate), *map(str.lower, names)))


_NAMED = x509.DNSName | x509.IPAddress | x509.UniformResourceIdentifier


def read_names(directory: Path) -> frozenset[str]:
    """Return the names in the ``node-names`` file, if it exists. Raises `InvalidRequest`."""
    path = directory / NODE_NAMES
    return frozenset(read_text(path).lower().split() if is_present(path) else ())


def names_in_force(
    certificate: x509.Certificate, wanted: Iterable[str], directory: Path
) -> frozenset[str]:
    """Return the names that identify a node's certificate. If empty, no name is required.

    ``certificate`` is this node's own certificate, and ``wanted`` is the setting
    `security.node_names`. Raises `InvalidRequest` if this node's certificate contains none of the
    names.
    """
    own, names = names_of(certificate), frozenset(map(str.lower, wanted))
    source = "security.node_names"
    # The setting takes precedence over the file.
    if not names:
        names, source = read_names(directory), str(directory / NODE_NAMES)
        # The file lists a URI, but this node's certificate has none. A release without support for
        # node names has then renewed the certificate and dropped its URI, so no name is required.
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
