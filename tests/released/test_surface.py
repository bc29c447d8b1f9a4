"""What each released commit offered is still there: programs written against it go on working.

What is new since is not looked at. `surface.py` prints the document of a later release.
"""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent
RELEASES = ("ec85b52", "4aae3d3", "cfbaeca", "d4a6757a", "bc3fa1cd", "cacc56d0")
RESULTS = {"dynamo_py.aio.Scanned"}
"""What calls return. No program makes one: that takes the inside of a store."""
SUGGESTIONS = {
    f"dynamo_py{client}.{call}"
    for client in ("", ".aio", ".sync")
    for call in ("Bucket.expire", "Store.transaction")
}
"""Names that only raised an `AttributeError` with a suggestion, and are now real calls."""


@pytest.fixture(scope="module", params=RELEASES)
def released(request: pytest.FixtureRequest) -> dict[str, Any]:
    found = json.loads((HERE / f"{request.param}.json").read_text(encoding="utf-8"))
    assert isinstance(found, dict)
    return found


@pytest.fixture(scope="module")
def now() -> dict[str, Any]:
    spec = importlib.util.spec_from_file_location("released_surface", HERE / "surface.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return dict(module.surface())


def is_callable_as_before(before: list[str] | None, now: list[str] | None) -> bool:
    """Whether every call that fitted ``before`` fits ``now`` too."""
    if before is None or now is None:
        return before == now
    if "*boundary=" in before:  # An enum, whose signature depends on the version of Python.
        return now == ["**values"]
    positional = [name for name in before if not name.startswith("*")]
    by_name = {name.strip("*=") for name in before}
    added = [name for name in now if name.strip("*=") not in by_name]
    return (
        [name.rstrip("=") for name in now[: len(positional)]]
        == [name.rstrip("=") for name in positional]
        and by_name <= {name.strip("*=") for name in now}
        and all(name.endswith("=") or name.startswith("**") for name in added)
    )


def begins_with(now: Any, before: Any) -> bool:
    """Whether a message, and each part of it, at most gained fields at its end."""
    if not isinstance(before, list) or not isinstance(now, list):
        return bool(now == before)
    return len(now) >= len(before) and all(map(begins_with, now, before))


def test_every_python_name_takes_the_arguments_that_it_took(
    released: dict[str, Any], now: dict[str, Any]
) -> None:
    names = now["python"]
    changed = [
        name
        for name, parameters in released["python"].items()
        if name not in names
        or not (name in RESULTS | SUGGESTIONS or is_callable_as_before(parameters, names[name]))
    ]
    assert not changed


def test_every_command_has_the_arguments_and_options_that_it_had(
    released: dict[str, Any], now: dict[str, Any]
) -> None:
    missing = {
        command: sorted(set(options) - set(now["commands"].get(command, ())))
        for command, options in released["commands"].items()
        if command not in now["commands"] or not set(options) <= set(now["commands"][command])
    }
    assert not missing


def test_every_setting_has_its_name(released: dict[str, Any], now: dict[str, Any]) -> None:
    for kind, settings in released["settings"].items():
        assert set(settings) <= set(now["settings"][kind])


def test_every_message_has_its_number_and_begins_with_the_fields_that_it_had(
    released: dict[str, Any], now: dict[str, Any]
) -> None:
    changed = [
        number
        for number, fields in released["messages"].items()
        if not begins_with(now["messages"].get(number, []), fields)
    ]
    assert not changed


def test_what_status_and_admin_show_has_its_names(
    released: dict[str, Any], now: dict[str, Any]
) -> None:
    for kind, fields in released["shown"].items():
        assert now["shown"][kind][: len(fields)] == fields


def test_every_metric_is_there(released: dict[str, Any], now: dict[str, Any]) -> None:
    assert set(released["metrics"]) <= set(now["metrics"])


def test_every_route_takes_the_parameters_that_it_took(
    released: dict[str, Any], now: dict[str, Any]
) -> None:
    changed = [
        route
        for route, parameters in released.get("routes", {}).items()
        if not set(parameters) <= set(now["routes"].get(route, ()))
    ]
    assert not changed


@pytest.mark.parametrize(
    ("before", "now", "fits"),
    [
        (["key"], ["key", "ttl="], True),
        (["key"], ["key", "*ttl="], True),
        (["key"], ["key", "ttl"], False),
        (["key", "*timeout="], ["*timeout=", "key"], False),
        (["key", "value"], ["value", "key"], False),
        (["key", "*timeout="], ["key"], False),
    ],
)
def test_the_rule_on_arguments(before: list[str], now: list[str], fits: bool) -> None:
    assert is_callable_as_before(before, now) is fits
