"""Derives independent random generators from one seed, one for each named part of a simulation.

A generator's sequence depends only on the seed and the name, and is the same in every process. So
if a code change makes one part draw more numbers, the other parts are not affected.
"""

from __future__ import annotations

import random


class Streams:
    """A factory of named random generators that all derive from one seed."""

    __slots__ = ("seed",)

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def named(self, name: str) -> random.Random:
        """Return a new generator at the start of the sequence for ``name``.

        A second call with the same name restarts the same sequence, so keep the returned generator.
        """
        # `random.Random` hashes a string seed with SHA-512, not with the per-process salted `hash`.
        return random.Random(f"{self.seed}/{name}")
