"""Event callbacks, with which a component of a node notifies components that are created later."""

from __future__ import annotations

from collections.abc import Callable


class Subscribers[**P]:
    """The callbacks for one kind of event. A callback is never replaced or removed."""

    __slots__ = ("_calls",)

    def __init__(self) -> None:
        self._calls: list[Callable[P, object]] = []

    def subscribe(self, call: Callable[P, object]) -> None:
        """Register ``call`` to be called for every future event."""
        self._calls.append(call)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call all subscribers, in the order in which they subscribed."""
        for call in self._calls:
            call(*args, **kwargs)
