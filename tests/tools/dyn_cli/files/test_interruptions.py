"""`export` and `import` go on after an interruption, and refuse what cannot work at the begin."""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dyn_cli.framework.failures import ExitStatus

ROWS = 20_000


@pytest.fixture
def numbers(tmp_path):
    """A file of many rows, one of them bad."""
    path = tmp_path / "numbers.jsonl"
    lines = [json.dumps({"id": number, "text": "x" * 50}) for number in range(ROWS)]
    lines[ROWS // 2] = "bad"
    path.write_text("\n".join(lines))
    return path


def kill_once_there(path, *command, text=""):
    """Run a command until this file is there, with this text, and end it by SIGKILL."""
    running = subprocess.Popen([sys.executable, "-m", "dyn_cli", *command])
    while not (path.exists() and re.search(text, path.read_text())) and running.poll() is None:
        os.sched_yield()
    running.send_signal(signal.SIGKILL)
    running.wait()
    assert path.exists(), "it ended before it was killed"


@pytest.mark.slow
def test_a_killed_import_goes_on_and_stores_nothing_twice(numbers, dyn_cli, store):
    command = ("import", numbers, "--key", "id", "--bucket", "killed")
    noted = Path("numbers.jsonl.importing")
    kill_once_there(noted, *map(str, command))
    ran = dyn_cli(*command, "--json")
    assert ran.status == ExitStatus.ANSWER_IS_NO
    assert (ran.document["stored"], ran.document["rejected"]) == (ROWS - 1, 1)
    assert not noted.exists()
    (rejected,) = map(json.loads, Path("numbers.jsonl.rejected").read_text().splitlines())
    assert (rejected["line"], rejected["row"]) == (ROWS // 2 + 1, "bad")
    bucket = store.bucket("killed")
    found = bucket.get_many(bucket.scan())
    assert len(found) == ROWS - 1
    assert {len(each.siblings) for each in found.values()} == {1}


@pytest.mark.slow
def test_what_was_dropped_after_an_interruption_is_imported_again(numbers, dyn_cli, store):
    command = ("import", numbers, "--key", "id", "--bucket", "dropped")
    noted = Path("numbers.jsonl.importing")
    kill_once_there(noted, *map(str, command), text='"stored":[1-9]')
    store.admin.drop_bucket("dropped")
    assert dyn_cli(*command, "--json").document["stored"] == ROWS - 1
    assert sum(1 for _ in store.bucket("dropped").scan()) == ROWS - 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all.csv", "all.jsonl.gz", "all.parquet"])
def test_an_export_that_found_no_room_goes_on_once_there_is(name, dyn_cli, store):
    values = {f"key {number}": os.urandom(1000) for number in range(3000)}
    store.bucket("random").overwrite_many(values)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2_000_000, limits[1]))
    try:
        ran = dyn_cli("export", name, "--bucket", "random")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert ran.status == ExitStatus.INPUT_OUTPUT
    assert "give the command again" in ran.err
    assert not Path(name).exists()
    ran = dyn_cli("export", name, "--bucket", "random", "--json")
    assert ran.document["keys"] == 3000
    assert "going on after" in ran.err
    assert os.listdir() == [name]
    assert dyn_cli("import", name, "--bucket", f"again {name}").out == "3000 lines stored\n"
    again = store.bucket(f"again {name}")
    assert {key: found.one() for key, found in again.get_many(again.scan()).items()} == values


@pytest.mark.slow
def test_export_writes_over_no_file_unless_it_is_told_to(dyn_cli, store):
    store.bucket("one").overwrite("a", b"apples")
    Path("one.jsonl").write_text("mine")
    ran = dyn_cli("export", "one.jsonl", "--bucket", "one")
    assert ran.status == ExitStatus.REFUSED
    assert "--force" in ran.err
    assert Path("one.jsonl").read_text() == "mine"
    assert dyn_cli("export", "one.jsonl", "--bucket", "one", "--force").status == 0
    assert json.loads(Path("one.jsonl").read_text())["text"] == "apples"


def test_values_that_the_bucket_could_not_read_are_rejected(dyn_cli, store):
    store.admin.set_bucket("strict", codec="json")
    Path("mixed.jsonl").write_text('{"key": "a", "text": "apples"}\n{"key": "b", "value": [1]}\n')
    ran = dyn_cli("import", "mixed.jsonl", "--bucket", "strict")
    assert (ran.status, ran.out) == (ExitStatus.ANSWER_IS_NO, "1 line stored\n")
    assert "line 1: the bucket holds JSON, which this value is not" in ran.err
    assert store.bucket("strict").get("b").one() == [1]


@pytest.mark.parametrize("text", ["id,name\n", "id,name\n,Ann\n"])
def test_no_row_stored_is_no_success(text, dyn_cli):
    Path("none.csv").write_text(text)
    assert dyn_cli("import", "none.csv", "--key", "id").status == ExitStatus.ANSWER_IS_NO


def test_what_is_no_file_is_refused_in_one_line(dyn_cli, tmp_path):
    (tmp_path / "folder").mkdir()
    os.mkfifo("pipe")
    for name in ("folder", ".", "pipe", "-"):
        for command in (("import", "--key=id"), ("export", "--force", "--format=csv")):
            ran = dyn_cli(*command, name)
            assert ran.status == ExitStatus.REFUSED
            assert ran.err.startswith(f"dyn-cli: {name} is ")
            assert ran.err.count("\n") == 1
    ran = dyn_cli("import", "missing.csv")
    assert (ran.status, ran.err) == (
        ExitStatus.INPUT_OUTPUT,
        "dyn-cli: missing.csv: No such file or directory\n",
    )


@pytest.mark.slow
def test_an_empty_name_of_a_bucket_is_none(dyn_cli):
    """As where a script's variable is not set: the keys must not go elsewhere."""
    Path("rows.csv").write_text("id\n1\n")
    for command in (
        ("import", "rows.csv", "--key=id", "--bucket="),
        ("restore", "monday", "--bucket=carts", "--as="),
        ("backup", "monday", "--bucket="),
        ("export", "out.csv", "--bucket="),
    ):
        ran = dyn_cli(*command)
        assert ran.status == ExitStatus.USAGE
        assert "is empty, and must have a value" in ran.err


@pytest.mark.slow
def test_of_rows_with_the_same_key_the_last_one_counts(dyn_cli, store):
    rows = [{"id": number % 3, "number": number} for number in range(1000)]
    Path("same.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    ran = dyn_cli("import", "same.jsonl", "--key", "id", "--value", "number", "--bucket", "same")
    assert ran.status == 0
    assert "had the key of a later one" in ran.err
    found = {key: store.bucket("same").get(key).values for key in ("0", "1", "2")}
    assert found == {"0": (b"999",), "1": (b"997",), "2": (b"998",)}
