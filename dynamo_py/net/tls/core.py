"""TLS without I/O: bytes in, bytes out. Nodes and all clients use it to encrypt their links.

`TlsSession` is one side of a connection. The code that owns the socket passes received bytes to the
session, and sends the bytes that the session returns:

    advance       Run the next step of the handshake. Repeat until it returns True.
    decrypt       Turn received bytes into plain text.
    encrypted     Encrypt plain text, for a caller that can wait until the socket accepts it.
    send_now      Encrypt and send plain text, for a caller that cannot wait.

The `ssl` module does the cryptography. Its failures are raised as `ProtocolError`, with a message
that says how to fix the problem.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from dynamo_py.errors import DynamoError, InvalidRequest, NodeUnavailable, ProtocolError, with_cause
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.net.tls import exit as process_exit
from dynamo_py.net.tls.security_files import CERTIFICATE, read_objects
from dynamo_py.runtime.observability.shell import command_line
from dynamo_py.wire.reasons.kinds import Cause

HANDSHAKE = 0x16
"""The first byte of every TLS connection. Neither a frame nor an HTTP request starts with it."""
_FIRST_BYTES = (HANDSHAKE, 0x15)
"""The possible first bytes of a TLS server's reply: a handshake record, or an alert."""
REFUSAL = bytes((0x15, 3, 3, 0, 2, 2, 80))
"""The TLS alert ``internal_error``, which a node sends to report `HandshakeRefused`. If the node
just closed the connection, the client would conclude that the node does not support TLS."""
RECORD_BYTES = 16 * 1024
"""Maximum number of plain text bytes in one TLS record."""
PIECE_BYTES = 64 * 1024
"""Data is encrypted in chunks of this size, and each chunk is sent before the next is encrypted.
That avoids holding a 16 MiB value in memory twice."""


class NoTls(ProtocolError):
    """The server does not speak TLS."""


