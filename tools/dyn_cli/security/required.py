"""Asks the operator to confirm the users and members before security becomes mandatory.

While security is off or optional, anyone can join the cluster and change its state, so there may be
users or members that do not belong there.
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
    """List the users, admins and members, and ask the operator to confirm them.

    Without a terminal, raise `click.UsageError` if there is more than one admin. Do nothing if the
    node already requires security.
    """
    found = ask(settings, lambda store, timeout_s: _users_and_members(store, node, timeout_s))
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
    # A second admin may have been added by an intruder, so a script has to pass --force.
    elif len(admins) > 1:
        raise usage_error(
            f"{_listed(admins)} may do everything: if that is right, add --force, since there is no"
            " terminal to ask"
        )


async def _users_and_members(
    store: Store, node: str, timeout_s: float
) -> tuple[dict[str, User], list[str]] | None:
    """Return the users and members known to the node that dyn-cli is connected to, which need not
    be ``node``. Return None if ``node`` already requires security."""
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
    except WrongState:  # The node that handles the request has no certificates yet.
        return {}, members


def _is_admin(user: User, users: dict[str, User]) -> bool:
    """Return whether the user is an admin of the whole cluster, directly or through a role."""
    user_and_roles = [user, *(users[role] for role in user.roles if role in users)]
    return any(
        grant.right == "admin" and grant.bucket is None
        for each in user_and_roles
        for grant in each.grants
    )


def _listed(names: Iterable[str]) -> str:
    return ", ".join(names) or "none"
