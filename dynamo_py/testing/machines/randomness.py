"""One seed, many independent generators: one for each part of a simulation, by name.

The sequence of a generator depends only on the seed and the name, in every process. So a part that
draws more often than before does not change what the other parts draw.
"""

from __future__ import annotations

import random


class Streams:
    """The random streams of one seed."""

    __slots__ = ("seed",)

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def named(self, name: str) -> random.Random:
        """A new generator at the beginning of this name's sequence.

        A second call with the same name starts the same sequence again: keep what it returns.
        """
        # Seeded by a string, `random.Random` takes SHA-512 of it, never the salted `hash`.
        return random.Random(f"{self.seed}/{name}")
