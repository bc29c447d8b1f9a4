"""`python -m studies.interruptions`: kills restores and imports, and checks what they report.

Each round starts a command on three real nodes and kills it with SIGKILL at a random moment. The
study then drops the bucket, writes to it as another client, or deletes the command's progress
files, and runs the command again. A round fails if the second run exits with 0 although the bucket
has the wrong contents.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import trio

from dyn_cli.dev.temporary import temporary_cluster, until_signal
from dynamo_py.sync import Store, connect

BUCKET = "sessions"
COMMANDS = (
    ("restore", "backup"),
    ("restore", "backup", "--merge"),
    ("restore", "backup", "--replace", "--force"),
    ("import", "rows.jsonl"),
)
EVENTS = ("drop", "foreign writes", "notes removed")
FOREIGN_KEYS = 50


class Study:
    """Runs the rounds on a cluster, using a backup and an export of one bucket."""

    def __init__(self, store: Store, addresses: Sequence[str], folder: Path, keys: int) -> None:
        """Fill the bucket, with a TTL on every second key, and create its backup and its export."""
        self._store = store
        self._bucket = store.bucket(BUCKET)
        self._folder = folder
        self._environment = os.environ | {
            "DYN_NODES": ",".join(addresses),
            # Make the commands keep their progress files in ``folder``.
            "XDG_STATE_HOME": str(folder),
        }
        self._good = {f"key{number}": b"%d" % number for number in range(keys)}
        """The bucket's contents in the backup and in the export."""
        items = list(self._good.items())
        self._bucket.overwrite_many(dict(items[::2]))
        self._bucket.overwrite_many(dict(items[1::2]), ttl=86_400)
        for command in (("backup", "backup"), ("export", "rows.jsonl", "--bucket", BUCKET)):
            if self._start(command).wait():
                raise click.ClickException(f"{command[0]} has failed")

    def _start(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, "-m", "dyn_cli", *command],
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def duration_s(self, command: Sequence[str]) -> float:
        """Return how long a command takes on an empty bucket."""
        self._store.admin.drop_bucket(BUCKET)
        started_s = time.monotonic()
        self._start(command).wait()
        return time.monotonic() - started_s

    def round(
        self, command: Sequence[str], kill_s: float, event: str, chance: random.Random
    ) -> str:
        """Kill ``command`` after ``kill_s``, cause ``event``, and run the command again.

        Returns "right" or "WRONG" for the bucket's contents, or the reason why they were not
        checked.
        """
        self._store.admin.drop_bucket(BUCKET)
        first = self._start(command)
        try:
            first.wait(kill_s)
            return "ended before the kill"
        except subprocess.TimeoutExpired:
            first.kill()
            first.wait()
        wanted = self._good | self._disturb(command, event, chance)
        # A run that fails has not claimed success, so the bucket may have any contents.
        if status := self._start(command).wait():
            return f"status {status}"
        found = {each.key: each.values for each in self._bucket.scan(values=True)}
        return "right" if found == {key: (value,) for key, value in wanted.items()} else "WRONG"

    def _disturb(
        self, command: Sequence[str], event: str, chance: random.Random
    ) -> dict[str, bytes]:
        """Cause ``event``, and return the other clients' values that the command must preserve."""
        if event == "drop":
            self._store.admin.drop_bucket(BUCKET)
        elif event == "notes removed":
            # The *notes* are the progress files of restores and imports.
            for note in (*self._folder.glob("dyn-cli/*"), *self._folder.glob("*.importing*")):
                note.unlink()
        else:
            # The event is "foreign writes": another client deletes, overwrites and adds keys.
            self._bucket.delete_many(chance.sample(list(self._good), FOREIGN_KEYS))
            written = dict.fromkeys(chance.sample(list(self._good), FOREIGN_KEYS), b"foreign")
            extra = {"extra": b"foreign"}
            self._bucket.overwrite_many(written | extra)
            # An import overwrites the keys in its file, so only the extra key survives. A restore
            # keeps all newer values, unless it has ``--replace``.
            if "--replace" not in command:
                return extra if command[0] == "import" else written | extra
        return {}


def run_rounds(addresses: Sequence[str], keys: int, kills: int, seed: int) -> bool:
    """Kill a restore and an import ``kills`` times each; return whether no round was wrong."""
    chance = random.Random(seed)
    verdicts = Counter[str]()
    with TemporaryDirectory(prefix="interruptions-") as folder, connect(*addresses) as store:
        study = Study(store, addresses, Path(folder), keys)
        for name in ("restore", "import"):
            commands = [each for each in COMMANDS if each[0] == name]
            remaining_kills = kills
            whole_s = study.duration_s(commands[0])
            while remaining_kills:
                command = chance.choice(commands)
                event = chance.choice(EVENTS)
                kill_s = chance.uniform(0.1, 1.0) * whole_s
                verdict = study.round(command, kill_s, event, chance)
                if verdict != "ended before the kill":
                    remaining_kills -= 1
                verdicts[f"{name}: {verdict}"] += 1
                click.echo(f"{' '.join(command)}, killed at {kill_s:.1f} s, {event}: {verdict}")
    click.echo(json.dumps(verdicts, sort_keys=True))
    return not any("WRONG" in verdict for verdict in verdicts)


@click.command()
@click.option("--records", "keys", default=12_000, show_default=True)
@click.option("--kills", default=20, show_default=True, help="Number of kills per command.")
@click.option("--seed", default=1, show_default=True)
def main(keys: int, kills: int, seed: int) -> None:
    """Kill restores and imports at random moments, and check the next run."""

    async def study() -> bool:
        async with temporary_cluster() as cluster:
            return await trio.to_thread.run_sync(run_rounds, cluster.addresses, keys, kills, seed)

    sys.exit(not trio.run(until_signal, study))


if __name__ == "__main__":
    main()
