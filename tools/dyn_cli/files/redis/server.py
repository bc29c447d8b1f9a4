"""Lists the keys of a Redis or Valkey database, or of every shard of a Redis cluster.

SCAN is guaranteed to return every key that stays on the server for the whole scan. That guarantee
does not hold if the server restarts or if hash slots move between shards. An import therefore
resumes only if neither has happened since the earlier run, and an import from a cluster ends by
checking that no slot has moved.
"""

from __future__ import annotations

from collections.abc import Iterator
from secrets import token_hex
from typing import Any, NamedTuple

from dyn_cli.files.paging import Page, SourceKey, rows_of
from dyn_cli.files.redis.link import ErrorReply, RedisLink, connection_options
from dyn_cli.files.redis.values import ValueReader
from dyn_cli.files.rows import SourceRow
from dyn_cli.framework.failures import Refused

PAGE_KEYS = 500
SLOTS = 16_384


class _Node(NamedTuple):
    """A node of a Redis cluster, parsed from one line of the reply to CLUSTER NODES."""

    id: str
    ip: str
    hostname: str
    port: int
    is_myself: bool
    slots: tuple[str, ...]
    """The node's hash slots, as numbers and ranges. A migrating slot has an extra entry in
    brackets."""

    @property
    def slot_count(self) -> int:
        ranges = (each.split("-") for each in self.slots if not each.startswith("["))
        return sum(int(ends[-1]) - int(ends[0]) + 1 for ends in ranges)

    @property
    def is_migrating(self) -> bool:
        return any(each.startswith("[") for each in self.slots)


class _Shard(NamedTuple):
    """A Redis server whose keys are scanned."""

    link: RedisLink
    node: _Node | None
    """The server's own entry in CLUSTER NODES at the start of the import, or None if
    unavailable."""


