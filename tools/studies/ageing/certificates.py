"""The nodes' certificates, which expire in simulated time unless they are renewed."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime
from pathlib import Path

from dynamo_py.net.security.authority import Authority
from dynamo_py.net.security.private_files import write_private
from dynamo_py.testing.machines import encryption


class NodeCertificates:
    """A copy of the simulator's certificate directory, with a node certificate of its own."""

    def __init__(self, directory: Path, nodes_max: int) -> None:
        shutil.copytree(encryption.directory(), directory, dirs_exist_ok=True)
        self.directory = directory
        names = [f"n{number}" for number in range(1, nodes_max + 1)]
        self._hosts = [*names, *(f"{name}.name" for name in names), encryption.NODE_NAME]

    def issue(self, expires_s: float) -> None:
        """Replace the nodes' certificate and key. ``expires_s`` counts from 1970."""
        # OpenSSL compares a certificate with the real time, so its validity has to start now.
        now = datetime.now(UTC)
        certificate, key = ((self.directory / name).read_bytes() for name in ("ca.crt", "ca.key"))
        days = (expires_s - now.timestamp()) / 86_400
        signed = Authority.load(certificate, key, now).sign_node("nodes", self._hosts, days=days)
        write_private(self.directory / "tls.crt", signed.certificate)
        write_private(self.directory / "tls.key", signed.key)
