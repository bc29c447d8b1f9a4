"""`transaction`, against a node."""

from __future__ import annotations

import io
import json

import pytest

from dyn_cli.main import run
from dynamo_py import sync


@pytest.fixture(autouse=True)
def bucket(tmp_path, monkeypatch):
    with sync.open_node(data_dir=tmp_path / "n", partitions=1, listen="127.0.0.1:0") as node:
        monkeypatch.setenv("DYN_NODES", node.addresses["client"])
        node.store.admin.set_bucket("strong/t", codec="cbor")
        yield node.store.bucket("strong/t")


def document(**items):
    keys = [{"bucket": "strong/t", "key": key, **fields} for key, fields in items.items()]
    return json.dumps({"keys": keys}, ensure_ascii=False)


def test_a_context_from_get_commits_only_once(bucket, capsys, monkeypatch):
    def commit(text):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        return run(["--json", "transaction"]), json.loads(capsys.readouterr().out)

    for value in (1, 2):  # The first context is that of a missing key.
        run(["--json", "get", "z", "--bucket", "strong/t"])
        change = {"context": json.loads(capsys.readouterr().out)["context"], "value": value}
        done = commit(document(z=change, a={"if_absent": True}))
        assert done == (0, {"written": 1, "checked": 1})
        status, answer = commit(document(z=change, a={"value": 0}))
        assert (status, answer["error"]["type"]) == (5, "ConditionFailed")
        assert answer["error"]["part"] == 0
        assert [bucket.get(key).one() for key in "az"] == [None, value]
    assert commit("")[0] == commit(document(a={"valu": 1}))[0] == 2


def test_a_file_may_have_a_byte_order_mark_or_be_in_utf_16(bucket, tmp_path):
    path = tmp_path / "t.json"
    assert run(["transaction", str(path)]) == 2
    for encoding in ("utf-8-sig", "utf-16", "utf-16-be"):
        path.write_text(document(é={"value": encoding}) + "\r\n", encoding=encoding)
        assert run(["transaction", str(path)]) == 0
        assert bucket.get("é").one() == encoding
