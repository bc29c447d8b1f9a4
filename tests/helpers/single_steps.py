"""One write or one merge, for tests that need no batch."""

from __future__ import annotations

from dynamo_py.errors import DynamoError, StorageError
from dynamo_py.storage.replica.replica import Replica
from dynamo_py.storage.replica.store import OnCommit
from dynamo_py.storage.replica.writes import Write, Written
from dynamo_py.wire.peer.replicas import ReplicaPut


def ignore(error: StorageError | None) -> None:
    """Nobody waits for the commit."""


def write_one(
    replica: Replica,
    partition: int,
    key: bytes,
    write: Write,
    *,
    hinted_for: bytes | None = None,
    on_commit: OnCommit = ignore,
) -> Written:
    """As `Replica.write` for one write; raises what refuses it."""
    (written,) = replica.write([(partition, key, write)], on_commit, hinted_for=hinted_for)
    if isinstance(written, DynamoError):
        raise written
    return written


def merge_one(
    replica: Replica,
    partition: int,
    key: bytes,
    encoded: bytes,
    *,
    hinted_for: bytes | None = None,
    on_commit: OnCommit = ignore,
    base: int = 0,
) -> None:
    """As `Replica.merge` for one record."""
    replica.merge([ReplicaPut(partition, key, 0, encoded, hinted_for, base)], on_commit)
