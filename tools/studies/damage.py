"""Damages the files of a stopped embedded store at random, and checks what its user is told.

``python -m studies.damage`` (run in ``tools``) gives each trial one flipped bit, zeroed block, lost
page write or truncated file. It then runs reads, `scrub`, `backup` and `salvage`, each on its own
copy of the damaged directory.
"""

from __future__ import annotations

import io
import logging
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import zstandard

from dyn_cli.framework.failures import ExitStatus
from dyn_cli.main import run
from dynamo_py import DynamoError
from dynamo_py.storage.directory import DATABASE_FILE
from dynamo_py.storage.engines.commit_log import segment_paths
from dynamo_py.storage.engines.logged import LoggedEngine
from dynamo_py.storage.engines.sqlite_file import PAGE_BYTES
from dynamo_py.sync import Store, open_node
from studies.objectives import Objective, directory_option, print_objectives, print_progress

BUCKETS = ("plain", "sorted/groups", "strong/seats", "indexed")
KEYS = [f"g{number % 4}/{number:03}" for number in range(100)]
LOG_SHARE = 0.15
"""Share of the trials that damage the commit log instead of the tables."""
BLOCK_BYTES = 4096
TIMEOUT_S = 0.2
FAILURES_MAX = 3
"""Maximum number of failed gets in a strong bucket, because each takes the whole timeout."""


class Reads(NamedTuple):
    """The result of reading a whole store."""

    results: dict[tuple[str, str], object]
    """The result of each read that has not failed."""
    degraded: set[tuple[str, str]]


class Original(NamedTuple):
    """The undamaged store."""

    directory: Path
    older_tables: bytes
    """The content of the SQLite file before its last checkpoint."""
    reads: Reads
    backup: list[bytes]


def make_original(directory: Path, random: Random) -> Original:
    """Write three rounds of changes, of which the last stays in the commit log."""
    data, older_tables = directory / "original", b""
    for share in (1.0, 0.4, 0.1):
        with open_node(data, partitions=8) as node:
            node.store.admin.set_bucket("indexed", index="n", codec="json")
            for name in BUCKETS:
                bucket = node.store.bucket(name, codec="json")
                for key in random.sample(KEYS, int(share * len(KEYS))):
                    if share < 1 and random.random() < 0.2:
                        bucket.delete(key)
                    else:
                        bucket.overwrite(
                            key, {"n": random.randrange(2), "s": random.randbytes(90).hex()}
                        )
        if share > 0.1:
            older_tables = (data / DATABASE_FILE).read_bytes()
            with closing(LoggedEngine(data / DATABASE_FILE)) as engine:
                while engine.checkpoint() or engine.log_bytes:
                    pass
    healthy = Path(shutil.copytree(data, directory / "healthy"))
    assert status_of("--data", healthy, "backup", directory / "backup") is ExitStatus.DONE
    return Original(data, older_tables, reads_of(healthy), rows_in(directory / "backup"))


def damage(directory: Path, older_tables: bytes, random: Random) -> str:
    """Damage one file, and return a description."""
    path = directory / DATABASE_FILE
    kind = random.choice(["flip"] * 5 + ["zeros", "zeros", "old page", "old page", "truncation"])
    if kind != "old page" and random.random() < LOG_SHARE:
        path = max(segment_paths(path), key=lambda each: len(each.read_bytes().rstrip(b"\0")))
    content = bytearray(path.read_bytes())
    at = random.randrange(len(content.rstrip(b"\0")))
    if kind == "flip":
        content[at] ^= 1 << random.randrange(8)
    elif kind == "zeros":
        at -= at % BLOCK_BYTES
        content[at : at + BLOCK_BYTES] = bytes(BLOCK_BYTES)
    elif kind == "old page":
        at -= at % PAGE_BYTES
        content[at : at + PAGE_BYTES] = older_tables[at:][:PAGE_BYTES].ljust(PAGE_BYTES, b"\0")
    else:
        del content[at:]
    path.write_bytes(content)
    return f"{kind} at {at} in {path.name}"


def reads_of(directory: Path) -> Reads:
    """Read everything in a store, which may refuse to open."""
    reads = Reads({}, set())
    with suppress(DynamoError), open_node(directory) as node:
        for name in BUCKETS:
            _read_bucket(node.store, name, reads)
    return reads


