"""The commands `security user`, `security grant` and `security revoke`."""

from __future__ import annotations

import difflib
import json
import os
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click

from dyn_cli.framework.command import CommandGroup, command, settings_of, usage_error
from dyn_cli.framework.connection import ask
from dyn_cli.framework.failures import Refused
from dyn_cli.framework.options import FormerlySingle, Settings
from dyn_cli.framework.output import PROGRAM, Answer, TextTable, is_terminal, note, typed
from dyn_cli.framework.rules import LITERAL, strict

if TYPE_CHECKING:
    from dynamo_py.client.admin import Admin
    from dynamo_py.client.bucket import Store
    from dynamo_py.client.users import Grant, User

RIGHTS = ("read", "write", "admin")
TIMEOUT_S = 20.0
"""Default timeout for user commands. Hashing a password takes a node up to a second, or longer if
the node is busy."""
SHORT_PASSWORD_CHARACTERS = 8
PASSWORD_FILE_BYTES_MAX = 64 * 1024
"""Maximum number of bytes that are read from stdin after the first line feed."""

_user = click.argument("user")
_RIGHT = click.Choice(RIGHTS, case_sensitive=False)


@click.group("user", cls=CommandGroup)
def user_commands() -> None:
    """Manage users and their credentials."""


@user_commands.command("add")
@_user
@click.option(
    "--token",
    "has_token",
    is_flag=True,
    help="Create an access token instead of a password. It is shown only once.",
)
@click.option(
    "--no-password",
    is_flag=True,
    help="Set no password. Use this for a role, or for a user who logs in with a certificate.",
)
def add_user(settings: Settings, user: str, has_token: bool, no_password: bool) -> Answer:
    """Add a user, initially without any rights.

    The command prompts for a password, or reads it from stdin. With --token, it creates an access
    token instead. If the user already exists, --token adds another access token.

    \b
    To log in, set one of these:
      DYN_CREDENTIAL=alice:PASSWORD
      DYN_CREDENTIAL=token:TOKEN
      DYN_CREDENTIAL=cert:FILE.pem  a certificate whose common name is the user
      DYN_CREDENTIAL=file:FILE      a file that contains one of the above, which
                                    keeps it out of your shell history
    """
    from dynamo_py.errors import WrongState

    if has_token and no_password:
        raise usage_error("--token is enough: such a user has no password")
    is_needed = not (has_token or no_password)
    password = _new_password(user, ", or use --token or --no-password") if is_needed else ""

    async def add(store: Store, timeout_s: float) -> str:
        # With --token, an existing user only gets another token.
        if not has_token or user not in await store.admin.users(timeout=timeout_s):
            refusal = None
            try:
                await store.admin.add_user(user, password=password, timeout=timeout_s)
            except WrongState as error:
                refusal = error
            # A concurrent command may have added the user.
            if refusal and not (has_token and user in await store.admin.users(timeout=timeout_s)):
                raise refusal
        return f"token:{await store.admin.add_token(user, timeout=timeout_s)}" if has_token else ""

    token = ask(settings, add, timeout_s=TIMEOUT_S)
    if token and not settings.is_json:
        note("this is the whole credential, and is not shown again")
    added = f"{user} is added, and may do nothing yet: {PROGRAM} security grant gives rights"
    return Answer({"user": user, "credential": token or None}, (token or added,))


@user_commands.command("remove")
@_user
@click.option(
    "--token",
    "tokens",
    cls=FormerlySingle,
    multiple=True,
    metavar="ID",
    help="Remove only this access token. `user list` shows the ids. May be repeated.",
)
def remove_user(settings: Settings, user: str, tokens: tuple[str, ...]) -> Answer:
    """Remove a user, with all credentials and rights.

    The user's connections are closed. If you later add a user with the same name, it starts without
    rights.
    """
    if tokens:
        return _remove_tokens(settings, user, list(dict.fromkeys(tokens)))
    _change(settings, user, lambda admin, timeout_s: admin.remove_user(user, timeout=timeout_s))
    return Answer({"user": user, "token": None}, (f"{user} is removed",))


def _remove_tokens(settings: Settings, user: str, tokens: list[str]) -> Answer:
    """Remove access tokens in order. After a failure, say which of them are still valid."""
    left = list(tokens)

    async def remove(admin: Admin, timeout_s: float) -> None:
        for token in tokens:
            await admin.remove_token(user, token, timeout=timeout_s)
            left.remove(token)

    try:
        _change(settings, user, remove)
    finally:
        if left and tokens[1:]:
            note(f"of {len(tokens)} tokens, these are not removed: {', '.join(left)}")
    # The field "token" is older than the repetition of the option.
    document = {"user": user, "token": tokens[-1], **({"tokens": tokens} if tokens[1:] else {})}
    return Answer(document, [f"{user} has the token {token} no longer" for token in tokens])


