"""A store with prepared answers, which commands use in place of a cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing


class FakeAdmin:
    """Returns prepared answers, and records what it was asked.

    Each method has a list of answers. They are given in turn, and the last one again and again.
    Exceptions are raised.
    """

    def __init__(self) -> None:
        self.answers: dict[str, list[Any]] = {"ring": [SimpleNamespace(nodes=[])]}
        self.asked: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []

    def __getattr__(self, name: str) -> Any:
        async def ask(*arguments: Any, **named: Any) -> Any:
            await trio.lowlevel.checkpoint()
            named.pop("timeout", None)
            self.asked.append((name, arguments, named))
            queued = self.answers[name]
            answer = queued.pop(0) if len(queued) > 1 else queued[0]
            if isinstance(answer, Exception):
                raise answer
            return answer

        return ask


class NoConnection:
    """Stands for `StoreClient`: runs what commands ask of a store that needs no connection."""

    def __init__(self, *_: object, **__: object) -> None:
        self.monotonic = time.monotonic
        self.runtime = self

    def connect(self, timeout_s: float) -> None:
        """Nothing to connect to."""

    def run_within(self, timeout_s: float, task: Any) -> Any:
        async def run() -> Any:
            return await task

        return trio.run(run)

    def close(self) -> None:
        """Nothing to close."""


@pytest.fixture
def use_store(monkeypatch: pytest.MonkeyPatch) -> Callable[[object], None]:
    """Make commands connect to this object, by a clock that jumps over waits."""
    run = trio.run

    def run_without_waiting(*arguments: Any) -> Any:
        return run(*arguments, clock=trio.testing.MockClock(autojump_threshold=0))

    def use(store: object) -> None:
        @asynccontextmanager
        async def connect(*addresses: str, **named: Any) -> Any:
            await trio.lowlevel.checkpoint()
            yield SimpleNamespace(low_level=SimpleNamespace(requests=NoConnection()))

        monkeypatch.setattr("dynamo_py.client.connecting.connect", connect)
        monkeypatch.setattr("dynamo_py.client.transport.client.StoreClient", NoConnection)
        monkeypatch.setattr("dynamo_py.client.bucket.Store", lambda requests: store)
        monkeypatch.setattr(trio, "run", run_without_waiting)

    return use


@pytest.fixture
def admin(use_store: Callable[[object], None]) -> FakeAdmin:
    """The `Store.admin` that commands ask."""
    fake = FakeAdmin()
    use_store(SimpleNamespace(admin=fake))
    return fake
