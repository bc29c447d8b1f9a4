"""Checks the shape of every finding that any test in this folder produces."""

from __future__ import annotations

import pytest

from dynamo_py.server.diagnosis.findings import Finding
from tests.diagnosis.test_shape import check_shape


@pytest.fixture(autouse=True)
def _checked_findings(monkeypatch):
    rendered = Finding.rendered
    monkeypatch.setattr(Finding, "rendered", lambda finding: check_shape(rendered(finding)))
