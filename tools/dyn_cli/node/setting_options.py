"""The options of `node run`, generated from the settings in `dynamo_py.config`."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import click
from msgspec import NODEFAULT

from dyn_cli.framework import options
from dyn_cli.framework.rules import CONTENT, RULES, SETS, TUNES
from dynamo_py import config
from dynamo_py.config import ADDRESS, SECTIONS, SETTINGS, is_named_alike
from dynamo_py.runtime.setting_values import Setting, choices_of

_IDENTITY = "--config", "--name", "--data", "--cluster", "--security"
SETTING_RULES = {
    **{
        each.option: SETS if each.range == ADDRESS else TUNES
        for each in SETTINGS.values()
        if each.option
    },
    **dict.fromkeys(_IDENTITY, SETS),
    # An empty value overrides the file with the default, in which the node shares no failures.
    **dict.fromkeys(("--zone", "--machine"), RULES["--zone"]),
    "--region": CONTENT,  # With an empty name, the node joins the cluster's only region.
}
"""The rules of the options of `node run`. A later value always overrides an earlier one."""


def with_setting_options[F: Callable[..., Any]](command: F) -> F:
    """Add an option to the command for each setting that declares one."""
    texts = explanations()
    # As with decorators, the option that is added last is listed first.
    for name, setting in reversed(SETTINGS.items()):
        if setting.option:
            first_sentence, _, _ = texts.get(name, "").partition(". ")
            text = f"{first_sentence.rstrip('.')}."
            if setting.default is NODEFAULT:
                text += " Required."
            elif setting.default:
                text += f"  [default: {setting.default}]"
            # Show the setting's name for TOML files if the option does not reveal it.
            if not is_named_alike(name, setting.option):
                text += f"  ({name})"
            # A Python parameter name cannot contain a dot. `config_of` reverses this.
            parameter = name.replace(".", "__")
            option = click.option(
                setting.option, parameter, help=text, **_parser_arguments(setting)
            )
            command = option(command)
    return command


def explanations() -> dict[str, str]:
    """Return each setting's docstring by name, or {} if the source code is not available."""
    try:
        module = ast.parse(inspect.getsource(config))
    except OSError:
        return {}
    # Map each class of settings to the prefix of their names, such as "security.".
    prefixes = {kind.__name__: f"{name}." for name, kind in SECTIONS.items()} | {"NodeConfig": ""}
    docstrings = {}
    for statement in module.body:
        if not isinstance(statement, ast.ClassDef) or statement.name not in prefixes:
            continue
        # A field's docstring is the string that follows its annotation.
        for pair in pairwise(statement.body):
            match pair:
                case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                    one_line = " ".join(text.split())
                    docstrings[prefixes[statement.name] + name] = one_line.replace("``", "`")
    return docstrings


def _parser_arguments(setting: Setting) -> dict[str, Any]:
    """Return the arguments for `click.option` that determine how a setting's value is parsed.

    Values that click leaves as strings are validated later, together with all other settings.
    """
    if words := choices_of(setting.type):
        return {"metavar": f"[{'|'.join(words)}]"}
    if isinstance(setting.default, bool):
        # With None, an omitted flag does not override the file or the environment.
        return {"is_flag": True, "default": None}
    if setting.range == ADDRESS:
        # A setting whose default is an empty tuple is a list, so its option may be repeated.
        return {"type": options.ADDRESS, "multiple": setting.default == ()}
    return {"type": type(setting.default) if isinstance(setting.default, int | float) else str}