@user_commands.command("password")
@click.argument("user", required=False)
def set_password(settings: Settings, user: str | None) -> Answer:
    """Change a user's password.

    The command prompts for the new password, or reads it from stdin. Connections that used the old
    password are closed.

    Without USER, it changes your own password. This requires no rights if you are logged in with
    the old password.
    """
    name = user or _own_name()
    password = _new_password(name)
    _change(
        settings,
        name,
        lambda admin, timeout_s: admin.set_password(name, password, timeout=timeout_s),
    )
    return Answer({"user": name}, (f"{name} has a new password",))


@user_commands.command("list")
async def list_users(store: Store, timeout_s: float) -> Answer:
    """List users and roles with their rights.

    Unless you are an admin of the whole cluster, you see only your own user.
    """
    from msgspec import to_builtins

    found = (await store.admin.users(timeout=timeout_s)).values()
    rows = [(each.name, _login(each), ", ".join(_rights(each))) for each in found]
    table = TextTable(("user", "logs in by", "rights"), rows)
    return Answer(
        {"users": [to_builtins(each) for each in found]}, (table if rows else "there are no users",)
    )


def _right_arguments(function: Callable[..., Answer]) -> Callable[..., Answer]:
    """Add the arguments that `grant` and `revoke` have in common."""
    for decorate in (
        click.option(
            "--role",
            metavar="ROLE",
            help="A role (a user whose rights are inherited), instead of RIGHT.",
        ),
        click.option(
            "--prefix",
            default="",
            help="Apply the right only to keys in the bucket with this prefix.",
        ),
        click.option(
            "--bucket",
            help="Apply the right to this bucket. A name that ends in / means all buckets of that"
            " type.",
        ),
        click.option(
            "--all",
            "everything",
            is_flag=True,
            help="Apply the right to all buckets and to the cluster itself.",
        ),
        click.argument("right", required=False, type=_RIGHT, metavar="[RIGHT]"),
        _user,
    ):
        function = decorate(function)
    return function


_RIGHT_RULES = dict.fromkeys(("--bucket", "--prefix"), strict(LITERAL))
"""An empty prefix would cover the whole bucket, and a dropped value would leave wrong rights."""


@command("grant", rules=_RIGHT_RULES)
@_right_arguments
def grant(settings: Settings, user: str, role: str | None, **what: Any) -> Answer:
    """Grant a right or a role to a user.

    \b
    RIGHT is one of the following. Each right includes those above it.
      read   get, scan and explain; with --all, also view the cluster's state
      write  put and delete
      admin  manage a bucket's properties and rights; with --all, do anything

    The change takes effect within seconds on all nodes that are up.
    """
    from dynamo_py.client.users import WHOLE_BUCKET, has_wildcard

    text = _checked(role, **what)
    what["prefix"] = what["prefix"] or WHOLE_BUCKET

    async def give(admin: Admin, timeout_s: float) -> None:
        if role:
            await admin.give_role(user, role, timeout=timeout_s)
            return
        # The note below replaces the warning for Python programs.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            await admin.grant(user, **what, timeout=timeout_s)

    _change(settings, user, give)
    if has_wildcard(what["bucket"], what["prefix"]):
        instead = _without_wildcard(what["bucket"], what["prefix"])
        note(f"* is no wildcard, so this right covers only names that contain a *: {instead}")
    return Answer({"user": user, "role": role, **what}, (f"{user} has {text}",))


def _without_wildcard(bucket: str, prefix: str) -> str:
    """Advise the options that cover what a pattern was probably meant to cover."""
    from dynamo_py.runtime.observability.shell import quoted

    if bucket == "*":
        return "for all buckets, use --all"
    if "*" not in bucket:
        start = prefix.rstrip("*")
        return f"use --prefix {quoted(start)}" if start else "for all keys, omit --prefix"
    start, _, rest = bucket.partition("/")
    if rest == "*" and "*" not in start:
        return f"for all buckets of the type, use --bucket {quoted(start + '/')}"
    return "grant the right on each bucket, or on a bucket type, as in --bucket strong/"


@command("revoke", rules=_RIGHT_RULES)
@_right_arguments
def revoke(settings: Settings, user: str, role: str | None, **what: Any) -> Answer:
    """Revoke a right or a role from a user.

    Pass the same arguments as for `grant`. The user keeps any access that other rights or roles
    allow. If you are an admin of the whole cluster, a note names them.
    """
    from dynamo_py.client.users import WHOLE_BUCKET, Grant
    from dynamo_py.errors import DynamoError

    # A file name without a right or a role suggests that the user wants to revoke a certificate.
    if not (role or what["right"]) and os.path.isfile(user):
        raise usage_error(
            "security revoke-certificate revokes a certificate; this withdraws rights"
        )
    text = _checked(role, **what)
    what["prefix"] = what["prefix"] or WHOLE_BUCKET

    async def take(admin: Admin, timeout_s: float) -> None:
        if role:
            await admin.take_role(user, role, timeout=timeout_s)
        else:
            await admin.revoke(user, **what, timeout=timeout_s)
        with suppress(DynamoError):  # The revocation has succeeded, whatever happens here.
            users = await admin.users(timeout=timeout_s)
            revoked = role or Grant(what["right"], what["bucket"], what["prefix"])
            for line in _still_granted(users, user, revoked):
                note(line)

    _change(settings, user, take)
    return Answer({"user": user, "role": role, **what}, (f"{user} has {text} no longer",))


