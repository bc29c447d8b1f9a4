"""The settings of `node run`: from a file, from environment variables and from options."""

from __future__ import annotations

import codecs
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dyn_cli.framework.command import usage_error

if TYPE_CHECKING:
    from dynamo_py.config import NodeConfig

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
"""The byte order marks with which programs on Windows begin a file, and their encodings."""


def config_of(config_file: Path | None, given: dict[str, Any]) -> NodeConfig:
    """The node's configuration; raises a usage error if it is invalid.

    ``given`` are the options: they win over environment variables, and these over the file.
    """
    from dynamo_py.config import SETTINGS, config_from_mapping, nearest_setting
    from dynamo_py.errors import InvalidRequest

    # Parameters of functions have ``__`` in place of a dot.
    options = {name.replace("__", "."): v for name, v in given.items() if v not in (None, ())}
    path = "" if config_file is None else str(config_file.absolute())
    try:
        in_file = {} if config_file is None else read_toml(config_file)
        _resolve_directory(in_file, config_file)
        variables, set_by = _variables()
        outside = variables | options
        _resolve_directory(outside, None)
        fields = in_file | outside
        for name in ("name", "data_dir"):
            if not fields.get(name):
                unknown = (key for key in in_file if key not in SETTINGS)
                typo = next((key for key in unknown if nearest_setting(key) == name), None)
                hint = f": the file has {typo!r}, which is called {name!r}" if typo else ""
                raise usage_error(f"missing {SETTINGS[name].option}{hint}")
        set_by |= {name: SETTINGS[name].option for name in options}
        return config_from_mapping(fields, lambda name: set_by.get(name, path))
    except InvalidRequest as error:
        raise usage_error(error.message) from None


def read_toml(path: Path) -> dict[str, Any]:
    """The settings in a file; raises a usage error if it cannot be read or is not TOML."""
    import tomllib

    try:
        data = path.read_bytes()
    except OSError as error:
        raise usage_error(f"{path}: {error.strerror}") from None
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), "utf-8")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise usage_error(f"{path}: line {line} is not UTF-8: save the file as UTF-8") from None
    if "\0" in text:
        raise usage_error(f"{path} is no text in UTF-8: save the file as UTF-8")
    try:
        return tomllib.loads(re.sub("\r\n?", "\n", text))  # TOML knows no lone CR.
    except (ValueError, RecursionError) as error:  # Not only `TOMLDecodeError`: for a long number.
        advice = ': texts need quotes, as in name = "n1"' if "Invalid value" in str(error) else ""
        raise usage_error(f"{path}: {error}{advice}") from None


def _resolve_directory(fields: dict[str, Any], config_file: Path | None) -> None:
    from dynamo_py.storage.directory import data_directory

    beside = None if config_file is None else config_file.parent
    section = fields.get("security")
    for place, name in (
        (fields, "data_dir"),
        (fields, "security.directory"),
        (section if isinstance(section, dict) else {}, "directory"),
    ):
        if isinstance(place.get(name), str) and place[name]:
            place[name] = data_directory(place[name], beside)


def _variables() -> tuple[dict[str, Any], dict[str, str]]:
    """The values of all settings that environment variables set, and the names of these.

    An empty variable sets nothing. One that resembles no setting is ignored: for a service named
    ``dyn-node``, Kubernetes sets ``DYN_NODE_PORT`` and others.
    """
    from dynamo_py.config import SETTINGS, VARIABLE_PREFIX, nearest_setting, variable_of
    from dynamo_py.config.values import parsed
    from dynamo_py.errors import InvalidRequest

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
