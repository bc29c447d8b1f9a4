"""Several runs write one backup, and are paused or killed between any two requests to the store."""

from __future__ import annotations

import io
import random
import threading
from contextlib import nullcontext, suppress
from hashlib import sha256

import pytest

from dynamo_py.backup.format import (
    FORMAT,
    MANIFEST,
    UNFINISHED,
    BackupError,
    BackupFile,
    BucketSettings,
    Manifest,
    Receipt,
    SavedSettings,
    Scope,
    Unfinished,
    document,
)
from dynamo_py.backup.places import BackupPlace, is_intact, read
from dynamo_py.backup.reading import read_manifest
from dynamo_py.backup.unfinished import UnfinishedBackup, recover_finished

RANGES = 3
WANTED = Unfinished(FORMAT, "c", "id", RANGES, Scope(), "now")


class Killed(BaseException):
    pass


class Memory(BackupPlace):
    """A store that calls ``before`` ahead of each request."""

    def __init__(self, files, *, conditional=True, deletes=True, before=lambda: None):
        self.files, self._before = files, before
        self._conditional, self._deletes = conditional, deletes

    def sizes(self):
        self._before()
        return {name: len(content) for name, content in self.files.items()}

    def open(self, name):
        self._before()
        if name not in self.files:
            raise FileNotFoundError(name)
        return io.BytesIO(self.files[name])

    def new_file(self):
        return io.BytesIO()

    def store(self, made, name):
        self._before()
        if self._conditional and name in self.files:
            raise FileExistsError(name)
        self.files[name] = made.getvalue()

    def remove(self, name):
        self._before()
        if not self._deletes:
            raise PermissionError(name)
        self.files.pop(name, None)

    def writing(self):
        return nullcontext()


