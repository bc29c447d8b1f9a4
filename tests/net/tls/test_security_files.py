"""A security file is understood completely or rejected. It is never treated as empty."""

from __future__ import annotations

import codecs
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

import dynamo_py
from builders import build_node_security
from certificates import HOSTS, new_authority, write_node
from dyn_cli.security.files import SecurityFiles
from dynamo_py.client.arguments import credential_in
from dynamo_py.client.tls import ClientTls
from dynamo_py.config import SecurityConfig
from dynamo_py.errors import InvalidRequest
from dynamo_py.net.security.authority import new_key
from dynamo_py.net.security.certificates import (
    read_certificates,
    read_presented,
    read_revocation_lists,
)
from dynamo_py.net.security.node_keys import REVOKED, read_keys
from dynamo_py.net.security.node_names import NODE_NAMES
from dynamo_py.net.security.node_security import LOOK_S
from dynamo_py.net.security.private_files import write_private
from dynamo_py.net.tls.core import connecting_context

AUTHORITIES = new_authority("one"), new_authority("two")
USERS = [x509.load_pem_x509_certificate(each.sign_user("al").certificate) for each in AUTHORITIES]
LISTS = [each.revoke(user, None) for each, user in zip(AUTHORITIES, USERS, strict=True)]
CERTIFICATES = [each.certificate for each in AUTHORITIES]


def der(pem: bytes) -> bytes:
    load = x509.load_pem_x509_crl if b"X509 CRL" in pem else x509.load_pem_x509_certificate
    return load(pem).public_bytes(Encoding.DER)


def utf_16(text: bytes) -> bytes:
    return text.decode().encode("utf-16")


def without_line(pem: bytes, number: int) -> bytes:
    lines = pem.splitlines(keepends=True)
    del lines[number]
    return b"".join(lines)


READABLE = {
    "PEM": lambda a, b: a + b,
    "DER": lambda a, b: der(a) + der(b),
    "DER and a line end": lambda a, b: der(a) + der(b) + b"\n",
    "CRLF": lambda a, b: (a + b).replace(b"\n", b"\r\n"),
    "CR": lambda a, b: (a + b).replace(b"\n", b"\r"),
    "byte order marks": lambda a, b: codecs.BOM_UTF8 + a + codecs.BOM_UTF8 + b,
    "UTF-16": lambda a, b: utf_16(a) + utf_16(b),
    "no line end between": lambda a, b: a.rstrip() + b.rstrip(),
    "indented": lambda a, b: a + b"  " + b.replace(b"\n", b"\n  "),
    "comments": lambda a, b: b"0 Z\xfcrich\n" + a + b"Issuer: two\n---\n" + b + b"# end\n",
}
DAMAGED = {
    "empty": lambda a, b: b"",
    "white space": lambda a, b: b" \n",
    "a byte order mark alone": lambda a, b: codecs.BOM_UTF8,
    "an error page": lambda a, b: b"<html>404 Not Found</html>\n",
    "zeros": lambda a, b: a + bytes(len(b)),
    "PEM and DER": lambda a, b: a + der(b),
    "DER and PEM": lambda a, b: der(a) + b,
    "UTF-8 and UTF-16": lambda a, b: a + utf_16(b),
    "UTF-16 and UTF-8": lambda a, b: utf_16(a) + b + b"\n" * (len(b) % 2),
    "UTF-16 without a mark": lambda a, b: a.decode().encode("utf-16-le"),
    "no BEGIN line": lambda a, b: without_line(a, 0) + b,
    "no END line": lambda a, b: without_line(a, -1) + b,
    "no markers": lambda a, b: without_line(without_line(a, 0), -1) + b,
    "a missing line": lambda a, b: a + without_line(b, 2),
    "a key": lambda a, b: AUTHORITIES[0].key,
    "the other kind": lambda a, b: a + (CERTIFICATES if a in LISTS else LISTS)[0],
    "the other kind in DER": lambda a, b: der((CERTIFICATES if a in LISTS else LISTS)[0]),
    "PKCS #7": lambda a, b: a + b"-----BEGIN PKCS7-----\nMAA=\n-----END PKCS7-----\n",
}


def number_of(certificate: x509.Certificate) -> str:
    return read_presented([certificate.public_bytes(Encoding.DER)])[0].numbers[0]


