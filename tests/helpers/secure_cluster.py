"""An in-process cluster with certificates and a first admin."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import trio
from cryptography import x509

import dynamo_py
from certificates import HOSTS, new_authority, write_node, write_pair
from dyn_cli.security.files import SecurityFiles
from dynamo_py.client.bucket import Store
from dynamo_py.config import SecurityConfig
from dynamo_py.net.security.authority import DAYS, Authority
from dynamo_py.net.security.node_keys import REVOKED
from dynamo_py.net.security.node_names import NODE_NAMES

CARTS = b"carts\0alice"


class Secure:
    """A cluster whose nodes have certificates."""

    def __init__(self, make_cluster, directory: Path, *, days: float = DAYS) -> None:
        """With nodes' certificates for so many days."""
        authority = self._authority = new_authority()
        signed = authority.sign_node("nodes", HOSTS, days=days)
        files = self.files = write_node(directory / "files", authority, signed)
        (files / "first-admin").write_text("root\n")
        self._tls = str(files / "ca.crt")
        self._admin = authority.sign_user("root")
        self._root = f"cert:{write_pair(directory / 'root.pem', self._admin)}"
        self.cluster = make_cluster(security=SecurityConfig(directory=str(files)))

    @asynccontextmanager
    async def admin_at(self, name: str) -> AsyncIterator[Store]:
        """The first admin, connected to one node."""
        address = self.cluster.runs[name].addresses["client"]
        async with dynamo_py.connect(address, tls=self._tls, credential=self._root) as store:
            yield store

    def renew(self) -> None:
        """Give all nodes another certificate."""
        write_node(self.files, self._authority)

    def revoke_admin(self) -> None:
        """Revoke the first admin's certificate on all nodes."""
        certificate = x509.load_pem_x509_certificate(self._admin.certificate)
        (self.files / REVOKED).write_bytes(self._authority.revoke(certificate, None))

    def use_authority_of(self, made: SecurityFiles) -> None:
        """Let in whom the authority there has signed, and have it sign for nodes without a name."""
        known, key = (made.directory / name for name in ("ca.crt", "ca.key"))
        authority = Authority.load(known.read_bytes(), key.read_bytes(), datetime.now(UTC))
        write_node(made.nodes, authority, authority.sign_node("nodes", HOSTS[:-1]))
        (made.nodes / NODE_NAMES).unlink()
        self._tls, self._root = str(known), f"cert:{made.admin}"

    @asynccontextmanager
    async def puts(self) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Puts one after the other, of which none may fail; yields what waits for further ones."""
        count = 0

        async def put(store: Store) -> None:
            nonlocal count
            while True:
                await store.bucket("b").overwrite("k", b"v")
                count += 1

        async def wait_for_more() -> None:
            before = count
            await self.cluster.wait_for(lambda: count > before + 50)

        async with self.admin_at("n1") as store, trio.open_nursery() as nursery:
            nursery.start_soon(put, store)
            yield wait_for_more
            nursery.cancel_scope.cancel()

    def may_write(self) -> list[bool]:
        """Whether ann may write to `carts`, as each node that runs sees it."""
        rights = [node.access_control.users.now.rights("ann") for node in self.cluster.nodes]
        return [CARTS.startswith(each.write) for each in rights]