class RedisServer:
    """A Redis database or cluster as a source of rows for an import."""

    def __init__(self, url: str) -> None:
        """Connect to the server at ``url`` and, in cluster mode, to every shard.

        Raises `Refused` if the server does not respond or rejects the credentials.
        """
        options = connection_options(url)
        self.name = f"redis-{options['host']}-{options['port']}-{options['db']}"
        """A name for the source in messages and file names. It does not contain the password."""
        self._seed = RedisLink(options)
        self._shards: list[_Shard] = []
        self._gaps: list[SourceKey] = []
        """Reports about the parts of a cluster that cannot be read."""
        try:
            if self._seed.is_in_cluster():
                self._connect_to_shards(options)
            else:
                self._shards.append(_Shard(self._seed, None))
        except Refused:
            self.close()
            raise
        # Without a run ID, a restart cannot be detected, so use a random ID to prevent resuming.
        self.id = [
            (link.run_id or token_hex(8), node and node.slots) for link, node in self._shards
        ]
        """Identifies the servers' state. Two runs have the same ID only if the first run's SCAN
        cursors are still valid in the second."""

    def close(self) -> None:
        """Close all connections."""
        for link in (self._seed, *(shard.link for shard in self._shards)):
            link.close()

    def buckets(self) -> set[str]:
        """Return an empty set, because Redis has no buckets."""
        return set()

    def rows(self, end: int | str, line: int) -> Iterator[SourceRow]:
        """Yield a row for each key after the position ``end``, which is 0 to start from the
        beginning."""
        first, cursor = map(int, end.split(":")) if isinstance(end, str) else (0, 0)
        return rows_of(self._pages(first, cursor), line)

    def _pages(self, first: int, cursor: int) -> Iterator[Page]:
        """Yield pages of keys, starting at ``cursor`` in the shard with index ``first``.

        A position has the form ``SHARD_INDEX:CURSOR``. The index after the last shard stands for
        the final page, which reports unreadable shards and moved slots.
        """
        for index, (link, _) in enumerate(self._shards[first:], first):
            reader = ValueReader(link)
            while True:
                (reply,) = link.ask(("SCAN", cursor, "COUNT", PAGE_KEYS))
                if isinstance(reply, ErrorReply):
                    raise Refused(f"{link.address} cannot list its keys: {reply.text}")
                cursor = int(reply[0])  # 0 means that the shard is complete.
                # SCAN may return a key more than once.
                names = list(dict.fromkeys(reply[1]))
                next_shard = index if cursor else index + 1
                yield reader.read(names), f"{next_shard}:{cursor}"
                if not cursor:
                    break
        if first <= len(self._shards):
            yield [*self._gaps, *self._moved_slots()], f"{len(self._shards) + 1}:0"

    # --- clusters ---------------------------------------------------------------------------------

    def _connect_to_shards(self, options: dict[str, Any]) -> None:
        """Connect to every node of the cluster that owns hash slots.

        A shard that cannot be reached, or slots without an owner, do not stop the import. They are
        added to ``_gaps``, which the import reports as rejected rows. ``_seed`` is the server in
        the URL.
        """
        nodes = _nodes_of(self._seed)
        if nodes is None:
            self._shards.append(_Shard(self._seed, None))
            reason = (
                "only this shard of the cluster was read, because the user of Redis may not list"
                " the others: grant +cluster|nodes"
            )
            self._gaps.append(SourceKey(self._seed.address.encode(), reason))
            return
        slot_count = 0
        for node in sorted(each for each in nodes if each.slots):
            # redis-py sets a connection class for a rediss:// URL. With TLS, prefer the host name,
            # because certificates name the host and not its IP address.
            is_tls = "connection_class" in options
            announced = node.hostname if is_tls and node.hostname else node.ip
            host = announced or options["host"]
            try:
                shard = self._shard(node, options | {"host": host, "port": node.port})
            except Refused as error:
                reason = f"a shard of the cluster cannot be read: {str(error).partition(';')[0]}"
                self._gaps.append(SourceKey(f"{host}:{node.port}".encode(), reason))
                # Count its slots anyway, so that the check below does not report them again.
                slot_count += node.slot_count
            else:
                self._shards.append(shard)
                slot_count += (shard.node or node).slot_count
        if slot_count != SLOTS:
            reason = f"the shards of the cluster have {slot_count} of {SLOTS} slots"
            self._gaps.append(SourceKey(self._seed.address.encode(), reason))

    def _shard(self, node: _Node, options: dict[str, Any]) -> _Shard:
        """Connect to ``node``. Raises `Refused` if it does not answer, or another node does."""
        if node.is_myself:  # Reuse the URL: the announced address may be unreachable.
            return _Shard(self._seed, node)
        link = RedisLink(options)
        own = _own_node(link)
        # Behind NAT, the announced address may lead to a different server.
        if own is None or own.id != node.id:
            link.close()
            raise Refused(f"{link.address} does not identify itself as node {node.id}")
        return _Shard(link, own)

    def _moved_slots(self) -> Iterator[SourceKey]:
        """Yield one report if any shard's hash slots may have changed since the import started."""
        for link, before in self._shards:
            if before is None:
                continue
            after = _own_node(link)
            if before.is_migrating or after is None or after.slots != before.slots:
                yield SourceKey(
                    link.address.encode(),
                    "slots of the cluster moved during the import, so keys may be missing: import"
                    " again after the resharding or failover",
                )
                return


def _nodes_of(link: RedisLink) -> list[_Node] | None:
    """Return the nodes of a server's cluster, or None if the server does not list them."""
    (reply,) = link.ask(("CLUSTER", "NODES"))
    if not isinstance(reply, bytes):
        return None
    nodes = []
    for line in reply.decode(errors="replace").splitlines():
        # ID IP:PORT@BUS_PORT[,HOSTNAME] FLAGS PRIMARY PING PONG EPOCH LINK_STATE SLOT...
        node_id, addresses, flags, *rest = line.split()
        address, _, names = addresses.partition(",")
        ip, _, port = address.partition("@")[0].rpartition(":")
        hostname = names.partition(",")[0]
        is_myself = "myself" in flags.split(",")
        slots = tuple(rest[5:])
        nodes.append(_Node(node_id, ip, hostname, int(port), is_myself, slots))
    return nodes


def _own_node(link: RedisLink) -> _Node | None:
    return next((node for node in _nodes_of(link) or () if node.is_myself), None)
