"""Commands use the options that they are given, or say that they do not."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import pytest

from dyn_cli.dev.up import open_or_create
from dyn_cli.main import run
from dynamo_py.sync import open_node

BACKUP = shlex.quote(str(Path(__file__).parents[2] / "released" / "backup-2"))


@pytest.fixture(autouse=True)
def in_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def node(tmp_path):
    with open_node(data_dir=tmp_path / "node", partitions=4, listen="127.0.0.1:0") as opened:
        yield opened


@pytest.fixture
def shell(node, capsys):
    """Run a command line on the node, and return its stdout and stderr."""

    def run_line(line: str, status: int = 0) -> tuple[str, str]:
        assert run(["--node", node.addresses["client"], *shlex.split(line)]) == status
        return capsys.readouterr()

    return run_line


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("cluster wait --for converged --ignore n2", "--ignore has no effect"),
        ("repair --bucket b", "--bucket has no effect"),
        ("config set n log_level=info --force", "--force has no effect"),
        (f"restore {BACKUP} --merge --force", "--force has no effect"),
        (f"restore {BACKUP} --replace --dry-run --force", "--force has no effect"),
        ("bench run --operations 1 --seconds 1", "--seconds has no effect"),
        ("bench run --rate 1 --in-flight 1", "--in-flight has no effect"),
        ("bench run --keys latest --sample 1", "--sample has no effect"),
        ("bench run --dir elsewhere", "--dir has no effect"),
    ],
)
def test_an_unused_option_is_reported_before_connecting(line, warning, unused_address, capsys):
    assert run(["--node", unused_address, "--timeout", "0.05", *shlex.split(line)]) == 3
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize("words", [["--data", "scratch"], ["--node", "127.0.0.1:1"], ["--dir="]])
def test_a_purge_that_names_another_target_deletes_nothing(words):
    open_or_create(Path(".dev"), nodes=1)
    files = os.listdir(".dev")
    assert run(["dev", "down", "--purge", *words]) == 2
    assert os.listdir(".dev") == files


def test_a_dev_command_accepts_a_node_of_its_own_cluster(capsys):
    open_or_create(Path(".dev"), nodes=1, base_port=22000)
    assert run(["--node", "localhost:22000", "dev", "status"]) == 0
    assert "--node has no effect" in capsys.readouterr().err


def test_a_node_uses_the_directory_before_the_name_of_the_command(monkeypatch, capsys):
    configs = []
    monkeypatch.setattr("dynamo_py.node.process.run", lambda config, **_: configs.append(config))
    monkeypatch.setattr("dynamo_py.runtime.observability.log.log_to_stderr", lambda *_: None)
    monkeypatch.setattr("dynamo_py.runtime.observability.log.set_logging", lambda *_: None)
    addresses = ["--listen", "127.0.0.1:1", "--listen", "127.0.0.1:2"]
    assert run(["--data", "d", "node", "run", "--name", "n", *addresses]) == 0
    assert [(each.data_dir, each.listen) for each in configs] == [("d", "127.0.0.1:2")]
    assert "--listen has several values" in capsys.readouterr().err


@pytest.mark.slow
def test_a_harmless_unused_option_gets_a_warning(shell, node):
    shell("set k v")
    out, err = shell(f"get k --from {node.store.admin.status().nodes[0].name} --r 1 --pr 1")
    assert (out, "--r and --pr have no effect with --from" in err) == ("v", True)
    assert shell("get k --r 1").err == ""
    line = "changes --cursor now --cursor-file cursor"
    assert shell(line).err == ""
    assert "--cursor has no effect" in shell(line).err
    shell("backup copy")
    assert "does not use --node" in shell("backup copy --check").err


@pytest.mark.slow
@pytest.mark.parametrize("bucket", ["", "--bucket default"])
def test_a_restore_uses_all_prefixes(shell, bucket):
    for key in ("a/1", "b/1", "c/1"):
        shell(f"set {key} old")
    shell("backup copy")
    for key in ("a/1", "b/1", "c/1", "a/2", "b/2", "c/2", "d/1"):
        shell(f"set {key} new")
    restore = f"restore copy {bucket} --replace --force --prefix b/"
    assert "no keys that begin with d/" in shell(f"{restore} --prefix d/", status=1).err
    shell(f"{restore} --prefix a/ --prefix a/1")
    found = sorted(shell("scan --values").out.splitlines())
    assert found == ["a/1\told", "b/1\told", "c/1\tnew", "c/2\tnew", "d/1\tnew"]
    shell("restore copy --bucket default --as other --prefix a/ --prefix c/")
    assert sorted(shell("scan --bucket other").out.split()) == ["a/1", "c/1"]


@pytest.mark.slow
def test_an_empty_result_names_the_default_bucket(shell):
    shell("set k v --bucket orders")
    for line in ("count orders", "scan orders", "count orders --json"):
        assert "in bucket default: name another bucket with --bucket" in shell(line).err
    assert shell("count x --bucket orders") == ("0\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("bucket", ["b", "strong/b"])
def test_ttl_never_overrides_the_ttl_of_the_bucket(shell, bucket):
    shell(f"bucket set {bucket} ttl=60")
    shell(f"set expire v --bucket {bucket}")
    for line in ("set set v --ttl", "put put v --ttl", "incr incr --ttl", "sadd sadd m --ttl"):
        shell(f"{line} never --bucket {bucket}")
    assert shell(f"expire expire never --bucket {bucket}").out == "never expires\n"
    for key in ("set", "put", "incr", "sadd", "expire"):
        assert shell(f"ttl {key} --bucket {bucket}").out == "never\n"
    assert "a lock must expire" in shell("lock a --ttl never -- true", status=2).err


@pytest.mark.slow
def test_a_suggested_command_acts_on_the_same_key_of_the_same_store(shell, node):
    key = "--bucket='--a b' -- '-$k'"
    shell(f"put {key} 1")
    suggested = shlex.split(shell(f"put {key} 2").err.partition("them: dyn-cli")[2])
    assert node.addresses["client"] in suggested
    assert run(suggested) == 0
    assert shell(f"get {key}").out.endswith("VALUE")


@pytest.mark.slow
def test_an_empty_prefix_selects_all_keys_but_deletes_none(shell):
    shell("set a old")
    for line in ("backup copy", "export all.jsonl"):
        out, err = shell(f"{line} --prefix ''")
        assert ("1 key" in out, "--prefix is empty" in err) == (True, True)
    for mode in ("", "--merge", "--replace"):
        shell("delete a")
        assert "--prefix is empty" in shell(f"restore copy {mode} --prefix ''").err
        assert shell("get a").out == "old"
    shell("set b new")
    shell("restore copy --replace --force --prefix ''", status=2)
    assert shell("get b").out == "new"
    assert "NODE is empty" in shell("scrub ''").err


@pytest.mark.slow
def test_an_empty_data_directory_is_the_working_directory_only_if_that_holds_a_store(capsys):
    assert run(["--data", "", "restore", shlex.split(BACKUP)[0]]) == 2
    assert os.listdir() == []
    open_node(data_dir=".", partitions=4).close()
    assert run(["--data", "", "set", "k", "v"]) == 0
    assert "--data is empty" in capsys.readouterr().err
