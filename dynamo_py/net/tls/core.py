"""TLS without I/O: bytes in, bytes out. Nodes and all clients have it below their links.

`TlsSession` is one side of a connection. Whoever owns the socket gives it what has arrived, and
sends what it returns:

    advance       the handshake, until it returns True
    decrypt       what has arrived, to what the other side has written
    encrypted     the opposite, for those who can wait until the socket takes it
    send_now      the opposite, for those who cannot

The cryptography is that of `ssl`. What fails is raised as `ProtocolError`, with what to do next.
"""

from __future__ import annotations

import _ssl
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable, ProtocolError
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls import exit as process_exit
from dynamo_py.net.tls.security_files import CERTIFICATE, read_objects

HANDSHAKE = 0x16
"""The first byte of a side that begins a TLS connection. No frame begins with it, nor does HTTP."""
_FIRST_BYTES = (HANDSHAKE, 0x15)
"""First bytes of an answer from a side that speaks TLS; the second one is a refusal."""
REFUSAL = bytes((0x15, 3, 3, 0, 2, 2, 80))
"""The alert ``internal_error``, which is sent for a `HandshakeRefused`. Who is told nothing would
take this side for one without TLS."""
RECORD_BYTES = 16 * 1024
"""The most that one record of TLS carries."""
PIECE_BYTES = 64 * 1024
"""How much is encrypted at a time, and then sent before more is: a value of 16 MiB is not in memory
twice."""


class NoTls(ProtocolError):
    """The side that was connected to does not speak TLS."""


