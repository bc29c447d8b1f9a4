"""Strict readers for security files: certificates, revocation lists, names and credentials.

A file is either understood completely or rejected with `InvalidRequest`. OpenSSL and `cryptography`
skip the parts of a file that they do not recognize, and a skipped revocation list or node name lets
the wrong client in. So every such file is read here first.

This module does not import `cryptography`, because clients use it and would start more slowly.
"""

from __future__ import annotations

import base64
import binascii
import codecs
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dynamo_py.errors import InvalidRequest

CERTIFICATE = "CERTIFICATE"
REVOCATION_LIST = "X509 CRL"
"""The two kinds of objects, named by their PEM labels."""

_NOUNS = {CERTIFICATE: "certificate", REVOCATION_LIST: "revocation list"}
_CERTIFICATE_LABELS = ("X509 CERTIFICATE", "TRUSTED CERTIFICATE")
"""Other labels under which OpenSSL reads a certificate."""
_KEY_LABELS = ("PRIVATE KEY", "PARAMETERS")
"""Endings of the labels that may accompany certificates, because one file often holds both."""

_UTF_16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_BINARY = re.compile(rb"[\x00-\x08\x0e-\x19\x1b-\x1f]")
_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----([^-]*(?:-(?!----)[^-]*)*)-----END \1-----")
_BLOCK_REMAINS = re.compile(
    rb"""
      -(BEGIN|END)\b | \b(BEGIN|END)\ [A-Z0-9\ ]+-     # a marker without its counterpart
    | ^-{1,5}(B|BE|BEG|BEGI)?\Z                        # the file ends inside a marker
    | ^(?![0-9A-Fa-f]+\r?$)[A-Za-z0-9+/]{64,}\r?$      # base64 without any marker
    """,
    re.MULTILINE | re.VERBOSE,
)
_NOT_A_COMMENT = re.compile(rb"^[ \t]*[^#\s\x1a]", re.MULTILINE)
_BEGIN_LINE = re.compile(rb"^-----BEGIN [A-Z0-9 ]+-----[ \t\r]*$", re.MULTILINE)
_DER_START = re.compile(rb"\x30[\x81-\x84]|\x30[\x00-\x7f]\x30[\x00-\x7f][\x02\x30]")
"""Matches the start of a DER object: a SEQUENCE with a long-form length, or a short SEQUENCE that
starts like a revocation list."""


class FileObjects(NamedTuple):
    """The certificates or revocation lists in a file."""

    objects: list[bytes]
    """The objects in DER form. The list is never empty."""
    pem: bytes
    """The whole file as PEM, with its comments, and with a line end after the last line."""
    is_plain_pem: bool
    """Whether OpenSSL finds all the objects when it reads the file itself."""


def is_present(path: Path) -> bool:
    """Return whether an optional file exists. A broken symlink counts, so that reading it fails."""
    try:
        path.lstat()
    except FileNotFoundError:
        return False
    except OSError as error:
        raise _unreadable(path, error) from error
    return True


def read_text(path: Path) -> str:
    """Return the text of a UTF-8 or UTF-16 file, stripped of white space. It must not be empty."""
    content = _as_utf_8(path, _read(path))
    try:
        text = content.decode().strip()
    except UnicodeDecodeError:
        raise _not_text(path) from None
    # Control characters are valid UTF-8, but show a binary file or UTF-16 without its mark.
    if _BINARY.search(content):
        raise _not_text(path)
    if not text:
        raise InvalidRequest(f"{path} is empty")
    return text