def _read_bucket(store: Store, name: str, reads: Reads) -> None:
    bucket, failures = store.bucket(name, codec="json"), 0
    for key in KEYS:
        try:
            found = bucket.get(key, timeout=TIMEOUT_S)
        except DynamoError:
            if name.startswith("strong/") and (failures := failures + 1) >= FAILURES_MAX:
                return
            continue
        reads.results[name, key] = found.values
        if found.degraded:
            reads.degraded.add((name, key))
    with suppress(DynamoError):
        listing = (
            bucket.find("n", 1, timeout=TIMEOUT_S)
            if name == "indexed"
            else bucket.scan(values=True, timeout=TIMEOUT_S)
        )
        reads.results[name, ""] = sorted(each.key for each in listing)
        if listing.degraded:
            reads.degraded.add((name, ""))


def status_of(*arguments: object) -> ExitStatus:
    """Run `dyn-cli` in this process, and discard its output."""
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())), redirect_stderr(io.StringIO()):
        return ExitStatus(run([str(each) for each in arguments]))


def rows_in(backup: Path) -> list[bytes]:
    """Return the sorted lines of a backup's records files."""
    readers = (zstandard.open(path, "rb") for path in backup.glob("*.zst"))
    return sorted(line for reader in readers for line in reader.read().splitlines())


def findings(original: Original, damaged: Path) -> Iterator[str]:
    """Yield the name of each observation about a damaged directory."""

    def copy(name: str) -> Path:
        return Path(shutil.copytree(damaged, damaged.with_name(name)))

    right, reads = original.reads.results, reads_of(copy("read"))
    wrong = {read for read, result in reads.results.items() if result != right[read]}
    backup, new = damaged.with_name("backup"), damaged.with_name("new")
    statuses = {
        "scrub": status_of("--data", copy("scrubbed"), "scrub"),
        "backup": status_of("--data", copy("saved"), "--timeout", TIMEOUT_S, "backup", backup),
        "salvage": status_of("salvage", damaged, new),
    }
    salvaged = reads_of(new).results
    readable = {read for read in reads.results.keys() - wrong if read[1]}
    is_done = {command: status is ExitStatus.DONE for command, status in statuses.items()}
    observed = {
        "harmful": reads.results != right,
        "silent": bool(wrong - reads.degraded),
        "missed": reads.results != right and is_done["scrub"],
        "backup": is_done["backup"] and rows_in(backup) != original.backup,
        "lost": any(salvaged.get(read) != right[read] for read in readable),
        "unreported": is_done["salvage"] and salvaged != right,
        "bug": ExitStatus.INTERNAL_ERROR in statuses.values(),
    }
    yield from (name for name, is_true in observed.items() if is_true)


LIMITS = {
    "missed": "wrong or failed reads, although the scrub found nothing",
    "backup": "incomplete or old backups that exited with 0",
    "lost": "salvages that lost a readable key",
    "unreported": "incomplete salvages that exited with 0",
    "bug": "commands that ended with a traceback",
}


@click.command()
@click.option("--trials", type=click.IntRange(1), default=150, show_default=True)
@click.option("--from", "first", type=int, default=1, show_default=True, help="The first seed.")
@directory_option
def main(trials: int, first: int, directory: Path | None) -> None:
    """Damage a single node's files at random, and check that no damage stays unreported."""
    logging.disable(logging.CRITICAL)
    counts: Counter[str] = Counter()
    with TemporaryDirectory(dir=directory) as parent:
        original = make_original(Path(parent), Random(0))
        for seed in range(first, first + trials):
            with TemporaryDirectory(dir=parent) as folder:
                damaged = Path(shutil.copytree(original.directory, Path(folder, "damaged")))
                what = damage(damaged, original.older_tables, Random(seed))
                counts.update(found := list(findings(original, damaged)))
                print_progress(f"{seed}: {what}: {', '.join(found) or 'harmless'}")
    print_progress(
        f"{counts['harmful']} of {trials} damages affected a read, and {counts['silent']} made a"
        " read wrong without an error or `degraded`"
    )
    objectives = [Objective(text, counts[name], 0) for name, text in LIMITS.items()]
    raise SystemExit(print_objectives(objectives))


if __name__ == "__main__":
    main()
