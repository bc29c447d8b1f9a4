"""Reads the names, kind and expiry time of certificates, and reads revocation lists.

The extended key usage distinguishes the two kinds. A node certificate is valid for both server and
client authentication, and a user certificate only for client authentication. OpenSSL verifies
signatures, names and validity periods when a connection is established (see
`dynamo_py.net.tls.core`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dynamo_py.errors import InvalidRequest
from dynamo_py.net.security.node_names import names_of
from dynamo_py.net.tls.security_files import CERTIFICATE, REVOCATION_LIST, is_present, read_objects
from dynamo_py.runtime.environment import Certificate
from dynamo_py.runtime.observability.shell import command_line
from dynamo_py.wire.client.vitals import Concern

CACHED_SIGNERS_MAX = 64
"""Maximum number of CA certificates that are cached, to avoid parsing them for every connection."""
_MALFORMED = (
    ValueError,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class Validity(NamedTuple):
    """The expiry time of a certificate, with the details needed to warn about it."""

    file: str
    """The file that contains the certificate. Empty if a client presented the certificate."""
    subject: str
    expires_s: float
    """The expiry time in seconds since 1970."""
    is_authority: bool = False

    def days_left(self, now_s: float) -> float:
        """Return the number of days until the certificate expires; negative if it has expired."""
        return (self.expires_s - now_s) / 86_400

    def concern(self, now_s: float) -> Concern:
        """Return a warning that the certificate expires soon or has expired, with the remedy."""
        day = datetime.fromtimestamp(self.expires_s, UTC).date()
        days_left = self.days_left(now_s)
        if days_left >= 2:
            when = f"expires in {int(days_left)} days, on {day}"
        elif days_left >= 1:
            when = f"expires in a day, on {day}"
        elif days_left >= 0:
            when = f"expires in less than a day, on {day}"
        else:
            when = f"has expired on {day}"
        place = f"in {self.file}" if self.file else "with which a client connects"
        whose = f"the certificate of {self.subject or 'nobody'} {place}"
        # The option selects the certificate to renew. One without a file is a client's.
        option = {"authority": self.is_authority} if self.file else {"user": self.subject}
        renew = command_line("security renew", "DIR", **option)
        return Concern(f"{whose} {when}", f"renew it ({renew})")


class RevocationLists(NamedTuple):
    """The contents of a file of certificate revocation lists."""

    revoked: frozenset[str] = frozenset()
    """All revoked certificates, identified in the same format as in `Certificate.numbers`."""
    due_s: tuple[tuple[str, float], ...] = ()
    """Each CA that announces its next list, and when that list is due, in seconds since 1970."""

    def warnings(self, now_s: float) -> list[str]:
        """Return a warning, with the remedy, for each CA whose next revocation list is overdue."""
        return [
            f"the revocation list of {authority} in crl.pem is out of date: a newer one was due on"
            f" {datetime.fromtimestamp(due_s, UTC).date()}. Get it from the authority, since those"
            " who were revoked meanwhile are let in"
            for authority, due_s in self.due_s
            if due_s < now_s
        ]


def read_presented(certificates: list[bytes]) -> tuple[Certificate, Validity]:
    """Parse the certificate chain that a peer presented, and return its identity and validity.

    The first certificate is the peer's own. The remaining certificates lead to a trusted CA.
    """
    found = x509.load_der_x509_certificate(certificates[0])
    validity = validity_of(None, found)
    signers = [_read_signer(each) for each in certificates[1:]]
    is_node = is_node_certificate(found)
    # The numbers and the expiry cover the whole chain, because a revoked or expired CA invalidates
    # every certificate that it has signed.
    shown = Certificate(
        common_name(found),
        is_node,
        (_serial_with_issuer(found.issuer, found), *(number for number, _ in signers)),
        min([validity.expires_s, *(expires_s for _, expires_s in signers)]),
        names_of(found) if is_node else frozenset(),
    )
    return shown, validity


@lru_cache(CACHED_SIGNERS_MAX)
def _read_signer(certificate: bytes) -> tuple[str, float]:
    """Return the serial number (with its issuer) and the expiry time of a CA certificate."""
    found = x509.load_der_x509_certificate(certificate)
    return _serial_with_issuer(found.issuer, found), found.not_valid_after_utc.timestamp()


def _serial_with_issuer(
    issuer: x509.Name, numbered: x509.Certificate | x509.RevokedCertificate
) -> str:
    return f"{numbered.serial_number:x} of {_canonical(issuer)}"


def _canonical(name: x509.Name) -> str:
    """Return a name with its case and white space normalized (RFC 5280, section 7.1)."""
    parts = []
    # The text form lists the parts of a name in reverse order (RFC 4514). The attributes within one
    # part have no order, so they are sorted.
    for part in reversed(name.rdns):
        attributes = []
        for attribute in part:
            words = str(attribute.value).casefold().split()
            attributes.append(f"{attribute.rfc4514_attribute_name}={' '.join(words)}")
        parts.append("+".join(sorted(attributes)))
    return ",".join(parts)


def common_name(certificate: x509.Certificate) -> str:
    """Return the common name of the certificate's subject, or an empty string if it has none."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(names[0].value) if names else ""


