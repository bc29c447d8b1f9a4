"""Runs the blocking cache operations on a simulated store."""

from __future__ import annotations

import pickle
import queue
import threading

from dynamo_py.caches.entries import CacheEntries
from dynamo_py.sync import Store


class SimulatedCache:
    """Runs each call in a thread that takes strict turns with the simulation. For one task."""

    def __init__(self, store, bucket: str) -> None:
        self._steps, self._results = queue.SimpleQueue(), queue.SimpleQueue()
        self._entries = CacheEntries(
            Store(store, self), bucket, dumps=pickle.dumps, loads=pickle.loads, access={}
        )

    def run(self, request):
        """Have the simulation await ``request``. The blocking store calls this in the thread."""
        self._steps.put(("await", request))
        return _unwrapped(*self._results.get())

    async def call(self, function):
        """Return the result of ``function``, which receives the `CacheEntries`."""

        def work():
            try:
                self._steps.put(("return", function(self._entries)))
            except Exception as error:
                self._steps.put(("raise", error))

        threading.Thread(target=work, daemon=True).start()
        while (step := self._steps.get())[0] == "await":
            try:
                self._results.put(("return", await step[1]))
            except Exception as error:
                self._results.put(("raise", error))
        return _unwrapped(*step)


def _unwrapped(kind, outcome):
    if kind == "raise":
        raise outcome
    return outcome