class TlsSession:
    """One side of a TLS connection."""

    def __init__(self, context: ssl.SSLContext, *, remote: str, host: str | None = None) -> None:
        """``remote`` is the other side's address, for use in error messages.

        On the connecting side, ``host`` is the name that the server's certificate must contain. On
        the accepting side, it is None.
        """
        self._context = context
        self._remote = remote
        self._host = host
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._object: ssl.SSLObject
        """Created by the first handshake step, so that a rejected connection never pays for it."""
        self._has_received = host is None
        self.has_advanced = False
        """Whether the first step of the handshake has run."""
        self.has_ended = False
        """Whether the other side has announced the end of its stream."""
        self._unsent = memoryview(b"")
        """Bytes that `send_now` has encrypted, but that the socket has not accepted yet. They
        include the first byte of the caller's next data, because `send_now` reported that byte as
        unsent."""

    # --- the handshake ---------------------------------------------------------------------------

    def advance(self, data: bytes = b"") -> bool:
        """Continue the handshake with the received ``data``, and return whether it is complete.

        Afterwards, send the result of `outgoing`, even if this method raised `ProtocolError`.
        Raises `HandshakeRefused` if the other side is too busy for another handshake.
        """
        # A client's background thread must not enter OpenSSL while the process exits.
        if process_exit.is_near:
            process_exit.end_thread()
        # On the connecting side, the first byte of the reply shows whether the server speaks TLS.
        if not self._has_received and data:
            self._has_received = True
            if data[0] not in _FIRST_BYTES:
                raise self._no_tls("does not speak TLS:")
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
        """Return the handshake bytes that are ready to be sent."""
        return self._outgoing.read()

    def _no_tls(self, finding: str) -> NoTls:
        return NoTls(
            f"{self._remote} {finding} connect without it, or give the node a directory"
            " with certificates (--security)"
        )

    def closed_early(self) -> DynamoError:
        """Return the error to raise if the other side closes the connection during the
        handshake."""
        if not self._has_received:
            return self._no_tls(
                "closed the connection without a reply, and may be stopping."
                " If it does not speak TLS,"
            )
        return NodeUnavailable(f"{self._remote} closed the connection during the TLS handshake")

    @property
    def certificates(self) -> list[bytes]:
        """The other side's verified certificate chain in DER form, up to a trusted CA.

        The list is empty if the other side presented no certificate.
        """
        return self._object.get_verified_chain()

    # --- data ------------------------------------------------------------------------------------

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Add the received ``data``, and return all plain text that is now available.

        The result is ``b""`` if no TLS record is complete yet. Raises `ProtocolError` if the data
        is corrupt or forged, or if the other side rejects this side's certificate. In TLS 1.3, that
        rejection arrives after the handshake.
        """
        # A client's background thread must not enter OpenSSL while the process exits.
        if process_exit.is_near:
            process_exit.end_thread()
        incoming, read = self._incoming, self._object.read
        incoming.write(data)
        pieces: list[bytes] = []
        try:
            while not self.has_ended:
                pieces.append(read(RECORD_BYTES))
                # An empty read means that the other side has sent its close notification.
                self.has_ended = not pieces[-1]
                if not incoming.pending:  # Another `read` would only raise, which is slow.
                    break
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise self._failure(error) from error
        return b"".join(pieces)  # Joining a single piece does not copy it.

    def encrypted(self, data: bytes | bytearray | memoryview) -> Iterator[bytes | memoryview]:
        """Encrypt ``data`` and yield the chunks to send, after any bytes that `send_now` left
        unsent.

        Raises `NodeUnavailable` if the connection has ended.
        """
        begin, view = 0, memoryview(data)
        if self._unsent:
            yield self._unsent
            self._unsent = memoryview(b"")
            begin = 1  # The unsent bytes included the first byte of `data`. See `send_now`.
        for start in range(begin, len(data), PIECE_BYTES):
            yield self._encrypt(view[start : start + PIECE_BYTES])

    def send_now(self, data: bytes | memoryview, send: Callable[[bytes | memoryview], int]) -> int:
        """Encrypt ``data``, and ``send`` as much as possible without waiting.

        Return the number of bytes of ``data`` that count as sent. If the connection has ended, send
        nothing and raise nothing.

        Once a chunk is encrypted, all of it has to be sent, even if ``send`` accepts only a part.
        In that case the session keeps the rest, and reports the chunk's last byte as unsent. The
        caller therefore calls this method or `encrypted` again, starting with that byte, and the
        rest is sent then.
        """
        done, size_bytes = 0, len(data)
        if self._unsent:
            self._unsent = self._unsent[send(self._unsent) :]
            if self._unsent:
                return 0
            done = 1  # The unsent bytes included the first byte of `data`.
        if size_bytes > PIECE_BYTES:
            # Slicing a view into chunks copies nothing.
            data = memoryview(data)
        while done < size_bytes:
            try:
                sealed = self._encrypt(data[done : done + PIECE_BYTES])
            except NodeUnavailable:
                return done
            sent = send(sealed)
            if sent < len(sealed):
                self._unsent = memoryview(sealed)[sent:]
                # Report the chunk's last byte as unsent, so that the caller comes back.
                return min(done + PIECE_BYTES, size_bytes) - 1
            done += PIECE_BYTES
        return size_bytes

    @property
    def unsent_bytes(self) -> int:
        """The number of encrypted bytes that the socket has not accepted yet."""
        return len(self._unsent)

    def end(self) -> bytes:
        """Return the TLS close notification, which should be sent before closing the connection."""
        if self._unsent:  # A notification in the middle of a record would be unreadable.
            return b""
        # `unwrap` writes the notification, and then raises because the reply has not arrived.
        with suppress(ssl.SSLError, ValueError):
            self._object.unwrap()
        return self._outgoing.read()

    def _encrypt(self, data: bytes | memoryview) -> bytes:
        # A client's background thread must not enter OpenSSL while the process exits.
        if process_exit.is_near:
            process_exit.end_thread()
        try:
            self._object.write(data)
        except ssl.SSLError as error:  # `end` was called, or an earlier read has failed.
            raise NodeUnavailable(f"the connection to {self._remote} was lost") from error
        return self._outgoing.read()

    # --- errors ----------------------------------------------------------------------------------

    def _failure(self, error: ssl.SSLError) -> DynamoError:
        """Translate an error of the `ssl` module into an error that says how to fix the problem."""
        if isinstance(error, ssl.SSLCertVerificationError):
            host = self._host if error.verify_code in _HOST_MISMATCHES else None
            failure = ProtocolError(self._why_not_trusted(error))
            if error.verify_code in _UNKNOWN_ISSUERS:
                return with_cause(failure, Cause.UNKNOWN_AUTHORITY)
            return with_cause(failure, Cause.UNTRUSTED_CERTIFICATE, host or "")
        reason = error.reason or ""
        # A node sends this alert if it is too busy for another handshake (see `REFUSAL`).
        if "ALERT_INTERNAL_ERROR" in reason:
            return HandshakeRefused(
                f"{self._remote} has too many TLS handshakes to do, or a fault: try again"
            )
        for part, text in _REFUSALS.items():
            if part in reason:
                problem = f"{self._remote} refuses the certificate of this side: {text}"
                return with_cause(ProtocolError(problem), Cause.CERTIFICATE_REFUSED)
        for part, text in _FAILURES.items():
            if part in reason:
                return ProtocolError(f"{self._remote} {text}")
        words = reason.lower().replace("_", " ") or str(error)
        return ProtocolError(f"TLS with {self._remote} failed: {words}")

    def _why_not_trusted(self, error: ssl.SSLCertVerificationError) -> str:
        whose = f"the certificate of {self._remote}"
        match error.verify_code:  # The numbers of OpenSSL's X509_V_ERR constants.
            case 10:
                # Only the accepting side has no ``_host``. There, the other side may be a client.
                option = ", with --user NAME for a client" if self._host is None else ""
                renew = command_line("security renew", "DIR")
                return f"{whose} has expired: renew it ({renew}{option})"
            case 9:
                return f"{whose} is not valid yet: compare the clocks of both machines"
            case code if code in _UNKNOWN_ISSUERS:
                return (
                    f"{whose} is from an authority that is unknown here: name its file by tls or"
                    " DYN_TLS, or add it to a node's ca.crt"
                )
            case 26:
                kind = "a client's" if self._host is None else "a node's"
                return f"{whose} is of the wrong kind: its extended key usage does not say {kind}"
            case code if code in _HOST_MISMATCHES:
                return (
                    f"{whose} does not name {self._host}: connect by a name that it has, or renew"
                    f" it with that one ({command_line('security renew', 'DIR', host=self._host)})"
                )
        return f"{whose} is not valid: {error.verify_message}"


_HOST_MISMATCHES = (62, 64)
"""OpenSSL's codes for a certificate that lacks the host name or the IP address."""
_UNKNOWN_ISSUERS = (18, 19, 20, 21)
"""OpenSSL's codes for a self-signed certificate or chain, and for an issuer that is not found."""
_REFUSALS = {
    "ALERT_UNKNOWN_CA": "it does not know the authority that has signed it",
    "ALERT_CERTIFICATE_EXPIRED": "it has expired, or is not valid yet; renew it",
    "ALERT_UNSUPPORTED_CERTIFICATE": "it is of the wrong kind",
    "ALERT_CERTIFICATE_REQUIRED": "there is none, and it wants one",
    "ALERT_BAD_CERTIFICATE": "it is not valid there; renew it",
    "ALERT_CERTIFICATE_UNKNOWN": "it is not valid there; renew it",
    "ALERT_CERTIFICATE_REVOKED": "it was revoked",
}
"""Explanations of the alerts that reject a certificate, keyed by a part of the alert's name."""
_FAILURES = {
    "PROTOCOL_VERSION": "has no version of TLS in common with this side: that takes 1.2 or newer",
    "UNSUPPORTED_PROTOCOL": "speaks a version of TLS that is older than 1.2",
    "NO_SHARED_CIPHER": "has no cipher in common with this side",
    "HANDSHAKE_FAILURE": "refuses the ciphers of this side, or wants a certificate",
    "HTTP_REQUEST": "does not speak TLS, but HTTP",
    "WRONG_VERSION_NUMBER": "does not speak TLS",
}