def is_node_certificate(certificate: x509.Certificate) -> bool:
    """Return whether this is a node certificate: valid for both server and client authentication.

    A certificate without an extended key usage is not a node certificate.
    """
    try:
        usage = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return False
    return {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH} <= set(usage)


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses that the certificate is valid for."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    addresses = [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    return [*names.get_values_for_type(x509.DNSName), *addresses]


def is_named(host: str, names: Iterable[str]) -> bool:
    """Return whether any of a certificate's ``names`` matches this host name or IP address."""
    host = host.lower()
    if ":" in host:
        with suppress(ValueError):  # An IPv6 address has several spellings.
            host = str(ip_address(host))
    wanted = {host, f"*.{host.partition('.')[2]}"}
    return any(name.lower() in wanted for name in names)


def fits_a_host(name: str) -> bool:
    """Return False for a wildcard name that TLS libraries reject.

    They require at least two labels after the ``*``, as in ``*.example.com``.
    """
    return "*" not in name or re.fullmatch(r"\*(\.[a-zA-Z0-9-]+){2,}", name) is not None


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM or DER file, at least one. Raises `InvalidRequest`."""
    objects = read_objects(path, CERTIFICATE).objects
    try:
        found = [x509.load_der_x509_certificate(each) for each in objects]
        # `cryptography` parses these fields lazily. Parse them now, because callers do not expect
        # an error later.
        for each in found:
            common_name(each)
        hosts_of(found[0])
    except _MALFORMED as error:
        raise InvalidRequest(f"{path} has a certificate that cannot be parsed: {error}") from error
    return found


def read_revocation_lists(path: Path) -> RevocationLists:
    """Return the revocation lists in a PEM or DER file, or no lists if the file does not exist.

    Raises `InvalidRequest` if any part of the file cannot be parsed. Like the CA file in the same
    directory, the lists are trusted without verification, even after their next update is due.
    """
    if not is_present(path):
        return RevocationLists()
    objects = read_objects(path, REVOCATION_LIST).objects
    try:
        lists = [x509.load_der_x509_crl(each) for each in objects]
        revoked = frozenset(number for each in lists for number in _revoked_by(each))
        # A delta list holds only recent changes, so its CA must also have a complete list here.
        complete = {_canonical(each.issuer) for each in lists if not _is_delta(each)}
        only_delta = [each.issuer for each in lists if _canonical(each.issuer) not in complete]
        # For each CA, find the latest time for which one of its lists announces a successor.
        due_s: dict[str, float] = {}
        for each in lists:
            if (due := each.next_update_utc) is not None:
                authority = each.issuer.rfc4514_string()
                due_s[authority] = max(due.timestamp(), due_s.get(authority, 0))
    except _MALFORMED as error:
        raise InvalidRequest(
            f"{path} has a revocation list that cannot be parsed: {error}"
        ) from error
    if only_delta:
        raise InvalidRequest(
            f"{path} has only a delta list of {only_delta[0].rfc4514_string()}, which omits earlier"
            " revocations: add the complete list to the file"
        )
    return RevocationLists(revoked, tuple(due_s.items()))


def _is_delta(revocations: x509.CertificateRevocationList) -> bool:
    return any(isinstance(each.value, x509.DeltaCRLIndicator) for each in revocations.extensions)


def _revoked_by(revocations: x509.CertificateRevocationList) -> Iterator[str]:
    """Yield the serial number and issuer of each revoked certificate, as one string.

    In an indirect revocation list, an entry may name a different issuer, which applies to that
    entry and the entries after it (RFC 5280, section 5.3.3).
    """
    issuers = [revocations.issuer]
    for entry in revocations:
        for extension in entry.extensions:
            if isinstance(extension.value, x509.CertificateIssuer):
                issuers = extension.value.get_values_for_type(x509.DirectoryName)
        yield from (_serial_with_issuer(issuer, entry) for issuer in issuers)


def validity_of(
    path: Path | None, certificate: x509.Certificate, *, is_authority: bool = False
) -> Validity:
    """Return the `Validity` of ``certificate``. ``path`` is None if a client presented it."""
    expires: datetime = certificate.not_valid_after_utc
    return Validity(str(path or ""), common_name(certificate), expires.timestamp(), is_authority)
