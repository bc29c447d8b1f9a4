"""Runs many histories, and prints the first that fails."""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from fuzzers.field_histories.histories import FieldHistory


def main() -> int:
    """Return 1 if a history has a lost or an invented value."""
    parser = argparse.ArgumentParser(description="Compare merging by field with a naive model.")
    parser.add_argument("--count", type=int, default=100_000, help="the number of histories")
    parser.add_argument("--from", dest="first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    steps: Counter[str] = Counter()
    for seed in range(options.first, options.first + options.count):
        history = FieldHistory(seed)
        if violation := history.run():
            print(f"seed {seed}: {violation}", *history.log, sep="\n  ")
            return 1
        steps += history.steps
    counts = ", ".join(f"{count:,} {name}" for name, count in steps.most_common())
    print(f"{options.count:,} histories agree with the model: {counts}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
