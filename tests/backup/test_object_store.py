"""Backups in an object store: S3, by a server of moto's on loopback.

In a process of its own, since the threads of both go on until its end.
"""

from __future__ import annotations

import subprocess
import sys

import pytest
from fsspec.implementations.local import LocalFileSystem

from dynamo_py.backup.object_store import ObjectStore
from dynamo_py.backup.places import read, write

pytestmark = pytest.mark.slow

PROGRAM = """
import os
import threading
import traceback

import boto3
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from pytest import raises
from werkzeug.serving import make_server

from dynamo_py.backup.places import place_of, read, write
from dynamo_py.errors import WrongState

moto = DomainDispatcherApplication(create_backend_app)
refusal = lambda request: None  # Returns the status and the code of an error, or None.


def guarded(request, respond):
    if found := refusal(request):
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        respond(f"{found[0]} Error", [("Content-Type", "application/xml")])
        return [f"<Error><Code>{found[1]}</Code><Message>no</Message></Error>".encode()]
    return moto(request, respond)


server = make_server("127.0.0.1", 0, guarded, threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ["AWS_ENDPOINT_URL"] = endpoint = f"http://127.0.0.1:{server.server_port}"
s3 = boto3.client("s3", endpoint_url=endpoint)
s3.create_bucket(Bucket="backups")
store = place_of("s3://backups/shop/monday")
"""
SETTINGS = {
    "AWS_ACCESS_KEY_ID": "a",
    "AWS_SECRET_ACCESS_KEY": "b",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",  # Nobody is to be asked for credentials.
}


def run(body: str) -> None:
    """Run ``body`` with an empty ``store``."""
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM + body], env=SETTINGS, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_rights_to_one_prefix_suffice_and_no_bucket_is_created():
    run("""
with raises(WrongState, match="bucket of s3://bakups/monday does not exist"):
    with (mistyped := place_of("s3://bakups/monday")).writing():
        mistyped.names()
assert len(s3.list_buckets()["Buckets"]) == 1

def refusal(request):
    path, query = request["PATH_INFO"], request["QUERY_STRING"]
    is_inside = path.startswith("/backups/shop/") or "prefix=shop%2F" in query
    return (403, "AccessDenied") if not is_inside or path.endswith("missing") else None

parent = place_of("s3://backups/shop")
assert parent.folders() == []
s3.put_object(Bucket="backups", Key="shop/monday/", Body=b"")  # A folder made in the console.
assert store.names() == []
with store.writing():
    write(store, "one", b"1" * 1000)
    write(store, "two", b"2")
    assert store.sizes() == {"one": 1000, "two": 1}
    store.remove("two")
    store.remove("two")
assert parent.folders() == ["monday"]
assert read(parent.child("monday"), "one") == b"1" * 1000
for name in ("two", "missing"):
    with raises(FileNotFoundError):
        store.open(name)
""")


def test_writes_are_conditional_if_the_store_supports_that():
    run("""
write(store, "one", b"1")
write(store, "one", b"1")  # As when the reply was lost.
with raises(FileExistsError):
    write(store, "one", b"2")
assert read(store, "one") == b"1"

conflicts = [(409, "ConditionalRequestConflict")]
refusal = lambda request: conflicts and conflicts.pop()
write(store, "two", b"2")
refusal = lambda request: "HTTP_IF_NONE_MATCH" in request and (501, "NotImplemented")
write(store, "three", b"3")
assert store.names() == ["one", "three", "two"]
""")


def test_errors_of_the_library_are_os_errors_without_secrets():
    run("""
for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
    del os.environ[name]
url = "s3://ann:dummy-secret@backups/monday"
with raises(OSError) as caught:
    place_of(url).names()
assert "dummy-secret" not in "".join(traceback.format_exception(caught.value))
for call in (store.names, lambda: read(store, "manifest.json"), lambda: write(store, "a", b"")):
    with raises(OSError, match="credentials") as caught:
        call()
    assert caught.value.filename.startswith("s3://backups/shop/monday")
""")


@pytest.mark.parametrize("may_rename", [True, False])
def test_a_file_server_gets_directories_and_no_file_is_overwritten(may_rename, tmp_path):
    uploads = []

    class Server(LocalFileSystem):
        def put_file(self, source, path):
            uploads.append(path.rpartition("/")[2])
            super().put_file(source, path)

        def mv(self, source, path):
            if not may_rename:
                raise PermissionError
            super().mv(source, path)

    store = ObjectStore(
        Server(), f"{tmp_path}/shop/monday", "ftp://127.0.0.1/shop/monday", "monday"
    )
    with store.writing():
        write(store, "one", b"1")
        with pytest.raises(FileExistsError):
            write(store, "one", b"2")
    assert read(store, "one") == b"1"
    assert ("one" in uploads) != may_rename, "a partial upload must not have its final name"


def test_a_path_with_two_slashes_works_as_in_release_03():
    run("""
store = place_of("s3://backups/nightly//monday")
with store.writing():
    write(store, "file", b"content")
assert (store.names(), read(store, "file")) == (["file"], b"content")
for url in ("s3://backups//monday", "s3://backups/monday?region=eu"):
    with raises(WrongState, match="cannot contain"), place_of(url).writing():
        pass
""")


def test_a_chain_grows_without_the_right_to_delete_and_reveals_damage():
    run("""
import tempfile
from dyn_cli.main import run

def refusal(request):
    if request["REQUEST_METHOD"] == "DELETE" or "delete" in request["QUERY_STRING"]:
        return 403, "AccessDenied"

with tempfile.TemporaryDirectory() as data:
    cli = lambda *words: run([*words, "--data", data])
    import dynamo_py.sync
    with dynamo_py.sync.open_node(data_dir=data):
        pass
    for key, options in (("a", ()), ("b", ("--incremental",)), ("c", ("--incremental",))):
        assert cli("set", key, "value") == cli("backup", str(store), *options) == 0
    assert b'"format": 2' in read(store, "manifest.json")
    assert cli("restore", str(store), "--verify") == 0
    folder, name = store.child("increment-000001"), "records-000001.jsonl.zst"
    folder.overwrite(name, read(folder, name)[::-1])
    assert cli("backup", str(store), "--incremental") == 5
""")
