"""Counts the work of the production code, and charges it to the processors of slow hosts.

The production code has no hooks for this, because they would slow down real nodes. `metered` wraps
a few of its methods instead, and only while a host is slow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

from dynamo_py.causality import codec, data_types
from dynamo_py.causality.siblings import Record
from dynamo_py.requests.coordinator.coordinator import Coordinator
from dynamo_py.server.http.serving.server import HttpServer
from dynamo_py.server.http.serving.shedding import Shedding
from dynamo_py.storage.engine import RowPage
from dynamo_py.storage.engines.memory import MemoryEngine
from dynamo_py.testing.machines.processor import Processor
from dynamo_py.wire.frames import Frame, FrameDecoder
from dynamo_py.wire.messages import KINDS

Meter = Callable[[Processor, Sequence[Any], Any], None]
"""Charges a processor for one call, given its positional arguments and its result."""


@cache
def _unit_of(number: int) -> str:
    is_from_client = number in KINDS and ".wire.client." in KINDS[number].__module__
    return "client message" if is_from_client else "peer message"


def _frames(processor: Processor, arguments: Sequence[Any], frames: Sequence[Frame]) -> None:
    for frame in frames:
        processor.charge(_unit_of(frame.number))


def _batch(processor: Processor, arguments: Sequence[Any], unbatched: Sized) -> None:
    _, requests, *_ = arguments
    processor.charge("batch")
    processor.charge("batched request", len(requests) - len(unbatched))
    for callback in processor.on_batch:
        callback()


def _merge(processor: Processor, records: Sequence[Record], merged: Record) -> None:
    # Equal records and strong records are not merged write by write.
    if all(merged is not each for each in records):
        sizes = (len(each.siblings) + len(each.retired) + len(each.superseded) for each in records)
        processor.charge("merged write", sum(sizes))


def _page(processor: Processor, arguments: Sequence[Any], page: RowPage) -> None:
    processor.charge("row read", 1 + len(page.rows))


def _per_call(unit: str) -> Meter:
    return lambda processor, arguments, result: processor.charge(unit)


def _per_item(unit: str) -> Meter:
    """Return a meter that charges for the length of the last argument."""
    return lambda processor, arguments, result: processor.charge(unit, len(arguments[-1]))


_METHODS: tuple[tuple[type, str, Meter], ...] = (
    (FrameDecoder, "feed", _frames),
    (HttpServer, "_respond", _per_call("http request")),
    (Shedding, "_reject", _per_call("http rejection")),
    (Coordinator, "begin", _batch),
    (Record, "merge", _merge),
    (MemoryEngine, "get", _per_call("row read")),
    (MemoryEngine, "get_records", _per_item("row read")),
    (MemoryEngine, "scan", _page),
    (MemoryEngine, "apply", _per_item("row written")),
)
_DECODERS = (
    (codec, "_records", "record byte"),
    (codec, "_records_with_fields", "record byte"),
    (data_types, "_states", "crdt byte"),
)
"""The functions that use these decoders cannot be wrapped, because modules import them by name."""


@contextmanager
def metered(current_processor: Callable[[], Processor | None]) -> Iterator[None]:
    """Charge work to ``current_processor()``, unless that is None, while the body runs."""

    def wrap(function: Callable[..., Any], meter: Meter) -> Callable[..., Any]:
        def charged(*arguments: Any, **options: Any) -> Any:
            result = function(*arguments, **options)
            if (processor := current_processor()) is not None:
                meter(processor, arguments, result)
            return result

        return charged

    with ExitStack() as stack:
        for owner, name, meter in _METHODS:
            method = getattr(owner, name)
            stack.callback(setattr, owner, name, method)
            setattr(owner, name, wrap(method, meter))
        for module, name, unit in _DECODERS:
            decoder = getattr(module, name)
            stack.callback(setattr, module, name, decoder)
            setattr(module, name, SimpleNamespace(decode=wrap(decoder.decode, _per_item(unit))))
        yield
