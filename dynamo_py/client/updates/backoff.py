"""Exponential backoff with full jitter, for loops that retry a failed compare-and-set. Pure."""

from __future__ import annotations

import math

from dynamo_py.client.timeouts import ATTEMPT_S_MIN, ATTEMPT_SHARE
from dynamo_py.client.transport.retries import COMMIT_FACTOR

PAUSE_S_MIN = 0.004
PAUSE_S_MAX = 0.5
ATTEMPTS_PER_PAUSE_MAX = 16
"""If attempts are slow, a pause may exceed `PAUSE_S_MAX` and last as long as this many attempts.
Otherwise, distant clients could never spread out enough to avoid conflicts."""
TIMEOUT_SHARE_MAX = 1 / 4
"""Maximum fraction of the remaining timeout for one pause, so that several attempts still fit."""
RESERVE_S_MAX = 0.25
"""Upper bound of `reserve_s`, because one slow attempt is a poor predictor of the next."""
WRITE_MARGIN = 1.25
"""Safety factor: a write is expected to take at most this many times as long as recent writes."""
TRANSACTION_PAUSE_S_MAX = 2.0
"""Like `PAUSE_S_MAX`, for transactions, whose failed attempts cost more."""
READS_PER_COMMIT = 3
"""A transaction's commit has three Paxos rounds in a row, whereas a read has one."""
READS_PER_COMMIT_MAX = 7
"""The same ratio if two of the rounds are forwarded, and two have to read the replicas first."""


def pause_s_max(conflicts: int, attempt_s: float, left_s: float) -> float:
    """Return the upper bound of the random pause after ``conflicts`` conflicts in a row.

    ``attempt_s`` is the duration of the last attempt, and ``left_s`` the remaining timeout. Two
    attempts conflict if they overlap, so the pause starts at twice the duration of an attempt.
    """
    # Limiting the exponent avoids an overflow. The bounds below apply long before that.
    doubled_s = max(attempt_s, PAUSE_S_MIN / 2) * math.pow(2, min(conflicts, 16))
    bound_s = max(PAUSE_S_MAX, attempt_s * ATTEMPTS_PER_PAUSE_MAX)
    return min(doubled_s, bound_s, left_s * TIMEOUT_SHARE_MAX)


def transaction_pause_s_max(
    conflicts: int, attempt_s: float, left_s: float, timeout_s: float
) -> float:
    """Like `pause_s_max`, for a transaction.

    Backoff alone favours the client that has just won, so a few losers would time out. A
    transaction therefore backs off steeply in the first half of its timeout, which leaves room for
    the transactions in their second half to retry almost immediately.
    """
    if left_s < timeout_s / 2:
        return pause_s_max(1, attempt_s, left_s)
    quadrupled_s = max(attempt_s, PAUSE_S_MIN / 2) * math.pow(4, min(conflicts, 8))
    bound_s = max(TRANSACTION_PAUSE_S_MAX, attempt_s * ATTEMPTS_PER_PAUSE_MAX)
    return min(quadrupled_s, bound_s, left_s / 2)


def reserve_s(attempt_s: float) -> float:
    """Return the time that must remain for another attempt to be worth starting.

    A write that the timeout cuts off has an unknown outcome, which is worse than a clear failure.
    """
    return min(max(2 * attempt_s, PAUSE_S_MIN), RESERVE_S_MAX)


def write_reserve_s(
    last_writes_s: tuple[float, float], timeout_s: float, attempt_share: float = ATTEMPT_SHARE
) -> float:
    """Return the time that must remain to start a write, given how long the last two writes took.

    Two slow writes in a row indicate a slow network. A call that has more than half of its
    ``timeout_s`` left always tries the write, so that an outdated measurement gets replaced.
    """
    needed_s = WRITE_MARGIN * min(last_writes_s)
    if needed_s > ATTEMPT_S_MIN:  # One attempt gets only a share of the remaining time.
        needed_s /= attempt_share
    return min(needed_s, timeout_s / 2)


def commit_reserve_s(last_commits_s: tuple[float, float], read_s: float, timeout_s: float) -> float:
    """Like `write_reserve_s`, for a transaction whose fastest read took ``read_s``.

    A slow function can use up the timeout before any commit has been measured, so the estimate also
    rests on the read, and is at least `RESERVE_S_MAX`.
    """
    # `write_reserve_s` multiplies by `WRITE_MARGIN`, so the last term yields `RESERVE_S_MAX`.
    guessed_s = max(READS_PER_COMMIT * read_s, RESERVE_S_MAX / WRITE_MARGIN)
    # A commit's attempt gets a larger share than a put's. The guess keeps that as a further margin.
    return max(
        write_reserve_s(last_commits_s, timeout_s, COMMIT_FACTOR * ATTEMPT_SHARE),
        write_reserve_s((guessed_s, guessed_s), timeout_s),
    )