def take(place, run: int, *, stop_at: int | None = None) -> None:
    """Take the steps of `Backup.take`. Each run puts another number of ranges into a file."""
    if recover_finished(place, WANTED):
        return
    settings = SavedSettings([BucketSettings("b", {"ttl": run // 2})])
    backup, done = UnfinishedBackup(place, WANTED, bytes([run] * 4)), {}
    while receipt := backup.adopt_next():
        done |= receipt.read
    backup.store_settings(settings)
    while left := [number for number in range(RANGES) if number not in done]:
        if len(backup.files) == stop_at:
            return
        ranges = dict.fromkeys(left[: 1 + run % 2])
        content = bytes([run, *ranges])
        file = BackupFile(backup.next_name, len(content), sha256(content).hexdigest())
        backup.add(io.BytesIO(content), Receipt(file, ranges))
        done |= ranges
    backup.finish(
        Manifest(FORMAT, "0", "c", "id", "now", "now", Scope(), backup.settings, backup.files)
    )


def assert_complete(files) -> None:
    place = Memory(files)
    manifest = read_manifest(place)
    assert all(is_intact(place, file) for file in (manifest.settings, *manifest.records))
    ranges = [number for file in manifest.records for number in read(place, file.name)[1:]]
    assert sorted(ranges) == list(range(RANGES))


def interleave(seed: int, runs: int, **store) -> tuple[dict[str, bytes], list[str]]:
    """Run one thread at a time. Once a manifest exists, verify the backup after every request."""
    generator, files = random.Random(seed), {}
    turns, paused = [threading.Semaphore(0) for _ in range(runs)], threading.Semaphore(0)
    outcomes, killed = {}, set()

    def work(run: int) -> None:
        def before() -> None:
            paused.release()
            turns[run].acquire()
            if run in killed:
                raise Killed

        try:
            take(Memory(files, before=before, **store), run)
            outcomes[run] = "done"
        except BaseException as error:
            outcomes[run] = type(error).__name__
        paused.release()

    def step(run: int) -> None:
        turns[run].release()
        paused.acquire()

    for run in range(runs):
        threading.Thread(target=work, args=(run,), daemon=True).start()
        paused.acquire()
    try:
        while alive := [run for run in range(runs) if run not in outcomes]:
            run = generator.choice(alive)
            for _ in range(generator.choice([1, 2, generator.randrange(20), 50])):
                if run not in outcomes:
                    step(run)
                    if MANIFEST in files or "done" in outcomes.values():
                        assert_complete(files)
            if generator.random() < 0.05:
                killed.add(run)
    finally:
        killed.update(range(runs))
        for run in set(range(runs)) - set(outcomes):
            step(run)
    return files, list(outcomes.values())


@pytest.mark.slow
@pytest.mark.parametrize("deletes", [True, False], ids=["deletes", "no deletes"])
@pytest.mark.parametrize("conditional", [True, False], ids=["conditional", "overwrites"])
def test_no_order_of_requests_damages_a_backup(conditional, deletes):
    for seed in range(60):
        files, outcomes = interleave(seed, 3, conditional=conditional, deletes=deletes)
        assert set(outcomes) <= {"done", "BackupError", "Killed"}, seed
        assert "done" in outcomes or "Killed" in outcomes, seed
        if MANIFEST not in files:
            take(Memory(files, conditional=conditional, deletes=deletes), 9)
        assert_complete(files)


@pytest.mark.parametrize("conditional", [True, False], ids=["conditional", "overwrites"])
def test_a_run_that_was_paused_at_any_request_does_not_damage_its_successor(conditional):
    for pause_at in range(1, 30):
        files, requests = {}, iter(range(1, 1000))

        def before(files=files, requests=requests, pause_at=pause_at) -> None:
            if next(requests) == pause_at and MANIFEST not in files:
                take(Memory(files, conditional=conditional), 3)

        with suppress(BackupError):
            take(Memory(files, conditional=conditional, before=before), 0)
        assert_complete(files)


@pytest.mark.parametrize("deletes", [True, False], ids=["deletes", "no deletes"])
@pytest.mark.parametrize("damage", [None, b"", b"\0\7"], ids=["removed", "cut", "replaced"])
@pytest.mark.parametrize(
    "name", ["records-000001.jsonl.zst", "records-000001.part.json", "settings.json"]
)
def test_a_resumed_run_repeats_what_was_damaged_meanwhile(name, damage, deletes):
    files = {}
    take(Memory(files), 0, stop_at=2)
    del files[name]
    if damage is not None:
        files[name] = damage
    take(Memory(files, deletes=deletes), 0)
    assert_complete(files)
    if deletes:
        manifest = read_manifest(Memory(files))
        assert set(files) == {MANIFEST, *(f.name for f in (manifest.settings, *manifest.records))}


@pytest.mark.parametrize("lost", [None, 1, 2])
def test_an_unfinished_backup_of_the_last_release_resumes(lost):
    files = {UNFINISHED: document(WANTED), "writing.json": b"host 1 0"}
    for number in (1, 2):
        name, content = f"records-{number:06}.jsonl.zst", bytes([7, number - 1])
        file = BackupFile(name, len(content), sha256(content).hexdigest())
        files[name] = content
        if number != lost:
            receipt = {"file": file, "read": {number - 1: None}, "degraded": False}
            files[f"records-{number:06}.part.json"] = document(receipt)
    take(Memory(files), 0)
    assert_complete(files)
    adopted = [file for file in read_manifest(Memory(files)).records if files[file.name][0] == 7]
    assert len(adopted) == {None: 2, 1: 0, 2: 1}[lost]


def test_a_file_that_disappears_during_the_run_prevents_the_manifest():
    files = {}

    def before() -> None:
        if "records-000002.part.json" in files:
            files.pop("records-000001.jsonl.zst", None)

    with pytest.raises(BackupError, match="was removed or changed"):
        take(Memory(files, before=before), 0)
    assert MANIFEST not in files


def test_a_backup_whose_progress_files_remain_does_not_pass_for_a_new_one():
    files = {}
    take(Memory(files, deletes=False), 0)
    assert UNFINISHED in files
    for deletes in (False, True):
        with pytest.raises(BackupError, match="finished backup"):
            take(Memory(files, deletes=deletes), 1)
