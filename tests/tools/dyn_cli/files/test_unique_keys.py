"""An import fails if records that are distinct in their database replace each other."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dyn_cli.files import columns
from dyn_cli.framework.failures import ExitStatus


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "wrong", "advice", "right"),
    [
        ('{"Item":{"pk":{"S":"%s"},"sk":{"N":"%d"}}}', ["--key", "pk"], "pk,SORT_KEY", "pk,sk"),
        ('{"key":"%s","_id":{"$oid":"%024d"}}', [], "_id", "_id"),
    ],
    ids=["dynamodb", "mongodb"],
)
def test_a_key_that_repeats_after_the_sample_fails_the_import(
    dyn_cli, monkeypatch, row, wrong, advice, right
):
    monkeypatch.setattr(columns, "SAMPLED_ROWS_MAX", 3)
    Path("rows.json").write_text("\n".join(row % (key, n) for n, key in enumerate("abca")))
    command = ("import", "rows.json", "--bucket", "unique-keys", "--json")
    ran = dyn_cli(*command, *wrong)
    assert (ran.status, json.loads(ran.out)["replaced"]) == (ExitStatus.ANSWER_IS_NO, 1)
    assert f"--key {advice}" in ran.err
    ran = dyn_cli(*command, "--key", right)
    assert (ran.status, json.loads(ran.out)["stored"]) == (ExitStatus.DONE, 4)
