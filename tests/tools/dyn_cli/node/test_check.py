"""`node run --check` gives the status and the reason of the real start, and changes nothing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from certificates import HOSTS, new_authority, write_node
from dyn_cli.main import run
from dynamo_py.sync import open_node

NODE = "node run --name n --data data --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0"


@pytest.fixture(autouse=True)
def in_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def files() -> dict[Path, tuple[int, int]]:
    """Return the size and the change time of everything in the working directory."""
    found = {path: path.stat() for path in (Path(), *Path().rglob("*"))}
    return {path: (seen.st_size, seen.st_ctime_ns) for path, seen in found.items()}


def check(options: str = "") -> int:
    before = files()
    status = run([*NODE.split(), "--check", *options.split()])
    assert files() == before
    return status


def in_subprocess(options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dyn_cli", *NODE.split(), *options.split()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def used_directory() -> Path:
    with open_node(data_dir="data", partitions=4):
        return Path("data")


def certificates(**arguments: float) -> Path:
    authority = new_authority()
    return write_node(Path("certs"), authority, authority.sign_node("n", HOSTS, **arguments))


def service_files() -> Path:
    """Give the working directory to a service's user, and root's certificates to its group."""
    os.chown(".", 12345, 12345)
    directory = certificates()
    (directory / "first-admin").write_text("root")
    for path in (directory, *directory.iterdir()):
        os.chown(path, 0, 23456)
        path.chmod(0o750 if path.is_dir() else 0o640)
    return directory


def give_away(directory: Path) -> Path:
    for path in (directory, *directory.iterdir()):
        os.chown(path, 12345, 12345)
    return directory


def lose_store() -> None:
    for path in used_directory().glob("store.*"):
        path.unlink()


def block_token(name: str) -> None:
    certificates()
    (used_directory() / name).mkdir()


FAULTS = {
    "invalid setting": ("--partitions 3", lambda: None),
    "no port for sisters": ("--processes 2", lambda: None),
    "file as directory": ("", lambda: Path("data").touch()),
    "foreign files": ("", lambda: Path("data/notes").mkdir(parents=True)),
    "other cluster": ("--cluster other", used_directory),
    "other engine": ("--engine rocksdb", used_directory),
    "lost identity": ("", lambda: (used_directory() / "node.json").unlink()),
    "damaged identity": ("", lambda: (used_directory() / "node.json").write_text("{")),
    "lost store": ("", lose_store),
    "no certificates": ("--security certs", lambda: None),
    "expired certificate": ("--security certs", lambda: certificates(days=-1e-4)),
    "public key file": ("--security certs", lambda: (certificates() / "tls.key").chmod(0o644)),
    "bad admin": ("--security certs", lambda: (certificates() / "first-admin").write_text("")),
    "directory as token": ("--security certs", lambda: block_token("admin.token")),
    "directory as new token": ("--security certs", lambda: block_token("admin.token.new")),
    "long zone": (f"--zone {'z' * 257} --seed 127.0.0.1:1", lambda: None),
    "address of no interface": ("--http 192.0.2.99:21000", lambda: None),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_check_fails_like_the_start(fault, capsys):
    options, prepare = FAULTS[fault]
    prepare()
    status = check(options)
    said = capsys.readouterr().err.splitlines()[-1].replace("n cannot start: ", "")
    started = in_subprocess(options)
    assert status == started.returncode != 0
    assert said.partition(".")[0] in started.stderr


def test_a_new_directory_is_not_created_and_a_used_one_is_not_touched(capsys):
    assert check() == 0
    used_directory()
    assert check() == 0
    assert capsys.readouterr().out == "n can start\n" * 2


def test_only_a_running_node_excuses_a_port_in_use(capsys):
    with open_node(data_dir="data", partitions=4, http_listen="127.0.0.1:0") as node:
        address = node.addresses["http"]
        words = [*NODE.split(), "--check", "--http", address]
        assert run(words) == 0
        assert run([*words, "--listen", address]) == 5
        assert run([*words, "--data", "other"]) == 5
        assert run([*words, "--cluster", "other"]) == 5
        node.store.bucket("b").put("k", b"v")
    assert capsys.readouterr().err.count("address already in use") == 2


def test_each_process_is_checked(unused_address, capsys):
    options = f"--processes 2 --seed {unused_address}"
    assert check(options) == 0
    assert capsys.readouterr().out == "n, n-2 can start\n"
    Path("data-2/notes").mkdir(parents=True)
    assert check(options) == 5
    assert "n-2 cannot start: " in capsys.readouterr().err


def test_under_systemd_a_refusal_has_the_status_that_prevents_restarts(monkeypatch, tmp_path):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    statuses = [in_subprocess(f"--security certs {more}").returncode for more in ("--check", "")]
    assert statuses == [78, 78]


def test_certificates_that_will_cause_trouble_are_warnings(capsys):
    certificates(days=5.5)
    assert check("--security certs --peer-advertise 127.0.0.2:7701") == 0
    warnings = capsys.readouterr().err
    assert "expires in 5 days" in warnings
    assert "certificate does not name 127.0.0.2" in warnings


@pytest.mark.parametrize("name", ["data", "LOCK", "store.sqlite3"])
def test_a_file_that_the_user_cannot_write_is_named(name, monkeypatch, capsys):
    used_directory()
    monkeypatch.setattr(
        os, "access", lambda path, mode, effective_ids: path.name != name
    )  # Root may write all.
    assert check() == 5
    assert name in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.parametrize("has_started", [True, False])
@pytest.mark.parametrize("name", ["", "ca.crt", "tls.crt", "tls.key", "first-admin"])
def test_root_reads_the_certificates_as_the_owner_of_the_directory(name, has_started, capsys):
    directory = service_files()
    if has_started:
        give_away(used_directory())
    assert check("--security certs") == 0
    os.chown(directory / name, 0, 0)
    ids = os.geteuid(), os.getegid(), os.getgroups()
    assert check("--security certs") == 5
    assert "user 12345 cannot read" in capsys.readouterr().err
    assert (os.geteuid(), os.getegid(), os.getgroups()) == ids


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.parametrize("name", ["LOCK", "node.json", "store.sqlite3"])
def test_root_opens_the_data_directory_as_its_owner(name, capsys):
    Path().chmod(0o755)
    directory = give_away(used_directory())
    assert check() == 0
    os.chown(directory / name, 0, 0)
    assert check() == 5
    assert "user 12345 owns the data directory, but cannot use it" in capsys.readouterr().err
    assert os.geteuid() == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_the_advice_for_a_public_key_file_keeps_it_readable_for_the_service(capsys):
    (service_files() / "tls.key").chmod(0o644)
    assert check("--security certs") == 5
    assert "chmod 640" in capsys.readouterr().err


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a key to another group")
def test_root_accepts_a_key_for_a_service_before_the_first_start():
    key = certificates() / "tls.key"
    for path in (Path(), key.parent, *key.parent.iterdir()):
        path.chmod(0o755)
    key.chmod(0o640)
    assert check("--security certs") == 5
    os.chown(key, 0, 12345)
    assert check("--security certs") == 0
