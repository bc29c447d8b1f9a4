"""An authority for a test, and the files and certificates that it makes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import NameOID

from dynamo_py.net.security.authority import Authority, Signed, new_key
from dynamo_py.net.security.node_names import NODE_NAMES
from dynamo_py.net.security.private_files import write_private

HOSTS = ("localhost", "127.0.0.1", "spiffe://test/node")
"""What the certificate of a test's nodes names; the last name makes it one of a node."""


def new_authority(name: str = "test") -> Authority:
    return Authority.create(name, datetime.now(UTC))


def signed_authority(name: str, by: Authority | None = None) -> Authority:
    """An authority that another one has signed, or its own, and that may sign further ones."""
    key, now = new_key(), datetime.now(UTC)
    signer = by or Authority.create(name, now, key=key)
    issuer = x509.load_pem_x509_certificate(signer.certificate).subject
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    begin, end, number = now - timedelta(hours=1), now + timedelta(days=9), 7 if by else 1
    signed = (
        x509.CertificateBuilder(issuer, subject, key.public_key(), number, begin, end)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(load_pem_private_key(signer.key, None), SHA256())  # type: ignore[arg-type]
    )
    pem = signed.public_bytes(Encoding.PEM)
    form = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Authority.load(pem, form, now)


def write_node(directory: Path, authority: Authority, signed: Signed | None = None) -> Path:
    """A node's three files; ``signed`` is another certificate than a good one."""
    signed = signed or authority.sign_node("nodes", HOSTS)
    directory.mkdir(exist_ok=True)
    write_private(directory / "tls.key", signed.key)
    write_private(directory / "tls.crt", signed.certificate)
    write_private(directory / "ca.crt", authority.certificate)
    (directory / NODE_NAMES).write_text(f"{HOSTS[-1]}\n")
    return directory


def write_pair(path: Path, signed: Signed) -> Path:
    """A certificate and its key in one file."""
    write_private(path, signed.certificate + signed.key)
    return path
