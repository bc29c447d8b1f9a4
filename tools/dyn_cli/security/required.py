"""Asks whether all belong to the cluster who can enter once security is required.

While security is optional, and before, anybody could join and add to what the cluster knows.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from dyn_cli.framework.command import usage_error
from dyn_cli.framework.connection import ask
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import PROGRAM, is_terminal

if TYPE_CHECKING:
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.users import User

SETTING = "security.mode"
REQUIRED = "required"


def confirm_required(settings: Settings, node: str) -> None:
    """Show the users, admins and members, and ask a person whether they are right.

    Where nobody can be asked, a second admin is refused with a `click.UsageError`. Does nothing on
    a node that requires security already.
    """
    found = ask(settings, lambda store, timeout_s: _known(store, node, timeout_s))
    if found is None:
        return
    users, members = found
    admins = [name for name, user in users.items() if _is_admin(user, users)]
    lines = (
        f"Once node {node} requires security, only these can do anything:",
        f"  admins   {_listed(admins)}",
        f"  users    {_listed(name for name in users if name not in admins)}",
        f"  members  {_listed(members)}",
        f"Remove others first: {PROGRAM} security user remove, {PROGRAM} cluster remove.",
    )
    click.echo("\n".join(lines), err=True)
    if is_terminal(sys.stdin):
        if not click.confirm("Do all of them belong to the cluster?", err=True):
            raise Refused("nothing was changed")
    elif len(admins) > 1:
        raise usage_error(
            f"{_listed(admins)} may do everything: if that is right, add --force, since there is no"
            " terminal to ask"
        )


async def _known(
    store: Store, node: str, timeout_s: float
) -> tuple[dict[str, User], list[str]] | None:
    """Users and members, as the node that is asked knows them; None if ``node`` is secure."""
    from dynamo_py.errors import WrongState

    config = await store.admin.config(node, timeout=timeout_s)
    if any(each.name == SETTING and REQUIRED in each.value for each in config.settings):
        return None
    status = await store.admin.status(timeout=timeout_s)
    members = [
        each.name if each.state == "up" else f"{each.name} ({each.state})" for each in status.nodes
    ]
    try:
        return await store.admin.users(timeout=timeout_s), members
    except WrongState:  # The node that is asked has no certificates yet.
        return {}, members


def _is_admin(user: User, users: dict[str, User]) -> bool:
    """Whether the user may do everything, by itself or through a role."""
    having = [user, *(users[role] for role in user.roles if role in users)]
    return any(
        grant.right == "admin" and grant.bucket is None for each in having for grant in each.grants
    )


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names) or "none"