def read_objects(path: Path, kind: str) -> FileObjects:
    """Read the objects of one ``kind`` from a PEM or DER file.

    Raises `InvalidRequest` if there is none, or if any part of the file is damaged or of another
    kind. The caller still has to parse each object.
    """
    content = _read(path)
    if _DER_START.match(content):
        objects = list(_split_der(path, content))
        return FileObjects(
            objects, b"".join(_pem(kind, each) for each in objects), is_plain_pem=False
        )
    text = _as_utf_8(path, content)
    # Bytes that were appended to a UTF-16 file decode to arbitrary characters.
    if _BINARY.search(text) or (content.startswith(_UTF_16_MARKS) and not text.isascii()):
        raise InvalidRequest(
            f"{path} is neither PEM nor DER, or mixes formats or encodings: convert all of it to"
            " PEM in UTF-8"
        )
    blocks = list(_BLOCK.finditer(text))
    # Any trace of PEM outside the complete blocks belongs to a truncated block.
    if _BLOCK_REMAINS.search(_BLOCK.sub(b"\n", text)):
        raise InvalidRequest(f"{path} has an incomplete PEM block: copy the whole file again")
    objects = [_decode(path, block) for block in blocks if _is_wanted(path, block, kind)]
    if not objects:
        problem = "has" if text.strip() else "is empty: it has"
        raise InvalidRequest(f"{path} {problem} no {_NOUNS[kind]} in PEM or DER form")
    # Explanatory text comes before its block, so text after the last list is a failed download.
    if kind == REVOCATION_LIST and _NOT_A_COMMENT.search(text[blocks[-1].end() :]):
        raise InvalidRequest(f"{path} ends with text that is not a revocation list")
    # OpenSSL finds a block only if the original file has its BEGIN marker on a line of its own.
    is_plain = len(_BEGIN_LINE.findall(content.removeprefix(codecs.BOM_UTF8))) == len(blocks)
    return FileObjects(objects, text if text.endswith(b"\n") else text + b"\n", is_plain)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise _unreadable(path, error) from error


def _as_utf_8(path: Path, content: bytes) -> bytes:
    """Convert UTF-16, and remove byte order marks. Concatenated files have one in each part."""
    if content.startswith(_UTF_16_MARKS):
        try:
            content = content.decode("utf-16").encode()
        except UnicodeError:
            raise _not_text(path) from None
    return content.replace(codecs.BOM_UTF8, b"")


def _split_der(path: Path, content: bytes) -> Iterator[bytes]:
    """Yield each of the concatenated DER objects."""
    start = 0
    # White space after the last object, such as a line end, is ignored.
    while content[start:].strip():
        if not _DER_START.match(content, start):
            raise InvalidRequest(f"{path} begins as DER, but has other data at byte {start}")
        # An object starts with a tag byte and a length byte. `body` is the offset of its content.
        body, length = start + 2, content[start + 1]
        if length > 0x80:  # In the long form, this byte gives the size of the length field.
            body += length - 0x80
            length = int.from_bytes(content[start + 2 : body], "big")
        if body + length > len(content):
            raise InvalidRequest(f"{path} has an incomplete DER object: copy the whole file again")
        yield content[start : body + length]
        start = body + length


def _is_wanted(path: Path, block: re.Match[bytes], kind: str) -> bool:
    """Return whether a PEM block is of the wanted ``kind``, or False if it can safely be skipped.

    Raises `InvalidRequest` for any other block.
    """
    label = block[1].decode()
    if label == kind or (kind == CERTIFICATE and label in _CERTIFICATE_LABELS):
        return True
    # A certificate's file often holds the private key too.
    if kind == CERTIFICATE and label.endswith(_KEY_LABELS):
        return False
    advice = "; a node reads revocation lists from crl.pem" if label == REVOCATION_LIST else ""
    raise InvalidRequest(f"{path} has a PEM block {label}, which is not a {_NOUNS[kind]}{advice}")


def _decode(path: Path, block: re.Match[bytes]) -> bytes:
    try:
        # Group 1 of the match is the block's label, and group 2 is its base64 text.
        decoded = base64.b64decode(b"".join(block[2].split()), validate=True)
    except binascii.Error:
        decoded = b""
    if not decoded:
        raise InvalidRequest(f"{path} has a damaged PEM block {block[1].decode()}")
    return decoded


def _pem(kind: str, der: bytes) -> bytes:
    encoded = base64.b64encode(der).decode()
    lines = [encoded[start : start + 64] for start in range(0, len(encoded), 64)]
    return "\n".join([f"-----BEGIN {kind}-----", *lines, f"-----END {kind}-----\n"]).encode()


def _unreadable(path: Path, error: OSError) -> InvalidRequest:
    return InvalidRequest(f"{path}: {(error.strerror or str(error)).lower()}")


def _not_text(path: Path) -> InvalidRequest:
    return InvalidRequest(f"{path} cannot be read as text: save it as UTF-8")
