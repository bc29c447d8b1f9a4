"""`security user`, `security grant` and `security revoke`: who may do what."""

from __future__ import annotations

import difflib
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dyn_cli.framework.command import CommandGroup, command, usage_error
from dyn_cli.framework.connection import ask
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import PROGRAM, Answer, TextTable, is_terminal, note, typed

if TYPE_CHECKING:
    from dynamo_py.client.admin import Admin
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.users import User

RIGHTS = ("read", "write", "admin")
TIMEOUT_S = 20.0
"""A node takes up to a second to hash a password, and longer if it is busy."""
SHORT_CHARACTERS = 8

_user = click.argument("user")
_RIGHT = click.Choice(RIGHTS, case_sensitive=False)


@click.group("user", cls=CommandGroup)
def user_commands() -> None:
    """Add and remove users, and change how they log in."""


@user_commands.command("add")
@_user
@click.option("--token", "has_token", is_flag=True, help="Make a token, and print it once.")
@click.option(
    "--no-password", is_flag=True, help="For a role, or a user who logs in by a certificate."
)
def add_user(settings: Settings, user: str, has_token: bool, no_password: bool) -> Answer:
    """Add a user, without any rights yet.

    Asks for the password, or reads it from standard input. With --token, a user who exists already
    gets another token.

    \b
    How a user logs in:
      DYN_CREDENTIAL=alice:PASSWORD
      DYN_CREDENTIAL=token:TOKEN
      DYN_CREDENTIAL=cert:FILE.pem   a certificate whose common name is the user's
      DYN_CREDENTIAL=file:FILE       a file with any of these, which no history shows
    """
    if has_token and no_password:
        raise usage_error("--token is enough: such a user has no password")
    is_needed = not (has_token or no_password)
    password = _new_password(user, ", or use --token or --no-password") if is_needed else ""

    async def add(store: Store, timeout_s: float) -> str:
        if not has_token or user not in await store.admin.users():
            await store.admin.add_user(user, password=password, timeout=TIMEOUT_S)
        return f"token:{await store.admin.add_token(user)}" if has_token else ""

    token = ask(settings, add, timeout_s=TIMEOUT_S)
    if token and not settings.is_json:
        note("this is the whole credential, and is not shown again")
    added = f"{user} is added, and may do nothing yet: {PROGRAM} security grant gives rights"
    return Answer({"user": user, "credential": token or None}, (token or added,))


@user_commands.command("remove")
@_user
@click.option("--token", metavar="ID", help="Withdraw only this token, which `user list` shows.")
def remove_user(settings: Settings, user: str, token: str | None) -> Answer:
    """Remove a user, with all credentials and rights.

    The user's connections end. A user who is added under the same name later begins without rights.
    """
    _change(
        settings,
        user,
        lambda admin: admin.remove_token(user, token) if token else admin.remove_user(user),
    )
    what = f"{user} has the token {token} no longer" if token else f"{user} is removed"
    return Answer({"user": user, "token": token}, (what,))


@user_commands.command("password")
@click.argument("user", required=False)
def set_password(settings: Settings, user: str | None) -> Answer:
    """Set a user's password, in place of the old one.

    Without USER it is your own, which needs no right once you have logged in by the old one. Asks
    for the new one, or reads it from standard input. Connections made with the old password end.
    """
    name = user or _own_name()
    password = _new_password(name)
    _change(settings, name, lambda admin: admin.set_password(name, password, timeout=TIMEOUT_S))
    return Answer({"user": name}, (f"{name} has a new password",))


@user_commands.command("list")
async def list_users(store: Store, timeout_s: float) -> Answer:
    """List users and roles, and their rights.

    Users without admin on everything see only themselves.
    """
    from msgspec import to_builtins

    found = (await store.admin.users(timeout=timeout_s)).values()
    rows = [(each.name, _login(each), ", ".join(_rights(each))) for each in found]
    table = TextTable(("user", "logs in by", "rights"), rows)
    return Answer(
        {"users": [to_builtins(each) for each in found]}, (table if rows else "there are no users",)
    )


def _what(function: Callable[..., Answer]) -> Callable[..., Answer]:
    """Add the arguments that `grant` and `revoke` have in common."""
    for decorate in (
        click.option("--role", metavar="ROLE", help="All rights of this role, instead of RIGHT."),
        click.option("--prefix", default="", help="Only the bucket's keys that begin with this."),
        click.option("--bucket", help="A bucket; with a / at its end, all buckets of a type."),
        click.option("--all", "everything", is_flag=True, help="All buckets, and the cluster."),
        click.argument("right", required=False, type=_RIGHT, metavar="[RIGHT]"),
        _user,
    ):
        function = decorate(function)
    return function


