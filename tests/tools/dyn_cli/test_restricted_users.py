"""Commands on a secure node: the rights that they need, and the advice that they give."""

from __future__ import annotations

import io
import json
import re
import shlex
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from dyn_cli.main import run
from dyn_cli.security.files import SecurityFiles
from dynamo_py.sync import NEVER, Store, open_node, open_store

pytestmark = pytest.mark.slow
NUMBERS = count()


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    home = tmp_path_factory.mktemp("home")
    SecurityFiles(home / "certs").create([], "admin")
    return home


@pytest.fixture(scope="module")
def address(home) -> Iterator[str]:
    settings = {"listen": "127.0.0.1:0", "security.directory": str(home / "certs/nodes")}
    with open_node(home / "node", partitions=8, **settings) as node:
        yield node.addresses["client"]


@pytest.fixture
def store(address, home, monkeypatch) -> Iterator[Store]:
    """The first admin's store, whose URL has paths that start with ``~``."""
    monkeypatch.setenv("HOME", str(home))
    files = "tls=~/certs/ca.crt&credential=cert:~/certs/admin.pem"
    with open_store(f"dynamos://{address}?{files}") as store:
        yield store


@pytest.fixture
def cli(store, address, monkeypatch, capsys, tmp_path):
    """Runs a command line, by default as the first admin. Returns the status and all output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("DYN_NODES", address)
    monkeypatch.setenv("DYN_TLS", "~/certs/ca.crt")

    def run_line(line: str, credential: str = "cert:~/certs/admin.pem") -> tuple[int, str]:
        monkeypatch.setenv("DYN_CREDENTIAL", credential)
        status = run(shlex.split(line))
        return status, "".join(capsys.readouterr())

    return run_line


def new_user(store: Store, right: str = "", name: str = "", **scope) -> str:
    """Add a user with at most one right, and return the credential."""
    name = name or f"user{next(NUMBERS)}"
    store.admin.add_user(name)
    if right:
        store.admin.grant(name, right, **scope)
    return f"token:{store.admin.add_token(name)}"


def advice_in(output: str) -> str:
    return re.findall(r"`dyn-cli ([^`]*)`", output)[-1]


def test_the_rights_that_the_manual_states_are_enough(cli, store):
    credentials = {each: new_user(store, each, bucket="own") for each in ("read", "write", "admin")}
    credentials["none"] = new_user(store, name="guest")
    lines = """
        admin bucket set own codec=json
        admin bucket ensure-index own n
        write set k '{"n": 1}' --bucket own
        write put k2 2 --bucket own
        write expire k 100 --bucket own
        write delete k2 --bucket own
        read get k --bucket own
        read ttl k --bucket own
        read scan --bucket own
        read count --bucket own
        read find n 1 --bucket own
        read changes --bucket own
        read explain k --bucket own
        read backup saved --bucket own
        read export own.jsonl --bucket own
        write restore saved --bucket own --merge
        write import own.jsonl
        admin security grant guest read --bucket own
        admin security revoke guest read --bucket own
        admin bucket drop-index own n
        admin bucket drop own --force
        none cluster ring
        none bucket list --all
        none bucket get own
        none security user list
    """
    for line in lines.strip().splitlines():
        right, command = line.split(maxsplit=1)
        status, output = cli(command, credentials[right])
        assert status == 0, f"{line}: {output}"


@pytest.mark.parametrize("name", ["Ann Lee", "-x", "a;b"])
def test_the_suggested_grant_gives_the_missing_right(cli, store, name):
    user, line = new_user(store, name=name), f"count --bucket={shlex.quote(name)}"
    assert cli(advice_in(cli(line, user)[1]))[0] == 0
    assert cli(line, user)[0] == 0


def test_the_suggested_index_keeps_the_other_indexes(cli, store):
    store.admin.set_bucket("my pods", codec="json", index='labels."app.name"')
    _, output = cli("find 'a;b' 1 --bucket 'my pods'")
    assert "ensure_index" not in output
    assert cli(advice_in(output))[0] == 0
    assert set(store.admin.bucket("my pods").index.split(",")) == {'labels."app.name"', "a;b"}


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("bucket ensure-index plain n", "add --codec json"),
        ("get k --bucket strong/b --r 2", "--r 1"),
        ("scan --bucket b --start z --stop 'a b'", "--start 'a b' --stop z"),
        ("scan --bucket b --prefix p --start a", "--start pa"),
        ("scan --bucket b --reverse", "`dyn-cli scan --prefix ann/ --bucket sorted/b --reverse`"),
        ("security user add admin --no-password", "`dyn-cli security user password admin`"),
    ],
)
def test_an_error_gives_advice_for_the_shell(cli, line, advice):
    status, output = cli(line)
    assert status == 5
    assert advice in output
    assert not re.search(r"\w[(=]", output)


def test_a_bucket_that_is_readable_in_part_has_no_figures(cli, store):
    for bucket in ("carts", "empty"):
        store.admin.set_bucket(bucket, codec="json")
    user = new_user(store, "write", "alice", bucket="carts", prefix="alice/")
    new_user(store, "read", "viewers", bucket="empty")
    store.admin.give_role("alice", "viewers")
    store.bucket("carts").put("alice/1", 1)
    listed = json.loads(cli("bucket list --all --json", user)[1])["buckets"]
    figures = {each["bucket"]: (each["keys"], each["bytes"]) for each in listed}
    assert figures == {"carts": (None, None), "empty": (0, 0)}
    assert "1 bucket not counted" in cli("bucket list --all", user)[1]


@pytest.mark.parametrize(
    ("scope", "advice"),
    [
        ("--bucket 'strong/*'", "use --bucket strong/"),
        ("--bucket '*'", "use --all"),
        ("--bucket 'orders-*'", "on each bucket"),
        ("--bucket b --prefix 'a b/*'", "use --prefix 'a b/'"),
    ],
)
def test_a_grant_of_a_pattern_names_the_option_that_works(cli, scope, advice):
    assert advice in cli(f"security grant admin read {scope}")[1]


def test_a_grant_of_a_pattern_warns_in_python(store):
    with pytest.warns(UserWarning, match="no wildcard"):
        store.admin.grant("admin", "write", bucket="maps/*")


def test_all_named_tokens_and_rights_are_revoked_despite_a_file_of_that_name(cli, store):
    Path("shop").touch()
    new_user(store, "write", "shop", bucket="orders")
    for _ in range(2):
        store.admin.add_token("shop")
    first, second, third = store.admin.users()["shop"].tokens
    assert cli(f"security user remove shop --token {first} --token {second}")[0] == 0
    assert cli("security revoke shop write --bucket orders")[0] == 0
    shop = store.admin.users()["shop"]
    assert (shop.tokens, shop.grants) == ((third,), ())
    status, output = cli(f"security user remove shop --token unknown --token {third}")
    assert status == 5
    assert f"not removed: unknown, {third}" in output


def test_bucket_set_uses_or_rejects_each_value(cli, store):
    assert cli("bucket set people codec=json index=city index=age,city ttl=5")[0] == 0
    for rejected in ("ttl=", "codec="):
        assert cli(f"bucket set people {rejected}")[0] == 2
    assert set(store.admin.bucket("people").index.split(",")) == {"city", "age"}
    assert cli("bucket set people index= ttl=1 ttl=2")[0] == 0
    assert (store.admin.bucket("people").index, store.admin.bucket("people").ttl) == (None, 2)
    assert "ttl=none" in cli("bucket set people ttl=never")[1]
    assert store.admin.set_bucket("people", ttl=5).ttl == 5
    assert store.admin.set_bucket("people", ttl=NEVER).ttl is None


def test_export_uses_all_prefixes(cli, store):
    store.bucket("some").overwrite_many(dict.fromkeys(["a/1", "a/2", "b/1", "c/1"], b"v"))
    assert cli("export f.jsonl --bucket some --prefix b/ --prefix a/ --prefix a/1")[0] == 0
    keys = [json.loads(line)["key"] for line in Path("f.jsonl").read_text().splitlines()]
    assert sorted(keys) == ["a/1", "a/2", "b/1"]


@pytest.mark.parametrize("row", ["Total,,3", "GRAND TOTAL:,,3", "x,,3\nSubtotal (2 rows),,3"])
def test_a_row_of_totals_is_imported_with_a_note(cli, row):
    Path("f.csv").write_text(f"id,name,price\ntotal-1,Total,1\nb,Sum,2\n{row}\n")
    status, output = cli("import f.csv --key id --bucket prices")
    rows = 3 + row.count("\n")
    assert (status, re.findall(r"line (\d) looks like a row of t", output)) == (0, [str(rows + 1)])
    assert f"{rows} lines stored" in output


@pytest.mark.parametrize(
    ("line", "status", "option"),
    [
        ("import f.jsonl --delimiter ';'", 0, "--delimiter"),
        ("import f.csv --unwrap none", 0, "--unwrap"),
        ("import f.csv --text --decimal ,", 0, "--decimal"),
        ("import redis://NODE --key id", 5, "--key"),
        ("security renew certs --user ann --authority", 2, "--authority"),
        ("security renew certs --user ann --host h", 0, "--host"),
        ("security renew certs --authority --host h", 0, "--host"),
    ],
)
def test_an_option_without_effect_is_reported(cli, address, line, status, option):
    Path("f.jsonl").write_text('{"key": "k", "n": 1}\n')
    Path("f.csv").write_text("key,n\nk,1\n")
    SecurityFiles(Path("certs")).create([], "admin")
    ended, output = cli(line.replace("NODE", address))
    assert ended == status
    assert f"{option} has no effect" in output


def test_a_password_from_a_windows_file_logs_in(cli, store, monkeypatch):
    saved = io.BytesIO("pässword\r\n".encode("utf-16"))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(saved))
    assert cli("security user add windows")[0] == 0
    assert cli("security user list", "windows:pässword")[0] == 0


@pytest.mark.parametrize("properties", [{"r": 1}, {"codec": "json", "index": "a"}])
def test_a_drop_that_lacks_the_admin_right_deletes_nothing(cli, store, properties):
    name = f"dropped{next(NUMBERS)}"
    store.bucket(name).overwrite("k", b"1")
    store.admin.set_bucket(name, **properties)
    status, output = cli(f"bucket drop {name} --force", new_user(store, "write", bucket=name))
    assert status == 5
    assert "no right to administer" in output
    assert "give the command again" not in output
    assert store.bucket(name).count() == 1


def test_a_writer_can_drop_a_bucket_without_properties(cli, store):
    store.bucket("plain").overwrite("k", b"1")
    assert cli("bucket drop plain --force", new_user(store, "write", bucket="plain"))[0] == 0
    assert store.bucket("plain").count() == 0
