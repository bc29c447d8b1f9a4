"""How a part of a node tells others of an event, though they are constructed after it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

P = ParamSpec("P")


class Subscribers(Generic[P]):
    """The calls for one kind of event. None is ever replaced or removed."""

    __slots__ = ("_calls",)

    def __init__(self) -> None:
        self._calls: list[Callable[P, object]] = []

    def subscribe(self, call: Callable[P, object]) -> None:
        """Have ``call`` called with each further event."""
        self._calls.append(call)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call each subscriber, in the order in which they have subscribed."""
        for call in self._calls:
            call(*args, **kwargs)
