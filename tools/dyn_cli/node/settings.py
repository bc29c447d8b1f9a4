"""Builds the configuration of `node run` from a file, environment variables and options."""

from __future__ import annotations

import codecs
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dyn_cli.framework.command import usage_error

if TYPE_CHECKING:
    from dynamo_py.config import NodeConfig

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""Byte order marks that Windows programs write at the start of a file, with their encodings."""


def config_of(config_file: Path | None, given: dict[str, Any]) -> NodeConfig:
    """Return the node's configuration, or raise a usage error if it is invalid.

    ``given`` holds the command-line options. They override environment variables, which in turn
    override the file.
    """
    from dynamo_py.config import SETTINGS, config_from_mapping
    from dynamo_py.errors import InvalidRequest

    # A Python parameter name cannot contain a dot, so the options use ``__`` instead.
    # click passes None or () for an option that was omitted.
    options = {name.replace("__", "."): v for name, v in given.items() if v not in (None, ())}
    path = "" if config_file is None else str(config_file.absolute())
    try:
        in_file = {} if config_file is None else read_toml(config_file)
        _resolve_directory(in_file, config_file)
        variables, set_by = _variables()
        overrides = variables | options
        _resolve_directory(overrides, None)
        fields = in_file | overrides
        _check_required(fields, in_file)
        # Record each setting's source: an option, a variable, or otherwise the file's path.
        set_by |= {name: SETTINGS[name].option for name in options}
        return config_from_mapping(fields, lambda name: set_by.get(name, path))
    except InvalidRequest as error:
        raise usage_error(error.message) from None


def _check_required(fields: dict[str, Any], in_file: dict[str, Any]) -> None:
    """Raise a usage error if a required setting is missing, and name a likely typo in the file."""
    from dynamo_py.config import SETTINGS, nearest_setting

    for name in ("name", "data_dir"):
        if not fields.get(name):
            unknown = (key for key in in_file if key not in SETTINGS)
            typo = next((key for key in unknown if nearest_setting(key) == name), None)
            hint = f": the file has {typo!r}, which is called {name!r}" if typo else ""
            raise usage_error(f"missing {SETTINGS[name].option}{hint}")


def read_toml(path: Path) -> dict[str, Any]:
    """Read settings from a TOML file. Raises a usage error if it is unreadable or invalid."""
    import tomllib

    try:
        data = path.read_bytes()
    except OSError as error:
        raise usage_error(f"{path}: {error.strerror}") from None
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if data.startswith(mark)), "utf-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise usage_error(f"{path}: line {line} is not UTF-8: save the file as UTF-8") from None
    # UTF-16 without a byte order mark can pass as UTF-8, but is then full of NULs.
    if "\0" in text:
        raise usage_error(f"{path} is no text in UTF-8: save the file as UTF-8")
    try:
        return tomllib.loads(re.sub("\r\n?", "\n", text))  # TOML does not allow a lone CR.
    # A very long number raises a plain `ValueError` instead of `TOMLDecodeError`.
    except (ValueError, RecursionError) as error:
        advice = ': texts need quotes, as in name = "n1"' if "Invalid value" in str(error) else ""
        raise usage_error(f"{path}: {error}{advice}") from None


def _resolve_directory(fields: dict[str, Any], config_file: Path | None) -> None:
    """Resolve the directory settings in place, relative to ``config_file`` if there is one."""
    from dynamo_py.storage.directory import data_directory

    beside = None if config_file is None else config_file.parent
    section = fields.get("security")
    # The security directory may be written with a dotted name, or inside a [security] table.
    for table, name in (
        (fields, "data_dir"),
        (fields, "security.directory"),
        (section if isinstance(section, dict) else {}, "directory"),
    ):
        if isinstance(table.get(name), str) and table[name]:
            table[name] = data_directory(table[name], beside)


def _variables() -> tuple[dict[str, Any], dict[str, str]]:
    """Read settings from the environment.

    Returns two mappings, both keyed by setting name: the values, and the variables that set them.

    Empty variables are ignored. An unknown variable is a usage error only if it looks like a
    misspelled setting, because Kubernetes sets ``DYN_NODE_PORT`` and others for a service named
    ``dyn-node``.
    """
    from dynamo_py.config import SETTINGS, VARIABLE_PREFIX, nearest_setting, variable_of
    from dynamo_py.errors import InvalidRequest
    from dynamo_py.runtime.setting_values import parsed

    names = {variable_of(name): name for name in SETTINGS}
    found: dict[str, Any] = {}
    for key, text in sorted(os.environ.items()):
        name = names.get(key)
        if not key.startswith(VARIABLE_PREFIX) or not text:
            continue
        if name is None:
            near = nearest_setting(key.removeprefix(VARIABLE_PREFIX))
            if near is not None:
                raise usage_error(f"{key} is no setting: did you mean {variable_of(near)}?")
            continue
        try:
            found[name] = parsed(text, SETTINGS[name].type)
        except InvalidRequest as error:
            raise usage_error(f"{key}: {error.message}") from None
    return found, {name: variable_of(name) for name in found}
