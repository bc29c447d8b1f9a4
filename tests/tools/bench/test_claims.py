"""`bench.claims` prints a row for each change."""

from __future__ import annotations

from click.testing import CliRunner

from bench import claims


def test_each_change_gets_a_row(monkeypatch):
    shape = claims.RingShape((2,) * 4, 32)
    monkeypatch.setattr(claims, "SHAPES", [shape])
    rows = CliRunner().invoke(claims.main, catch_exceptions=False).output.splitlines()[2:]
    assert [row[:18].strip() for row in rows] == [name for name, _ in claims.changes(shape)]
