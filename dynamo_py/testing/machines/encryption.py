"""Certificates for simulated nodes, so that a simulation can use TLS.

OpenSSL takes its random numbers from the real machine, so repeating a run sends different bytes.
The number of bytes stays the same, because the keys are Ed25519 keys, whose signatures have a fixed
length. `WithoutContents` keeps the bytes themselves out of the trace.
"""

from __future__ import annotations

import atexit
import shutil
import tempfile
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from dynamo_py.client.arguments import ClientSecurity, access_of
from dynamo_py.net.security.authority import AUTHORITY_DAYS, Authority
from dynamo_py.net.security.node_names import NODE_NAMES
from dynamo_py.net.security.private_files import write_private

ADMIN = "admin"
NODE_NAME = "spiffe://simulation/node"
NODES_MAX = 24
"""Maximum number of nodes in a run, including former members. The certificate lists them all."""
COPIES_MAX = 30
"""Maximum boot count of a node whose data directory is copied. The name of the copy's machine
contains that count, and the certificate must list the name."""


@cache
def directory() -> Path:
    """Return the directory of keys and certificates that all simulated nodes in this process share.

    The first call creates it, and it is removed when the process exits.
    """
    path = Path(tempfile.mkdtemp(prefix="dynamo-py-"))
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    # OpenSSL checks validity against the real time, not the simulated time.
    # The new directory's modification time is the real time.
    now = datetime.fromtimestamp(path.stat().st_mtime, UTC)
    authority = Authority.create("simulation", now, key=Ed25519PrivateKey.generate())
    names = [f"n{k}" for k in range(1, NODES_MAX + 1)]
    # The certificate lists every host name of a run: nodes, their seed names, and copies.
    in_seeds = [f"{name}.name" for name in names]
    copies = [f"{name}-copy-{boot}" for name in names for boot in range(1, COPIES_MAX + 1)]
    # Make the certificates last as long as the CA, because the simulated time may be years ahead.
    nodes = authority.sign_node(
        "nodes", [*names, *in_seeds, *copies, NODE_NAME], days=AUTHORITY_DAYS
    )
    admin = authority.sign_user(ADMIN, days=AUTHORITY_DAYS)
    write_private(path / "ca.key", authority.key)
    write_private(path / "ca.crt", authority.certificate)
    write_private(path / "tls.crt", nodes.certificate)
    write_private(path / "tls.key", nodes.key)
    write_private(path / "admin.pem", admin.certificate + admin.key)
    (path / "first-admin").write_text(ADMIN, encoding="utf-8")
    (path / NODE_NAMES).write_text(NODE_NAME, encoding="utf-8")
    return path


@cache
def admins_access() -> ClientSecurity:
    """Return the security settings with which the first admin connects to the simulated nodes."""
    return access_of(f"cert:{directory() / 'admin.pem'}", str(directory() / "ca.crt"))
