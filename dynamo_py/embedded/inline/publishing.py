"""The node's part in inline reads: it admits readers only while a record alone decides a get."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from dynamo_py.cluster.view import ClusterView
from dynamo_py.config import NodeConfig
from dynamo_py.embedded.inline.interpreter_lock import serving
from dynamo_py.embedded.inline.sources import DirectorySource, MemorySource, RecordSource
from dynamo_py.node.node import Node
from dynamo_py.runtime.loop.event_loop import event_loop
from dynamo_py.runtime.observability.log import get_logger
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engine import Engine
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.storage.inline_reads.publisher import IndexPublisher

log = get_logger("dynamo_py.embedded.inline.publishing")


def _allows_inline_reads(config: NodeConfig) -> bool:
    """Return False if peers may have newer records, or if ``/metrics`` must count all gets."""
    return config.peer_listen is None and config.http_listen is None


@contextmanager
def indexing(config: NodeConfig, engine: Engine) -> Iterator[IndexPublisher | None]:
    """Maintain the index of an engine's log during the block, which must enclose the node's run.

    Provides None if the settings rule out inline reads, or if the index cannot be created.
    """
    with ExitStack() as opened:
        publisher = None
        if _allows_inline_reads(config) and isinstance(engine, LoggedEngine):
            try:
                publisher = IndexPublisher(Path(config.data_dir, DATABASE_FILE))
            except OSError as error:  # A store on a full disk must open, so that keys can go.
                log.warning("gets are slow until the store is opened again", reason=str(error))
            else:
                opened.enter_context(closing(publisher))
                opened.enter_context(engine.observed_by(publisher))
        yield publisher


@contextmanager
def admitting(node: Node, publisher: IndexPublisher | MemorySource) -> Iterator[None]:
    """During the block, admit inline readers whenever the node's state allows that."""
    is_open = True

    def update(*event: object) -> None:
        publisher.admit(node.view.client_digest if is_open and _is_ordinary(node) else None)

    publisher.describe(node.view.name_of(node.view.me), node.view.ring.partitions)
    node.in_sync_replicas.on_in_sync.subscribe(update)
    node.in_sync_replicas.on_doubt.subscribe(update)
    node.membership.observe(update)
    try:
        with serving(event_loop().phases):
            yield
    finally:
        is_open = False
        update()


@contextmanager
def own_source(node: Node) -> Iterator[RecordSource | None]:
    """Provide the source for the clients of an unshared node, if its settings allow one."""
    engine = node.committer.engine
    if not _allows_inline_reads(node.config):
        yield None
    elif isinstance(engine, MemoryEngine):
        in_memory = MemorySource(engine, node.environment.clock.wall_ms)
        with admitting(node, in_memory):
            yield in_memory
    else:
        with closing(DirectorySource(Path(node.config.data_dir))) as on_disk:
            yield on_disk


def _is_ordinary(node: Node) -> bool:
    """Return whether the node would answer each default get with just its own record."""
    view = node.view
    return (
        view.is_single_node
        and not (view.remote or view.drained or view.why_closed or view.hinted)
        and len(node.in_sync_replicas.voting()) == view.ring.partitions
        and not (node.is_damaged or node.replica.hints.may_hold_any)
        and not _needs_several_replicas(view)
    )


def _needs_several_replicas(view: ClusterView) -> bool:
    """Return whether some bucket has a read quorum for which the node would reject a get."""
    replicas = view.standalone_replicas or 1
    return any(max(each.r, each.pr) > replicas for each in view.buckets.all_properties())
