"""Interrupts a call at a chosen point, like Ctrl-C or ``PyThreadState_SetAsyncExc``."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import count, pairwise
from traceback import walk_stack
from types import FrameType


class Interruption(BaseException):
    """The exception that interrupts the call."""


def is_interrupted(call: Callable[[], object], point: int, *, within: str, called_by: str) -> bool:
    """Run ``call``, and interrupt it at the given ``point``. Return False if it has fewer points.

    Python delivers such exceptions when a function starts and when a C function returns. These
    points are counted from 0, but only during a function whose qualified name ends in ``within``,
    and whose caller is named ``called_by``.
    """
    points = count()

    def profile(frame: FrameType, event: str, argument: object) -> None:
        names = pairwise(each.f_code.co_qualname for each, _ in walk_stack(frame))
        if (
            event in ("call", "c_return")
            and any(name.endswith(within) and caller == called_by for name, caller in names)
            and next(points) == point
        ):
            raise Interruption

    before = sys.getprofile()
    sys.setprofile(profile)
    try:
        call()
    except Interruption:
        return True
    finally:
        sys.setprofile(before)
    return False
