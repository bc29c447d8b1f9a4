"""Helpers for tests of the change feed."""

from __future__ import annotations

from types import SimpleNamespace

from dynamo_py import CursorExpired


async def _nothing(*args, **named):
    pass


NO_LOGS = SimpleNamespace(
    follow_clock=_nothing, copy=_nothing, take_over=_nothing, end=lambda partition: None
)
"""A stand-in for `LogHandover`."""


async def read_all(bucket, cursor=None, prefix=""):
    """Return the (key, value) of each change up to now, and the cursor after them."""
    feed = bucket.changes(cursor, prefix, follow=False)
    return [(change.key, change.one()) async for change in feed], feed.cursor


async def cursor_now(bucket, prefix=""):
    feed = bucket.changes("now", prefix)
    await feed.start()
    return feed.cursor


async def is_expired(bucket, cursor):
    try:
        await read_all(bucket, cursor)
    except CursorExpired:
        return True
    return False
