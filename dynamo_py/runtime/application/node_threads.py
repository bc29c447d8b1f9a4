"""Marks the threads that work for an embedded node, and keeps finalizers out of them.

Python collects garbage in whichever thread happens to allocate. In a node's thread, a ``__del__``
method or a weakref callback that uses the store would wait for itself. A collection cannot be
refused, so this module makes it find nothing:

1. When a collection starts in a node's thread, a list takes a reference to each candidate.
2. When the collection stops, the list is emptied.
3. Another thread repeats the collection, and runs the finalizers.

No Python code may run between the first two steps, because other threads must not see the extra
references: Python fails to resize a tuple under construction that has one. So the steps need the
GIL, a generational collector, and a thread without a tracer. Otherwise they are skipped, and such a
finalizer's request fails immediately.
"""

from __future__ import annotations

import gc
import operator
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Literal, ParamSpec, TypeVar

from dynamo_py.runtime.application.errands import Errands
from dynamo_py.runtime.loop.garbage import HAS_GENERATIONS

P = ParamSpec("P")
T = TypeVar("T")
_Phase = Literal["start", "stop"]

REPEAT_AFTER_S = 0.05
"""Delay before a collection is repeated. All collections within this time are repeated as one."""
_OLDEST = 2


class _ThisThread(threading.local):
    serves_node = False
    """Whether an embedded node may wait for this thread, so it must not run application code."""


this_thread = _ThisThread()


@contextmanager
def serving_node() -> Iterator[None]:
    """Mark the current thread as a node's during the block."""
    # The incremental collector of some releases of Python 3.14 has no third threshold.
    if _last not in gc.callbacks and HAS_GENERATIONS and gc.get_threshold()[_OLDEST]:
        gc.callbacks[:] = [_first, *gc.callbacks, _last]
    before = this_thread.serves_node, _first.function, _last.function
    this_thread.serves_node, _first.function, _last.function = True, _drop_candidates, _postpone
    try:
        yield
    finally:
        this_thread.serves_node, _first.function, _last.function = before


def for_node(work: Callable[P, T]) -> Callable[P, T]:
    """Return a function that runs ``work`` within `serving_node`.

    Its thread also postpones collections afterwards, because a node may already be waiting for a
    worker thread that is between two jobs.
    """

    def marked(*arguments: P.args, **options: P.kwargs) -> T:
        _first.function, _last.function = _drop_candidates, _postpone
        with serving_node():
            return work(*arguments, **options)

    return marked


class _Callback(threading.local):
    """An entry of `gc.callbacks` that calls the current thread's `function`.

    In the application's threads, it runs no Python code. Otherwise, a Ctrl-C during a collection
    would be raised inside the callback, where Python ignores exceptions.
    """

    function: Callable[[_Phase, dict[str, int]], object] = operator.is_  # This has no effect.
    __call__ = property(operator.attrgetter("function"))


class _Candidates(list[object]):
    stop = property(list.clear)


_first, _last = _Callback(), _Callback()
_candidates = _Candidates()
_drop_candidates = partial(getattr, _candidates)
"""A callback without Python code. In the phase "stop", it reads the property of that name."""
_postponed: set[int] = set()
"""The generations whose collections have to be repeated."""
_collector = Errands("dynamo_py garbage")


def _postpone(phase: _Phase, info: dict[str, int]) -> None:
    global _candidates
    if gc.callbacks[-1] is not _last:
        # Move behind the callbacks that were added since. Python's loop over the list then calls
        # this function again, but skips the callback that takes its place.
        position = gc.callbacks.index(_last)
        gc.callbacks.append(gc.callbacks.pop(position))
        gc.callbacks[position](phase, info)
    elif phase == "start":
        if sys.gettrace() is None and sys.getprofile() is None:
            # Python may switch threads after a call, but not after an operator.
            _candidates += map(gc.get_objects, range(info["generation"] + 1))
    else:
        _postponed.add(info["generation"])
        if len(_collector) < 2:  # The first call may already have made its collection.
            _collector.add(_repeat)


def _repeat() -> None:
    threading.Event().wait(REPEAT_AFTER_S)
    if _postponed:
        # The youngest objects have meanwhile moved to generation 1. Garbage that has reached the
        # oldest generation waits until Python schedules a full collection, which is expensive.
        generation = max(1, *_postponed)
        _postponed.clear()
        if gc.isenabled():
            gc.collect(generation)
