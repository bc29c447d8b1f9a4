"""Gives a call that consists of several requests one outcome for all of them.

An error's outcome describes a single request. If a call deletes half of a bucket, or starts a
change and then fails to read its progress, ``not_applied`` is true only of its last request.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from dynamo_py.client.routing.requests import Requests
from dynamo_py.errors import DynamoError, after_earlier_step
from dynamo_py.wire.client.cuts import OpenSnapshot, ReleaseCut, RenewCut, TakeCut
from dynamo_py.wire.messages import Message, changes_state

_ABOUT_CUTS = (TakeCut, OpenSnapshot, RenewCut, ReleaseCut)
"""A cut only serves the reads of its call, so it is not a change that the caller has asked for."""


class _Steps:
    """Forwards everything to a `Requests`, and counts the changes that it sends."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self.changes = 0
        """Number of changes that may have been applied, including unanswered and cancelled ones."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._requests, name)

    async def ask(self, message: Message, *, timeout_s: float) -> Message:
        """See `Asker.ask`."""
        # Count a change before it is sent, so that it also counts if the call is cancelled.
        is_change = changes_state(message) and not isinstance(message, _ABOUT_CUTS)
        if is_change:
            self.changes += 1
        try:
            return await self._requests.ask(message, timeout_s=timeout_s)
        except DynamoError as error:
            if is_change and error.outcome == "not_applied":
                self.changes -= 1
            raise


def has_changed_state(requests: Requests) -> bool:
    """Return whether a change may have been applied through these requests from `as_one_call`."""
    return cast(_Steps, requests).changes > 0


@contextmanager
def as_one_call(requests: Requests) -> Iterator[Requests]:
    """Provide the `Requests` for a block whose error has to cover all of the block's requests."""
    steps = _Steps(requests)
    try:
        yield cast(Requests, steps)
    except DynamoError as error:
        if steps.changes and error.outcome == "not_applied":
            raise after_earlier_step(error) from error.__cause__
        raise
