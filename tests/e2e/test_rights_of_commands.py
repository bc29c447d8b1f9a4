"""A command that its user may not do as a whole names the bucket, and does nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import trio

import dynamo_py


@pytest.fixture
async def as_writer(cluster, tmp_path):
    """Runs a command as a user who may write to the bucket ``hers`` alone."""
    (tmp_path / "credential").write_text("writer:a long password")
    (tmp_path / "credential").chmod(0o600)
    environment = os.environ | cluster.variables | {"DYN_NODES": ",".join(cluster.addresses)}

    async def run(*arguments: str, text: str = "") -> tuple[int, str]:
        done = await trio.run_process(
            [sys.executable, "-m", "dyn_cli", *arguments],
            stdin=text.encode(),
            env=environment,
            cwd=tmp_path,
            check=False,
            capture_stdout=True,
            stderr=subprocess.STDOUT,
        )
        return done.returncode, done.stdout.decode()

    assert (await run("security", "user", "add", "writer", text="a long password"))[0] == 0
    assert (await run("security", "grant", "writer", "write", "--bucket", "hers"))[0] == 0
    environment["DYN_CREDENTIAL"] = f"file:{tmp_path / 'credential'}"
    return run


@pytest.mark.slow
async def test_a_bucket_without_the_right_is_named_before_anything_is_done(
    cluster, as_writer, tmp_path
):
    rows = [{"bucket": bucket, "key": "k", "value": 1} for bucket in ("hers", "others")]
    (tmp_path / "both.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "plain.csv").write_text("id,name\n1,Ann\n")
    async with dynamo_py.connect(*cluster.addresses, **cluster.access) as store:
        await store.bucket("others").put("theirs", b"value")
        for command in (
            ("import", "both.jsonl"),
            ("import", "plain.csv", "--key", "id", "--bucket", "others"),
            ("export", "out.csv", "--bucket", "others"),
            ("backup", "backup", "--bucket", "hers", "--bucket", "others"),
        ):
            status, text = await as_writer(*command)
            assert status == 5, (command, text)
            assert "'others'" in text
            assert "grant writer" in text
        assert [key async for key in store.bucket("others").scan()] == ["theirs"]
        assert [key async for key in store.bucket("hers").scan()] == []
    assert sorted(os.listdir(tmp_path)) == ["both.jsonl", "credential", "plain.csv"]
    assert (await as_writer("import", "both.jsonl", "--bucket", "hers"))[0] == 0
    assert (await as_writer("backup", "backup", "--bucket", "hers"))[0] == 0
    assert (await as_writer("restore", "backup", "--merge"))[0] == 0
    status, text = await as_writer("restore", "backup", "--bucket", "hers", "--as", "others")
    assert status == 5
    assert "'others'" in text
