"""Advice that reads differently in Python and in a shell, such as ``r=1`` and ``--r 1``.

A node does not know who has called. An error's message therefore has the advice for Python, and
its cause carries the words that dyn-cli prints instead.
"""

from __future__ import annotations

from dynamo_py.errors import CursorExpired, DynamoError, WrongState, stated_cause, with_cause
from dynamo_py.runtime.observability.printable import one_line
from dynamo_py.wire.reasons.kinds import Cause


def advised[D: DynamoError](error: D, *, python: str, shell: str) -> D:
    """Append ``python`` to the message of a new error. `message_for_shell` has ``shell`` there."""
    python, shell = one_line(python), one_line(shell)
    error.args = (one_line(error.message + python),)
    return with_cause(error, Cause.ADVICE_DIFFERS, f"{python}\n{shell}")


def with_keyword[D: DynamoError](error: D, keyword: str) -> D:
    """Tell callers in Python the ``keyword`` for the option that a new error's message names."""
    return advised(error, python=f" (in Python: {keyword})", shell="")


def needs_force(message: str) -> WrongState:
    """Return the error for a risky change, whose ``message`` advises ``--force``."""
    return with_keyword(WrongState(message), "force=True")


def cursor_expired(reason: str) -> CursorExpired:
    """Return the error for a cursor that has expired because of ``reason``."""
    error = CursorExpired(
        f"the cursor has expired, because {reason}: discard your copy of the data and start again"
        " without a cursor"
    )
    skip = ", or use the cursor 'now' to skip the missed changes"
    return advised(error, python=f" (cursor=None){skip}", shell=skip)


def message_for_shell(error: DynamoError) -> str:
    """Return the error's message, with the advice for users of dyn-cli."""
    cause, subject = stated_cause(error)
    python, _, shell = subject.partition("\n")
    if cause != Cause.ADVICE_DIFFERS or not python:
        return error.message
    # The message may have grown at either end on its way here.
    before, found, after = error.message.rpartition(python)
    return before + shell + after if found else error.message
