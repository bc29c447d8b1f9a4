"""The commands `config get` and `config set`, for the settings of a running node."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.checks import without_effect
from dyn_cli.framework.command import CommandGroup, usage_error
from dyn_cli.framework.connection import ask
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, TextTable
from dyn_cli.framework.rules import OPTIONAL
from dyn_cli.security.required import REQUIRED, SETTING, confirm_required

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.wire.client.settings import Config


@click.group("config", cls=CommandGroup)
def config_commands() -> None:
    """Show and change the settings of running nodes."""


@config_commands.command("get", rules={"node": OPTIONAL})
@click.argument("node", required=False, default="")
async def get_config(store: Store, timeout_s: float, node: str) -> Answer:
    """Show the settings of a running node.

    NODE defaults to the node that dyn-cli connects to.

    \b
    Columns:
      set by  the option, environment variable or file that set the value
      change  now: `config set` can change it while the node runs
              restart: a new value takes effect when the node restarts
              never: it is fixed for the lifetime of the node or cluster
    """
    found = await store.admin.config(node, timeout=timeout_s)
    rows = [
        (each.name, _text(each.value), _text(each.default), each.set_by, each.change)
        for each in found.settings
    ]
    table = TextTable(("setting", "value", "default", "set by", "change"), rows)
    return Answer(_document(found), (f"node {found.node}", table))


@config_commands.command("set")
@click.argument("node")
@click.argument("changes", nargs=-1, metavar="NAME=VALUE…")
@click.option(
    "--force", is_flag=True, help="Do not ask for confirmation of security.mode=required."
)
def set_config(settings: Settings, node: str, changes: Sequence[str], force: bool) -> Answer:
    """Change the settings of a running node.

    Either all the changes are applied or none is. They last until the node restarts. `config get`
    shows which settings can be changed.

    Before it sets security.mode=required, the command lists the users, admins and members, and asks
    you to confirm them. Without a terminal, you must pass --force if there is more than one admin.
    """
    wanted = {}
    for change in changes:
        name, equals, value = change.partition("=")
        if not equals or name in wanted:
            why = "is given twice" if equals else "has no value"
            raise usage_error(f"{name} {why}: write each setting as NAME=VALUE, once")
        wanted[name] = value
    if not wanted:
        raise usage_error("name the settings to change: NAME=VALUE")
    if wanted.get(SETTING) != REQUIRED:
        without_effect("--force", reason=f"without {SETTING}={REQUIRED}")
    elif not force:
        confirm_required(settings, node)
    done = ask(
        settings,
        lambda store, timeout_s: store.admin.set_config(node, wanted, timeout=timeout_s),
    )
    return Answer(
        _document(done),
        (
            f"{each.name} is {_text(each.value)} until {done.node} restarts."
            f" To keep it, {each.keep}"
            for each in done.settings
        ),
    )


def _document(found: Config) -> dict[str, object]:
    """Return a node's settings as a JSON document.

    Nodes send values and defaults as JSON text. ``keep`` tells the user how to make a change
    permanent.
    """
    return {
        "node": found.node,
        "settings": {
            each.name: {
                "value": json.loads(each.value),
                "default": json.loads(each.default) if each.default else None,
                "set_by": each.set_by,
                "change": each.change,
                **({"keep": each.keep} if each.keep else {}),
            }
            for each in found.settings
        },
    }


def _text(value: str) -> str:
    """Format a JSON value for a table cell. Null and the empty list are left blank."""
    return "" if value in ("null", "[]") else value