class TlsSession:
    """One side of a TLS connection."""

    def __init__(self, context: ssl.SSLContext, *, remote: str, host: str | None = None) -> None:
        """``remote`` is the other side's address, to be shown.

        ``host`` is the name that its certificate must have; None for the side that has accepted the
        connection.
        """
        self._context = context
        self._remote = remote
        self._host = host
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._object: ssl.SSLObject
        """Made by the first step of the handshake, since a side that is refused needs none."""
        self._has_begun = host is None
        self.has_advanced = False
        """Whether a step of the handshake was done."""
        self.has_ended = False
        """Whether the other side has said that nothing more will come."""
        self._unsent = memoryview(b"")
        """What `send_now` has encrypted, and the socket has not taken. The next byte that it is
        given is the last one of this."""

    # --- the handshake ---------------------------------------------------------------------------

    def advance(self, data: bytes = b"") -> bool:
        """Go on with the handshake after ``data`` has arrived; returns whether it is done.

        Send what `outgoing` returns then, also if this raises `ProtocolError`. Raises
        `HandshakeRefused` if the other side has too many.
        """
        if process_exit.is_near:
            process_exit.end_thread()
        if not self._has_begun and data:
            self._has_begun = True
            if data[0] not in _FIRST_BYTES:
                raise self._no_tls()
        self._incoming.write(data)
        if not self.has_advanced:
            self._object = self._new_object()
            self.has_advanced = True
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise self._failure(error) from error
        return True

    def _new_object(self) -> ssl.SSLObject:
        try:
            return self._context.wrap_bio(
                self._incoming,
                self._outgoing,
                server_side=self._host is None,
                server_hostname=self._host,
            )
        except ValueError as error:
            raise ProtocolError(f"{self._host!r} is no name that a certificate can have") from error

    def outgoing(self) -> bytes:
        """What the handshake has to send."""
        return self._outgoing.read()

    def _no_tls(self) -> NoTls:
        return NoTls(
            f"{self._remote} does not speak TLS: connect without it, or give the node a directory"
            " with certificates (--security)"
        )

    def closed_early(self) -> DynamoError:
        """The error for a side that closes the connection during the handshake."""
        if not self._has_begun:
            return self._no_tls()
        return NodeUnavailable(f"{self._remote} closed the connection during the TLS handshake")

    @property
    def certificates(self) -> list[bytes]:
        """The other side's certificate as DER, and those up to a trusted authority's.

        Empty if it has shown none.
        """
        if sys.version_info >= (3, 13):
            return self._object.get_verified_chain()
        chain = self._object._sslobj.get_verified_chain()  # type: ignore[attr-defined]
        return [each.public_bytes(_ssl.ENCODING_DER) for each in chain or ()]

    # --- data ------------------------------------------------------------------------------------

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """All that can be read once ``data`` has arrived; ``b""`` if that is no whole record yet.

        Raises `ProtocolError` for what the other side cannot have sent, and for its refusal of our
        certificate: in TLS 1.3 that comes after the handshake.
        """
        if process_exit.is_near:
            process_exit.end_thread()
        incoming, read = self._incoming, self._object.read
        incoming.write(data)
        pieces: list[bytes] = []
        try:
            while not self.has_ended:
                pieces.append(read(RECORD_BYTES))
                self.has_ended = not pieces[-1]
                if not incoming.pending:  # Another `read` would only cost an exception.
                    break
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise self._failure(error) from error
        return b"".join(pieces)  # No copy of a single one.

    def encrypted(self, data: bytes | bytearray | memoryview) -> Iterator[bytes | memoryview]:
        """What to send for ``data``, piece after piece; first what `send_now` has left.

        Raises `NodeUnavailable` if the connection has ended.
        """
        begin, view = 0, memoryview(data)
        if self._unsent:
            yield self._unsent
            begin, self._unsent = 1, memoryview(b"")
        for start in range(begin, len(data), PIECE_BYTES):
            yield self._encrypt(view[start : start + PIECE_BYTES])

    def send_now(self, data: bytes | memoryview, send: Callable[[bytes | memoryview], int]) -> int:
        """Encrypt and ``send`` as much of ``data`` as that takes without waiting; returns how much.

        What was encrypted must be sent, also if ``send`` takes only a part of it. So the last byte
        counts as sent once all is, and the caller goes on with it: here or in `encrypted`. On a
        connection that has ended nothing is sent, and nothing raised.
        """
        done, size_bytes = 0, len(data)
        if self._unsent:
            self._unsent = self._unsent[send(self._unsent) :]
            if self._unsent:
                return 0
            done = 1
        if size_bytes > PIECE_BYTES:
            data = memoryview(data)
        while done < size_bytes:
            try:
                sealed = self._encrypt(data[done : done + PIECE_BYTES])
            except NodeUnavailable:
                return done
            sent = send(sealed)
            if sent < len(sealed):
                self._unsent = memoryview(sealed)[sent:]
                return min(done + PIECE_BYTES, size_bytes) - 1
            done += PIECE_BYTES
        return size_bytes

    @property
    def unsent_bytes(self) -> int:
        """How many encrypted bytes wait for the socket."""
        return len(self._unsent)

    def end(self) -> bytes:
        """What to send before the connection is closed: that nothing more will come."""
        if self._unsent:  # It could not be understood in the middle of a record.
            return b""
        with suppress(ssl.SSLError, ValueError):
            self._object.unwrap()
        return self._outgoing.read()

    def _encrypt(self, data: bytes | memoryview) -> bytes:
        if process_exit.is_near:
            process_exit.end_thread()
        try:
            self._object.write(data)
        except ssl.SSLError as error:  # Of `end`, or of an error while reading.
            raise NodeUnavailable(f"the connection to {self._remote} was lost") from error
        return self._outgoing.read()

    # --- errors ----------------------------------------------------------------------------------

    def _failure(self, error: ssl.SSLError) -> DynamoError:
        if isinstance(error, ssl.SSLCertVerificationError):
            return ProtocolError(self._why_not_trusted(error))
        reason = error.reason or ""
        if "ALERT_INTERNAL_ERROR" in reason:
            return HandshakeRefused(
                f"{self._remote} has too many TLS handshakes to do, or a fault: try again"
            )
        for part, text in _REFUSALS.items():
            if part in reason:
                return ProtocolError(f"{self._remote} refuses the certificate of this side: {text}")
        for part, text in _FAILURES.items():
            if part in reason:
                return ProtocolError(f"{self._remote} {text}")
        words = reason.lower().replace("_", " ") or str(error)
        return ProtocolError(f"TLS with {self._remote} failed: {words}")

    def _why_not_trusted(self, error: ssl.SSLCertVerificationError) -> str:
        whose = f"the certificate of {self._remote}"
        match error.verify_code:
            case 10:
                return f"{whose} has expired: renew it (dyn-cli security renew)"
            case 9:
                return f"{whose} is not valid yet: compare the clocks of both machines"
            case 18 | 19 | 20 | 21:
                return (
                    f"{whose} is from an authority that is unknown here: name its file by tls or"
                    " DYN_TLS, or add it to a node's ca.crt"
                )
            case 26:
                kind = "a client's" if self._host is None else "a node's"
                return f"{whose} is of the wrong kind: its extended key usage does not say {kind}"
            case 62 | 64:
                return (
                    f"{whose} does not name {self._host}: connect by a name that it has, or renew"
                    f" it with that one (dyn-cli security renew DIR --host {self._host})"
                )
        return f"{whose} is not valid: {error.verify_message}"