def accepting_context(certificate: str, key: str, authorities: str) -> ssl.SSLContext:
    """Return a server-side TLS context, given the paths of its certificate, key and trusted CAs.

    A client certificate is requested but not required, because clients can also log in with a
    password.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _restrict(context)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 0  # Links are long-lived, so sessions are never resumed.
    context.verify_mode = ssl.CERT_OPTIONAL
    _trust(context, authorities)
    show_certificate(context, certificate, key)
    return context


def connecting_context(
    authorities: str | None, certificate: str | None = None, key: str | None = None
) -> ssl.SSLContext:
    """Return a client-side TLS context. If ``authorities`` is None, trust the system's CAs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # This verifies certificates and host names.
    _restrict(context)
    if authorities is None:
        context.load_default_certs()
    else:
        _trust(context, authorities)
    if certificate is not None:
        show_certificate(context, certificate, key)
    return context


def show_certificate(context: ssl.SSLContext, certificate: str, key: str | None = None) -> None:
    """Make ``context`` present the certificate in the PEM file ``certificate``.

    If ``key`` is None, the same file must also contain the private key.
    """
    if not read_objects(Path(certificate), CERTIFICATE).is_plain_pem:
        raise InvalidRequest(
            f"{certificate} must be PEM in UTF-8, with each BEGIN marker on a line of its own"
        )
    context.load_cert_chain(certificate, key, password=_no_password)


def _trust(context: ssl.SSLContext, authorities: str) -> None:
    """Trust every certificate in a PEM or DER file."""
    contents = read_objects(Path(authorities), CERTIFICATE)
    if contents.is_plain_pem:  # OpenSSL reads a bundle's trust settings only from a file.
        context.load_verify_locations(cafile=authorities)
    else:
        for each in contents.objects:
            context.load_verify_locations(cadata=each)


def _restrict(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Allow an intermediate CA to be trusted on its own, without the CA that signed it.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.hostname_checks_common_name = False


def _no_password() -> str:
    """Reject an encrypted private key. Otherwise OpenSSL would wait for a password on the
    terminal."""
    raise ValueError("the key has a password: store it without one, in a file of mode 0600")


process_exit.keep_out_of(globals())
