"""TLS for the sync, asyncio and trio clients: verifies nodes and presents a user's certificate."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from pathlib import Path

from dynamo_py.errors import InvalidRequest
from dynamo_py.net.security.private_files import check_is_private
from dynamo_py.net.tcp.sockets import split_address
from dynamo_py.net.tls.core import TlsSession, connecting_context, show_certificate

_NAME_AUTHORITIES = "name the file with the authorities of the nodes, ca.crt"
_NEEDS_BOTH = "it must have a certificate and its key, in PEM form"


class ClientTls:
    """Creates the TLS sessions of one client, and reloads certificate files when they change."""

    def __init__(
        self, trusted: str | ssl.SSLContext | None, certificate: str | None = None
    ) -> None:
        """``trusted`` is a PEM file with the nodes' CA certificates, or None for the system's CAs.

        ``certificate`` is a PEM file with the user's certificate and key. Raises `InvalidRequest`
        if a file cannot be used.
        """
        # No shell expands a "~" inside a URL or after "cert:".
        trusted = os.path.expanduser(trusted) if isinstance(trusted, str) else trusted
        certificate = certificate and os.path.expanduser(certificate)
        self._trusted = trusted
        self._certificate = certificate
        self._files = [each for each in (trusted, certificate) if isinstance(each, str)]
        self._stamps = self._file_stamps()
        self._context = self._read()

    def session(self, address: str) -> TlsSession:
        """Return a new TLS session for a connection to the node at ``host:port``."""
        with suppress(InvalidRequest):  # While files are being replaced, keep the previous ones.
            if (stamps := self._file_stamps()) != self._stamps:
                self._context, self._stamps = self._read(), stamps
        return TlsSession(self._context, remote=address, host=split_address(address)[0])

    def absolute_paths(self) -> tuple[str | None, str | None]:
        """Return the arguments with which another process can create an equal `ClientTls`."""
        if isinstance(self._trusted, ssl.SSLContext):
            raise InvalidRequest(
                "an ssl.SSLContext cannot be sent to another process: connect with the path of the"
                ' CA file as tls=, and pass a client certificate as credential="cert:FILE.pem"'
            )
        return _absolute(self._trusted), _absolute(self._certificate)

    def _file_stamps(self) -> list[tuple[int, int]]:
        """Return the inode and the modification time of each file, which reveal a replacement."""
        stamps = []
        for file in self._files:
            try:
                status = Path(file).stat()
            except OSError as error:
                what = "tls" if file is self._trusted else "credential"
                reason = (error.strerror or "").lower()
                raise InvalidRequest(f"{what}: {file}: {reason}") from error
            stamps.append((status.st_ino, status.st_mtime_ns))
        return stamps

    def _read(self) -> ssl.SSLContext:
        """Load the CA file and the user's certificate into a context, or raise `InvalidRequest`."""
        context, certificate = self._trusted, self._certificate
        if not isinstance(context, ssl.SSLContext):
            try:
                context = connecting_context(context)
            except InvalidRequest as error:
                raise InvalidRequest(f"tls: {error.message}: {_NAME_AUTHORITIES}") from error
            except OSError as error:  # Includes `ssl.SSLError`.
                raise InvalidRequest(
                    f"tls: {self._trusted}: {_reason(error)}: {_NAME_AUTHORITIES}"
                ) from error
        if certificate is not None:
            try:
                show_certificate(context, certificate)
            except InvalidRequest as error:
                raise InvalidRequest(
                    f"credential: {certificate} cannot be used: {_NEEDS_BOTH} ({error.message})"
                ) from error
            except (OSError, ValueError) as error:
                why = _reason(error)
                if "pem lib" in why:  # OpenSSL gives no better reason.
                    why = _NEEDS_BOTH
                raise InvalidRequest(f"credential: {certificate} cannot be used: {why}") from error
            check_is_private(Path(certificate))
        return context


def _absolute(file: str | None) -> str | None:
    return str(Path(file).absolute()) if file else file


def _reason(error: Exception) -> str:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
    return str(reason).lower().replace("_", " ")