@pytest.fixture
def node(tmp_path) -> Path:
    return write_node(tmp_path / "nodes", AUTHORITIES[0])


@pytest.mark.parametrize("form", READABLE)
def test_every_list_and_authority_in_a_file_counts(node, form):
    (node / REVOKED).write_bytes(READABLE[form](*LISTS))
    (node / "ca.crt").write_bytes(READABLE[form](*CERTIFICATES))
    keys = read_keys(node)
    assert keys.revoked == set(map(number_of, USERS))
    assert [each.subject for each in keys.validities[1:]] == ["one", "two"]
    assert len(connecting_context(str(node / "ca.crt")).get_ca_certs()) == 2


@pytest.mark.parametrize("form", DAMAGED)
def test_a_file_with_any_damaged_part_is_rejected_by_nodes_and_clients(node, form):
    own = (node / "tls.crt").read_bytes(), CERTIFICATES[0]
    for name, parts in ((REVOKED, LISTS), ("ca.crt", CERTIFICATES), ("tls.crt", own)):
        path = write_node(node / f"with {name.upper()}", AUTHORITIES[0]) / name
        path.write_bytes(DAMAGED[form](*parts))
        with pytest.raises(InvalidRequest, match=name):
            read_keys(path.parent)
    with pytest.raises(InvalidRequest, match=r"^tls: .*ca\.crt"):
        ClientTls(str(node / "with CA.CRT" / "ca.crt"))
    user = AUTHORITIES[0].sign_user("al")
    write_private(node / "al.pem", DAMAGED[form](user.certificate, CERTIFICATES[0]) + user.key)
    with pytest.raises(InvalidRequest, match=r"^credential: .*al\.pem"):
        ClientTls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), str(node / "al.pem"))


@pytest.mark.parametrize("encode", [bytes.rstrip, der])
@pytest.mark.parametrize(
    ("parts", "read"), [(LISTS, read_revocation_lists), (CERTIFICATES, read_certificates)]
)
def test_a_file_that_is_cut_anywhere_in_its_last_object_is_rejected(tmp_path, parts, read, encode):
    first, last = der(parts[0]) if encode is der else parts[0], encode(parts[1])
    for length in range(1, len(last)):
        (tmp_path / "cut").write_bytes(first + last[:length])
        with pytest.raises(InvalidRequest):
            read(tmp_path / "cut")


def test_an_error_page_after_a_list_is_rejected(node):
    (node / REVOKED).write_bytes(LISTS[0] + b"404 Not Found\n")
    with pytest.raises(InvalidRequest, match="ends with text"):
        read_keys(node)


def test_an_indirect_list_revokes_the_certificates_of_the_issuer_that_it_names(node):
    now, user = datetime.now(UTC), USERS[1]
    issuer = x509.CertificateIssuer([x509.DirectoryName(user.issuer)])
    entry = x509.RevokedCertificateBuilder(user.serial_number, now).add_extension(issuer, True)
    builder = x509.CertificateRevocationListBuilder(USERS[0].issuer, now, now)
    signed = builder.add_revoked_certificate(entry.build()).sign(new_key(), SHA256())
    (node / REVOKED).write_bytes(signed.public_bytes(Encoding.DER))
    assert read_keys(node).revoked == {number_of(user)}


@pytest.mark.parametrize("name", [REVOKED, NODE_NAMES])
def test_a_broken_link_is_not_a_missing_file(node, name):
    (node / name).unlink(missing_ok=True)
    (node / name).symlink_to("unmounted")
    with pytest.raises(InvalidRequest, match=f"{name}: no such file"):
        read_keys(node)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_names_and_credentials_are_read_as_windows_saves_them(node, tmp_path, encoding):
    (node / NODE_NAMES).write_text(f"{HOSTS[-1]}\r\n", encoding)
    assert read_keys(node).node_names == {HOSTS[-1]}
    write_private(node / "token", "secret\r\n".encode(encoding))
    assert credential_in(str(node / "token")) == "token:secret"
    (node / "first-admin").write_text("root\r\n", encoding)
    security = SecurityConfig(directory=str(node))
    async with dynamo_py.open_node(data_dir=tmp_path / "data", security=security) as opened:
        assert list(await opened.store.admin.users()) == ["root"]


