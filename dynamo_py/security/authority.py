"""A certificate authority for clusters that have none: it signs for nodes and for users.

For ``dyn-cli security init``, and for tests. `cryptography` does all that is cryptographic.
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
"""How long the certificates of nodes and users are valid."""
CLOCKS_APART = timedelta(hours=1)
"""Certificates are valid from this long before they are made: not all clocks are right."""

_REVOCATION_LIST = re.compile(
    rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----[ \t]*(?:\r?\n)?", re.S
)

Key = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey


class Signed(NamedTuple):
    """A certificate and its key, both in PEM form."""

    certificate: bytes
    key: bytes


def new_key() -> Key:
    """A key that every TLS library and every browser takes."""
    return ec.generate_private_key(ec.SECP256R1())


class Authority:
    """Signs certificates."""

    def __init__(self, certificate: x509.Certificate, key: Key, now: datetime) -> None:
        """What it signs is valid from ``now`` on."""
        self._certificate = certificate
        self._key = key
        self._now = now

    @classmethod
    def create(
        cls, name: str, now: datetime, *, key: Key | None = None, days: float = AUTHORITY_DAYS
    ) -> Authority:
        """A new one. With an Ed25519 ``key`` it makes such keys, whose signatures have one size."""
        own = key or new_key()
        subject = _name(name)
        builder = _builder(subject, subject, own, now, days).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        )
        usage = _usage(signs_certificates=True)
        signed = builder.add_extension(usage, critical=True).sign(own, _hash_of(own))
        return cls(signed, own, now)

    @classmethod
    def load(cls, certificate: bytes, key: bytes, now: datetime) -> Authority:
        """The one whose certificate and key these are, in PEM form; raises `InvalidRequest`."""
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
        """Its certificate, by which others know it, in PEM form."""
        return self._certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key(self) -> bytes:
        """Its key, in PEM form. Who has it can make certificates for everybody."""
        return _pem_of(self._key)

    def sign_node(self, name: str, hosts: Iterable[str], *, days: float = DAYS) -> Signed:
        """A certificate for nodes that are reached by these host names and IP addresses.

        Of URIs it has the names as well: see `dynamo_py.security.node_names`.
        """
        both = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._sign(name, both, days, x509.SubjectAlternativeName(map(_general_name, hosts)))

    def sign_user(self, name: str, *, days: float = DAYS) -> Signed:
        """A certificate for the user of that name."""
        return self._sign(name, [ExtendedKeyUsageOID.CLIENT_AUTH], days, None)

    def revoke(self, certificate: x509.Certificate, former: bytes | None) -> bytes:
        """The ``former`` revocation lists, in PEM form, with ``certificate`` in this authority's.

        Those of other authorities stay as they are. Raises `InvalidRequest` if another one has
        signed the certificate, or if a list cannot be read.
        """
        subject = self._certificate.subject
        if certificate.issuer != subject:
            raise InvalidRequest(f"that certificate is from {certificate.issuer.rfc4514_string()}")
        builder = x509.CertificateRevocationListBuilder(
            subject, self._now, self._certificate.not_valid_after_utc
        )
        others, own = self._split(former or b"")
        revoked = x509.RevokedCertificateBuilder(certificate.serial_number, self._now).build()
        for each in ({revoked.serial_number: revoked} | own).values():
            builder = builder.add_revoked_certificate(each)
        signed = builder.sign(self._key, _hash_of(self._key))
        return others + signed.public_bytes(serialization.Encoding.PEM)

    def _split(self, lists: bytes) -> tuple[bytes, dict[int, x509.RevokedCertificate]]:
        """The revocation lists of others, and by serial number what this authority has revoked."""
        own: dict[int, x509.RevokedCertificate] = {}

        def without_own(found: re.Match[bytes]) -> bytes:
            read = x509.load_pem_x509_crl(found[0])
            is_own = read.issuer == self._certificate.subject
            if not (is_own and read.is_signature_valid(self._key.public_key())):
                return found[0]
            own.update((each.serial_number, each) for each in read)
            return b""

        try:
            others = _REVOCATION_LIST.sub(without_own, lists)
        except ValueError as error:
            raise InvalidRequest(f"a revocation list cannot be read: {error}") from error
        return others + b"\n" * (others[-1:] not in (b"", b"\n")), own

    def _sign(
        self,
        name: str,
        purposes: list[x509.ObjectIdentifier],
        days: float,
        names: x509.SubjectAlternativeName | None,
    ) -> Signed:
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
        .not_valid_before(min(now, now + timedelta(days=days)) - CLOCKS_APART)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _issuer_key(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """By this OpenSSL finds the right one of several authorities with the same name."""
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