_REFUSALS = {
    "ALERT_UNKNOWN_CA": "it does not know the authority that has signed it",
    "ALERT_CERTIFICATE_EXPIRED": "it has expired, or is not valid yet; renew it",
    "ALERT_UNSUPPORTED_CERTIFICATE": "it is of the wrong kind",
    "ALERT_CERTIFICATE_REQUIRED": "there is none, and it wants one",
    "ALERT_BAD_CERTIFICATE": "it is not valid there; renew it",
    "ALERT_CERTIFICATE_UNKNOWN": "it is not valid there; renew it",
    "ALERT_CERTIFICATE_REVOKED": "it was revoked",
}
"""What the other side's alert means, by a part of its name."""
_FAILURES = {
    "PROTOCOL_VERSION": "has no version of TLS in common with this side: that takes 1.2 or newer",
    "UNSUPPORTED_PROTOCOL": "speaks a version of TLS that is older than 1.2",
    "NO_SHARED_CIPHER": "has no cipher in common with this side",
    "HANDSHAKE_FAILURE": "refuses the ciphers of this side, or wants a certificate",
    "HTTP_REQUEST": "does not speak TLS, but HTTP",
    "WRONG_VERSION_NUMBER": "does not speak TLS",
}


def accepting_context(certificate: str, key: str, authorities: str) -> ssl.SSLContext:
    """For the side that accepts connections, from three files.

    It asks for the other side's certificate, and does without: others have passwords.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _restrict(context)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 0  # Links live long: nobody resumes a session.
    context.verify_mode = ssl.CERT_OPTIONAL
    _trust(context, authorities)
    show_certificate(context, certificate, key)
    return context


def connecting_context(
    authorities: str | None, certificate: str | None = None, key: str | None = None
) -> ssl.SSLContext:
    """For the side that connects; ``authorities`` None stands for those of the system."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # It checks names and certificates.
    _restrict(context)
    if authorities is None:
        context.load_default_certs()
    else:
        _trust(context, authorities)
    if certificate is not None:
        show_certificate(context, certificate, key)
    return context


def show_certificate(context: ssl.SSLContext, certificate: str, key: str | None = None) -> None:
    """Show the certificate of this PEM file, which also has its key if ``key`` names no other."""
    if not read_objects(Path(certificate), CERTIFICATE).is_plain_pem:
        raise InvalidRequest(
            f"{certificate} must be PEM in UTF-8, with each BEGIN marker on a line of its own"
        )
    context.load_cert_chain(certificate, key, password=_no_password)


def _trust(context: ssl.SSLContext, authorities: str) -> None:
    """Trust every certificate in a PEM or DER file."""
    contents = read_objects(Path(authorities), CERTIFICATE)
    if contents.is_plain_pem:  # Only from a file does OpenSSL read the trust settings of a bundle.
        context.load_verify_locations(cafile=authorities)
    else:
        for each in contents.objects:
            context.load_verify_locations(cadata=each)


def _restrict(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # An authority that another one has signed may be all that is known of both.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False


def _no_password() -> str:
    """Called for a key that has a password: OpenSSL would else ask on the terminal, and wait."""
    raise ValueError("the key has a password: store it without one, in a file of mode 0600")


process_exit.keep_out_of(globals())
