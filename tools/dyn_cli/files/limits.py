"""Lets the user raise the limits on an import's memory use, through an environment variable.

Release 0.3 could export rows that exceed the default limits, and such files must remain importable.
"""

from __future__ import annotations

import os

from dyn_cli.framework.failures import Refused

VARIABLE = "DYN_IMPORT_LIMITS"
FACTOR_MAX = 100
ADVICE = f"{VARIABLE}=4 allows four times as much, and needs more memory"


def limits_factor() -> int:
    """Return the factor by which ``DYN_IMPORT_LIMITS`` multiplies the limits, or 1 if it is
    unset.

    Raises `Refused` unless the variable is a whole number from 1 to `FACTOR_MAX`.
    """
    given = os.environ.get(VARIABLE) or "1"
    if not (given.isdecimal() and len(given) <= 3 and 1 <= int(given) <= FACTOR_MAX):
        raise Refused(f"{VARIABLE}: a whole number from 1 to {FACTOR_MAX}, not {given!r}")
    return int(given)
