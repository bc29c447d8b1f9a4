"""A certificate authority (CA) that signs node and user certificates, for clusters without a CA.

``dyn-cli security init`` and the tests use it. The `cryptography` package performs all
cryptographic operations.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from ipaddress import ip_address
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dynamo_py.errors import InvalidRequest

AUTHORITY_DAYS = 3650
DAYS = 365
"""Number of days for which node and user certificates are valid."""
CLOCK_SKEW_MAX = timedelta(hours=1)
"""Certificates are backdated by this much, to allow for clocks that are behind."""

_REVOCATION_LIST = re.compile(
    rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----[ \t]*(?:\r?\n)?", re.S
)

Key = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey


class Signed(NamedTuple):
    """A certificate and its private key, both in PEM format."""

    certificate: bytes
    key: bytes


def new_key() -> Key:
    """Generate a private key of a type that all TLS libraries and browsers support."""
    return ec.generate_private_key(ec.SECP256R1())


class Authority:
    """A certificate authority (CA), which signs and revokes certificates."""

    def __init__(self, certificate: x509.Certificate, key: Key, now: datetime) -> None:
        """``now`` is the time from which the certificates that this CA signs are valid."""
        self._certificate = certificate
        self._key = key
        self._now = now

    @classmethod
    def create(
        cls, name: str, now: datetime, *, key: Key | None = None, days: float = AUTHORITY_DAYS
    ) -> Authority:
        """Create a new CA with a self-signed certificate.

        If ``key`` is an Ed25519 key, the CA also issues Ed25519 keys, whose signatures have a fixed
        size.
        """
        own = key or new_key()
        subject = _name(name)
        # The CA is its own issuer. A path length of 0 means that it cannot sign another CA.
        builder = _builder(subject, subject, own, now, days).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        )
        usage = _usage(signs_certificates=True)
        signed = builder.add_extension(usage, critical=True).sign(own, _hash_of(own))
        return cls(signed, own, now)

    @classmethod
    def load(cls, certificate: bytes, key: bytes, now: datetime) -> Authority:
        """Load a CA from its certificate and key in PEM format. Raises `InvalidRequest`."""
        try:
            found = serialization.load_pem_private_key(key, None)
            known = x509.load_pem_x509_certificates(certificate)
        except (ValueError, TypeError) as error:
            raise InvalidRequest(f"no certificate and key of an authority: {error}") from error
        if not isinstance(found, Key):
            raise InvalidRequest("the authority's key is of a kind that this program does not make")
        for each in known:
            if each.public_key() == found.public_key():
                return cls(each, found, now)
        raise InvalidRequest("the authority's key belongs to none of its certificates")

    @property
    def certificate(self) -> bytes:
        """The CA's certificate in PEM format, which nodes and clients need in order to trust it."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key(self) -> bytes:
        """The CA's private key in PEM format. Anyone who has it can issue any certificate."""
        return _pem_of(self._key)

    def sign_node(self, name: str, hosts: Iterable[str], *, days: float = DAYS) -> Signed:
        """Issue a certificate for nodes that are reached at these host names and IP addresses.

        ``hosts`` may also contain URIs, which identify the cluster's nodes (see
        `dynamo_py.net.security.node_names`).
        """
        # A node accepts and opens connections. Having both usages is what marks a node certificate.
        both = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._sign(name, both, days, x509.SubjectAlternativeName(map(_general_name, hosts)))

    def sign_user(self, name: str, *, days: float = DAYS) -> Signed:
        """Issue a client certificate for the user ``name``."""
        return self._sign(name, [ExtendedKeyUsageOID.CLIENT_AUTH], days, None)

    def revoke(self, certificate: x509.Certificate, former: bytes | None) -> bytes:
        """Add ``certificate`` to this CA's revocation list, and return all lists in PEM format.

        ``former`` holds the existing lists. The lists of other CAs are left unchanged. Raises
        `InvalidRequest` if another CA signed the certificate, or if a list cannot be parsed.
        """
        subject = self._certificate.subject
        if certificate.issuer != subject:
            raise InvalidRequest(f"that certificate is from {certificate.issuer.rfc4514_string()}")
        # The next list is announced for the day that the CA expires, so this one is never overdue.
        builder = x509.CertificateRevocationListBuilder(
            subject, self._now, self._certificate.not_valid_after_utc
        )
        others, own = self._split(former or b"")
        revoked = x509.RevokedCertificateBuilder(certificate.serial_number, self._now).build()
        # If the certificate is already revoked, its existing entry in `own` wins.
        for each in ({revoked.serial_number: revoked} | own).values():
            builder = builder.add_revoked_certificate(each)
        signed = builder.sign(self._key, _hash_of(self._key))
        return others + signed.public_bytes(serialization.Encoding.PEM)

    def _split(self, lists: bytes) -> tuple[bytes, dict[int, x509.RevokedCertificate]]:
        """Return the revocation lists of other CAs, and this CA's revocations by serial number."""
        own: dict[int, x509.RevokedCertificate] = {}

        def without_own(found: re.Match[bytes]) -> bytes:
            read = x509.load_pem_x509_crl(found[0])
            is_own = read.issuer == self._certificate.subject
            # Another CA may have the same name, so the signature decides. Its list stays in the
            # text.
            if not (is_own and read.is_signature_valid(self._key.public_key())):
                return found[0]
            own.update((each.serial_number, each) for each in read)
            return b""

        try:
            others = _REVOCATION_LIST.sub(without_own, lists)
        except ValueError as error:
            raise InvalidRequest(f"a revocation list cannot be read: {error}") from error
        if others and not others.endswith(b"\n"):
            others += b"\n"
        return others, own

    def _sign(
        self,
        name: str,
        purposes: list[x509.ObjectIdentifier],
        days: float,
        names: x509.SubjectAlternativeName | None,
    ) -> Signed:
        """Generate a key, and sign a certificate for it that is valid for ``days``.

        ``purposes`` is its extended key usage, and ``names`` are the hosts of a node.
        """
        # The simulator's CA uses Ed25519, because repeatable runs need signatures of a fixed size.
        is_ed25519 = isinstance(self._key, ed25519.Ed25519PrivateKey)
        key = ed25519.Ed25519PrivateKey.generate() if is_ed25519 else new_key()
        issuer = self._certificate.subject
        builder = (
            _builder(_name(name), issuer, key, self._now, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(_issuer_key(self._certificate), critical=False)
        )
        if names is not None:
            builder = builder.add_extension(names, critical=False)
        signed = builder.sign(self._key, _hash_of(self._key))
        return Signed(signed.public_bytes(serialization.Encoding.PEM), _pem_of(key))


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Key, now: datetime, days: float
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # With negative ``days``, the certificate has already expired, and must start before that.
        .not_valid_before(min(now, now + timedelta(days=days)) - CLOCK_SKEW_MAX)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _issuer_key(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the key identifier that OpenSSL uses to choose between CAs with the same name."""
    known = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(known)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _name(common_name: str) -> x509.Name:
    try:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    except ValueError:
        raise InvalidRequest(f"{common_name!r}: a name has 1 to 64 characters") from None


def _general_name(host: str) -> x509.GeneralName:
    if "://" in host:
        return x509.UniformResourceIdentifier(host)
    try:
        return x509.IPAddress(ip_address(host.strip("[]")))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise InvalidRequest(f"{host!r} is no host name: write it in ASCII (xn--…)") from None


def _hash_of(key: Key) -> hashes.SHA256 | None:
    return None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()


def _pem_of(key: Key) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