def _still_granted(users: dict[str, User], user: str, revoked: Grant | str) -> Iterator[str]:
    """Describe each way in which a user still has the access of a revoked right or role."""
    from dyn_cli.security.remaining import remaining

    for holder, found, is_complete in remaining(users, user, revoked):
        access = "this access" if is_complete else "part of this access"
        source = f"{found.right} on {_scope(found.bucket, found.prefix)}"
        if holder != user:
            source = f"the role {holder}, which has {source}"
        yield f"{user} still has {access} through {source}"


def _checked(
    role: str | None, right: str | None, bucket: str | None, prefix: str, everything: bool
) -> str:
    """Validate the arguments and describe the right or role. Raises a usage error on conflicts."""
    if role is not None:
        if right or bucket is not None or prefix or everything:
            raise usage_error("--role goes without a right: the role has rights of its own")
        return f"the role {role}"
    if right is None:
        raise usage_error(f"say which right: {', '.join(RIGHTS)}; or --role ROLE")
    if everything == (bucket is not None):  # Both are given, or neither.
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
    """Return the name of the user that ``DYN_URL`` or ``DYN_CREDENTIAL`` identifies."""
    options = settings_of(click.get_current_context()).connect_options()
    credential: str = options.get("credential", os.environ.get("DYN_CREDENTIAL", ""))
    # A credential is USER:PASSWORD, token:TOKEN, cert:FILE, or file:FILE with one of those inside.
    name, _, rest = credential.partition(":")
    if name == "file":
        from dynamo_py.client.arguments import credential_in

        name, _, rest = credential_in(rest).partition(":")
    if name == "cert":
        from dynamo_py.net.security.certificates import common_name, read_certificates

        return common_name(read_certificates(Path(os.path.expanduser(rest)))[0])
    if name in ("", "token"):
        raise usage_error("say whose password: DYN_CREDENTIAL does not name a user")
    return name


def _login(user: User) -> str:
    """Describe a user's login methods.

    Any user can log in with a certificate, so that method is listed only if there is no other.
    """
    methods = ["password"] if user.has_password else []
    methods += [f"token {each}" for each in user.tokens]
    return ", ".join(methods) or "certificate"


def _rights(user: User) -> list[str]:
    rights = [f"{each.right} on {_scope(each.bucket, each.prefix)}" for each in user.grants]
    return rights + [f"role {role}" for role in user.roles]


def _new_password(user: str, instead: str = "") -> str:
    """Prompt twice for a new password without echo, or read one line from piped stdin.

    A short password is accepted with a warning. If the password is empty, ``instead`` is appended
    to the error message to suggest an alternative.
    """
    password = ""
    if is_terminal(sys.stdin):
        question = f"New password of {user}"
        password = click.prompt(question, hide_input=True, confirmation_prompt=True, err=True)
    elif sys.stdin:
        password = _first_line(sys.stdin)
    if not password:
        raise usage_error(f"there is no password: type it, or pass it on standard input{instead}")
    if len(password) < SHORT_PASSWORD_CHARACTERS:
        note(f"a password of fewer than {SHORT_PASSWORD_CHARACTERS} characters is soon guessed")
    return password


def _first_line(stream: TextIO) -> str:
    """Read a line in UTF-8, UTF-16 or UTF-32, with or without a byte order mark."""
    source = getattr(stream, "buffer", None)
    data = stream.readline().encode() if source is None else source.readline()
    encoding = json.detect_encoding(data)
    if source is not None and not encoding.startswith("utf-8"):
        data += source.read(PASSWORD_FILE_BYTES_MAX)  # The byte 10 may be part of any character.
    try:
        line = data.decode(encoding).partition("\n")[0].rstrip("\r").lstrip("\ufeff")
    except UnicodeDecodeError:
        line = "\0"
    if "\0" in line:
        raise usage_error("the password on standard input is not text: save the file as UTF-8")
    return line


def _change(
    settings: Settings, user: str, change: Callable[[Admin, float], Awaitable[None]]
) -> None:
    """Apply a change to a user. If the user does not exist, the error suggests a similar name."""
    from dynamo_py.errors import WrongState
    from dynamo_py.wire.reasons.compat import has_cause
    from dynamo_py.wire.reasons.kinds import Cause

    async def apply(store: Store, timeout_s: float) -> None:
        try:
            await change(store.admin, timeout_s)
            return
        except WrongState as error:
            if not has_cause(error, Cause.UNKNOWN_USER):
                raise
            why = error.message
        known = await store.admin.users(timeout=timeout_s)
        # If the user does exist, the unknown name is a role's, so there is nothing to suggest.
        near = [] if user in known else difflib.get_close_matches(user, known, n=1)
        raise Refused(why + (f". Did you mean {near[0]}?" if near else ""))

    ask(settings, apply, timeout_s=TIMEOUT_S)