@pytest.mark.parametrize("content", [b"", b"\n", b"r\0o\0o\0t\0", b"\xff\xfer", b"r\xf6t"])
@pytest.mark.parametrize("name", [NODE_NAMES, "first-admin"])
async def test_a_node_does_not_start_with_unreadable_names(node, tmp_path, name, content):
    (node / name).write_bytes(content)
    security = SecurityConfig(directory=str(node))
    with pytest.raises(InvalidRequest, match=name):
        async with dynamo_py.open_node(data_dir=tmp_path / "data", security=security):
            pass


@pytest.mark.slow
def test_a_truncated_node_name_does_not_let_every_certificate_in(node):
    for length in range(1, len(HOSTS[-1])):
        (node / NODE_NAMES).write_text(HOSTS[-1][:length])
        with pytest.raises(InvalidRequest, match="node-names has no name of this node's own"):
            read_keys(node)


@pytest.mark.slow
async def test_a_running_node_keeps_its_revocations_while_the_file_is_damaged(
    node, autojump_clock, nursery
):
    async def in_place(work):
        await trio.lowlevel.checkpoint()
        return work()

    (node / REVOKED).write_bytes(LISTS[0])
    now_ms = int(datetime.now(UTC).timestamp() * 1000)
    security = build_node_security(SecurityConfig(directory=str(node)), wall_ms=lambda: now_ms)
    nursery.start_soon(security.run, in_place, {}, lambda: None)
    await trio.sleep(LOOK_S / 2)
    for damage in DAMAGED.values():
        (node / REVOKED).unlink()  # As install(1) replaces a file.
        await trio.sleep(LOOK_S)
        (node / REVOKED).write_bytes(damage(*LISTS))
        await trio.sleep(2 * LOOK_S)
        assert security.keys.revoked == {number_of(USERS[0])}
        assert REVOKED in security.warnings({})[0]
    (node / REVOKED).write_bytes(READABLE["DER"](*LISTS))
    await trio.sleep(LOOK_S)
    assert security.keys.revoked == set(map(number_of, USERS))
    assert security.warnings({}) == []
    (node / REVOKED).unlink()
    await trio.sleep(2 * LOOK_S)
    assert not security.keys.revoked


def test_revoking_keeps_earlier_revocations_or_leaves_a_damaged_file_alone(tmp_path):
    files = SecurityFiles(tmp_path / "certs")
    files.create([], "admin")
    own = files.revoke(files.admin).read_bytes()
    path, user = files.nodes / REVOKED, files.sign_user("al")
    for form in READABLE.values():
        path.write_bytes(form(own, LISTS[0]))
        assert len(read_revocation_lists(files.revoke(user)).revoked) == 3
    for damage in DAMAGED.values():
        path.write_bytes(damage(*LISTS))
        with pytest.raises(InvalidRequest, match=REVOKED):
            files.revoke(user)
        assert path.read_bytes() == damage(*LISTS)


def revocation_list(issuer: x509.Name, *extensions: x509.ExtensionType) -> bytes:
    """A list by ``issuer`` that revokes the first user."""
    now = datetime(2026, 1, 1, tzinfo=UTC)
    entry = x509.RevokedCertificateBuilder(USERS[0].serial_number, now).build()
    builder = x509.CertificateRevocationListBuilder(issuer, now, now, [], [entry])
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(Ed25519PrivateKey.generate(), None).public_bytes(Encoding.PEM)


def test_a_list_counts_although_its_issuer_is_spelled_with_other_case_and_spaces(node):
    issuer = x509.Name(
        [x509.NameAttribute(each.oid, f" {each.value.upper()}  ") for each in USERS[0].issuer]
    )
    (node / REVOKED).write_bytes(revocation_list(issuer))
    assert read_keys(node).revoked == {number_of(USERS[0])}


def test_a_delta_list_is_rejected_without_a_complete_list_of_its_issuer(node):
    delta = revocation_list(USERS[0].issuer, x509.DeltaCRLIndicator(1))
    (node / REVOKED).write_bytes(LISTS[1] + delta)
    with pytest.raises(InvalidRequest, match="only a delta"):
        read_keys(node)
    (node / REVOKED).write_bytes(LISTS[0] + delta)
    assert read_keys(node).revoked == {number_of(USERS[0])}
