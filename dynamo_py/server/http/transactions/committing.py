"""Commits a transaction whose conditions are fixed, and retries it while a key is only held.

A *part* is one key's condition and write. A key is *held* while another transaction is committing
it, so the same parts may succeed a moment later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from dynamo_py.client.updates.backoff import pause_s_max, reserve_s
from dynamo_py.errors import ConditionFailed, DeadlineExceeded
from dynamo_py.wire.client.transactions import Commit, CommitPart, in_commit_order


async def commit_parts(
    parts: list[CommitPart],
    send: Callable[[Commit, float], Awaitable[None]],
    *,
    monotonic: Callable[[], float],
    pause: Callable[[float], Awaitable[None]],
    timeout_s: float,
) -> None:
    """Commit ``parts`` with ``send``, which gets the remaining time, as `Writes.commit` does.

    ``pause`` sleeps for a random time up to its argument. `ConditionFailed` always means that a
    condition does not hold and that nothing was written. Its ``part`` is an index into ``parts``.
    """
    commit = Commit(in_commit_order(parts), write_id=b"", attempt=0, ring=0)  # `send` adds an id.
    deadline = monotonic() + timeout_s
    conflicts = 0
    while True:
        began_s = monotonic()
        try:
            return await send(commit, max(0.0, deadline - began_s))
        except ConditionFailed as error:
            if error.outcome == "unknown":
                raise DeadlineExceeded(
                    "cannot tell whether the transaction has committed: read one of its written"
                    " keys before retrying",
                    outcome="unknown",
                ) from None
            if not error.is_held:
                # The commit has reordered the parts, so translate the index back.
                index = None if error.part is None else parts.index(commit.parts[error.part])
                raise ConditionFailed(f"nothing was written: {error.message}", part=index) from None
            reason = error.message
        conflicts += 1
        attempt_s = monotonic() - began_s
        remaining_s = deadline - monotonic()
        if remaining_s <= reserve_s(attempt_s):  # Too little time is left for another attempt.
            raise DeadlineExceeded(f"{reason}: try again", outcome="not_applied")
        await pause(pause_s_max(conflicts, attempt_s, remaining_s))
