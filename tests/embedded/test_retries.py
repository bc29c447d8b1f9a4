"""A single node decides the outcome of a retried write, as it must after a takeover."""

from __future__ import annotations

import pytest

from dynamo_py import Store, open_node
from dynamo_py.client.routing.attempts import as_attempt, concluded
from dynamo_py.embedded import EmbeddedRequests
from dynamo_py.errors import DynamoError
from dynamo_py.wire.client.values import Put

OTHER_WRITES = 20
"""More writes than the recent attempts that a record remembers."""


class LosesFirstAttempt(EmbeddedRequests):
    """Loses the first put or its reply. Another client writes before the put is retried."""

    def __init__(self, node, *, is_applied, meanwhile):
        super().__init__(node)
        self._is_applied, self._meanwhile = is_applied, meanwhile
        self.writes = type(node.writes)(self.write_id, self.monotonic)

    async def ask(self, message, *, timeout_s):
        if not isinstance(message, Put) or self._meanwhile is None:
            return await super().ask(message, timeout_s=timeout_s)
        if self._is_applied:
            await super().ask(message, timeout_s=timeout_s)
        meanwhile, self._meanwhile = self._meanwhile, None
        for _ in range(OTHER_WRITES):
            await meanwhile()
        try:
            return await super().ask(as_attempt(message, 1, 1.0), timeout_s=timeout_s)
        except DynamoError as error:
            raise concluded(error, message, 1) from None


async def add_to_counter(store: Store) -> int:
    return await store.bucket("b").counter("k").add(1)


async def add_by_update(store: Store) -> int:
    numbers = store.bucket("b", codec="json")
    await numbers.update("k", lambda number: (number or 0) + 1)
    return (await numbers.get("k")).one()


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("add", [add_to_counter, add_by_update])
async def test_a_retried_addition_counts_exactly_once(add, is_applied):
    async with open_node(None) as node:
        await add(node.store)
        requests = LosesFirstAttempt(
            node.node, is_applied=is_applied, meanwhile=lambda: add(node.store)
        )
        assert await add(Store(requests)) == 1 + OTHER_WRITES + 1


@pytest.mark.parametrize(("is_applied", "expected"), [(False, b"retried"), (True, b"other")])
async def test_a_retried_overwrite_is_applied_exactly_once(is_applied, expected):
    async with open_node(None) as node:
        bucket = node.store.bucket("b")
        requests = LosesFirstAttempt(
            node.node, is_applied=is_applied, meanwhile=lambda: bucket.overwrite("k", b"other")
        )
        done = await Store(requests).bucket("b").overwrite("k", b"retried")
        assert (await bucket.get("k")).one() == expected
        # The context must not cover a later value, which the client has never seen.
        assert (await bucket.put("k", b"next", context=done)).siblings_count == 1 + is_applied
