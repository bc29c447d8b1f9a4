"""A program that keeps writing, and checks all acknowledged writes for each line of its input.

It answers each line with one line of JSON, and ends with its input.
"""

from __future__ import annotations

import json
import select
import sys
from itertools import count

from dynamo_py.errors import DynamoError
from dynamo_py.sync import Bucket, connect

PAUSE_S = 0.05
"""Pause between two rounds of writes."""


class Writer:
    """Creates, overwrites and deletes the keys of one bucket."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._expected: dict[str, bytes | None] = {}
        """The last acknowledged value of each key, or None after a delete."""
        self._failed: dict[str, set[bytes | None]] = {}
        """The values of the failed writes, which may have been applied nevertheless."""
        self.acknowledged = 0
        self.errors: list[str] = []

    def write(self, number: int) -> None:
        self._set(f"key-{number}", b"first")
        if number % 4 == 0:
            self._set(f"key-{number // 2}", b"second" if number % 8 else None)

    def _set(self, key: str, value: bytes | None) -> None:
        try:
            if value is None:
                self._bucket.delete(key, context=self._bucket.get(key).context)
            else:
                self._bucket.overwrite(key, value)
        except DynamoError as error:
            self.errors.append(error.message)
            self._failed.setdefault(key, set()).add(value)
        else:
            self.acknowledged += 1
            self._expected[key] = value

    def wrong_keys(self) -> list[str]:
        wrong = []
        for key, expected in self._expected.items():
            found = set(self._bucket.get(key).values) or {None}
            if found.isdisjoint({expected} | self._failed.get(key, set())):
                wrong.append(f"{key} has {found}, not {expected}")
        return wrong

    def report(self) -> dict[str, object]:
        """Check all keys, and return the counts since the last report."""
        report = {"acknowledged": self.acknowledged, "errors": self.errors}
        self.acknowledged, self.errors = 0, []
        return report | {"wrong": self.wrong_keys()}


def main() -> None:
    with connect() as store:
        writers = {name: Writer(store.bucket(name)) for name in sys.argv[1:]}
        for number in count():
            for writer in writers.values():
                writer.write(number)
            if select.select([sys.stdin], [], [], PAUSE_S)[0]:
                if not sys.stdin.readline():
                    return
                reports = {name: writer.report() for name, writer in writers.items()}
                print(json.dumps(reports), flush=True)


if __name__ == "__main__":
    main()