@command("grant")
@_what
def grant(settings: Settings, user: str, role: str | None, **what: Any) -> Answer:
    """Give a user a right.

    \b
    RIGHT is one of these, each of which includes those before it:
      read   get, scan, explain; with --all also the state of the cluster
      write  put and delete
      admin  properties of the bucket, and rights in it; with --all everything

    All nodes that are up apply it within seconds.
    """
    text = _checked(role, **what)
    _change(
        settings,
        user,
        lambda admin: admin.give_role(user, role) if role else admin.grant(user, **what),
    )
    return Answer({"user": user, "role": role, **what}, (f"{user} has {text}",))


@command("revoke")
@_what
def revoke(settings: Settings, user: str, role: str | None, **what: Any) -> Answer:
    """Withdraw what `grant` gave, with the same arguments.

    The user can still do what another right or role allows: `security user list` shows them.
    """
    if Path(user).is_file():
        raise usage_error(
            "security revoke-certificate revokes a certificate; this withdraws rights"
        )
    text = _checked(role, **what)
    _change(
        settings,
        user,
        lambda admin: admin.take_role(user, role) if role else admin.revoke(user, **what),
    )
    return Answer({"user": user, "role": role, **what}, (f"{user} has {text} no longer",))


def _checked(
    role: str | None, right: str | None, bucket: str | None, prefix: str, everything: bool
) -> str:
    """The right or role in words; raises a usage error if the arguments do not fit together."""
    if role is not None:
        if right or bucket is not None or prefix or everything:
            raise usage_error("--role goes without a right: the role has rights of its own")
        return f"the role {role}"
    if right is None:
        raise usage_error(f"say which right: {', '.join(RIGHTS)}; or --role ROLE")
    if everything == (bucket is not None):
        raise usage_error(
            "say what it is for: --all, or --bucket BUCKET, and perhaps --prefix PREFIX"
        )
    if prefix and bucket is None:
        raise usage_error("--prefix needs --bucket: keys are those of a bucket")
    return f"{right} on {_scope(bucket, prefix)}"


def _scope(bucket: str | None, prefix: str) -> str:
    if bucket is None:
        return "everything"
    return f"{bucket}, keys {typed(prefix.encode(errors='surrogateescape'))}…" if prefix else bucket


def _own_name() -> str:
    """The name of the user whose credential the environment has."""
    name, _, rest = os.environ.get("DYN_CREDENTIAL", "").partition(":")
    if name == "file":
        from dynamo_py.client.arguments import credential_in

        name, _, rest = credential_in(rest).partition(":")
    if name == "cert":
        from dynamo_py.security.certificates import common_name, read_certificates

        return common_name(read_certificates(Path(rest))[0])
    if name in ("", "token"):
        raise usage_error("say whose password: DYN_CREDENTIAL does not name a user")
    return name


def _login(user: User) -> str:
    """How a user logs in. All may use a certificate, which is only named where nothing else is."""
    tokens = [f"token {each}" for each in user.tokens]
    return ", ".join((["password"] if user.has_password else []) + tokens) or "certificate"


def _rights(user: User) -> list[str]:
    rights = [f"{each.right} on {_scope(each.bucket, each.prefix)}" for each in user.grants]
    return rights + [f"role {role}" for role in user.roles]


def _new_password(user: str, instead: str = "") -> str:
    """The new password, asked for twice without echo, or a line of standard input.

    A short one is accepted with a warning. ``instead`` is what else the user can do if there is
    none.
    """
    password = (
        sys.stdin.readline().rstrip("\r\n") if sys.stdin and not is_terminal(sys.stdin) else ""
    )
    if is_terminal(sys.stdin):
        question = f"New password of {user}"
        password = click.prompt(question, hide_input=True, confirmation_prompt=True, err=True)
    if not password:
        raise usage_error(f"there is no password: type it, or pass it on standard input{instead}")
    if len(password) < SHORT_CHARACTERS:
        note(f"a password of fewer than {SHORT_CHARACTERS} characters is soon guessed")
    return password


def _change(settings: Settings, user: str, change: Callable[[Admin], Awaitable[None]]) -> None:
    """Make a change; if there is no such user, the error names the one with the nearest name."""
    from dynamo_py.errors import WrongState

    async def make(store: Store, timeout_s: float) -> None:
        try:
            await change(store.admin)
            return
        except WrongState as error:
            if not error.message.startswith("there is no user"):
                raise
            why = error.message
        known = await store.admin.users()
        near = [] if user in known else difflib.get_close_matches(user, known, n=1)
        raise Refused(why + (f". Did you mean {near[0]}?" if near else ""))

    ask(settings, make, timeout_s=TIMEOUT_S)
