"""Advice works when it is followed: commands are quoted, and speak the caller's language."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from dyn_cli.framework.failures import message_of
from dyn_cli.framework.suggestions import for_same_store
from dynamo_py.errors import InvalidRequest, with_final_outcome
from dynamo_py.runtime.observability.shell import command, command_line
from dynamo_py.wire.failures import to_error, to_message
from dynamo_py.wire.reasons.advice import advised, needs_force

ROOT = Path(__file__).parent.parent
NAMES = ["a b", 'labels."x.y"', "x;echo no", "$(echo no)", "`echo no`", "it's", "-x", "--force"]
NAMES += ["~", "*", "", "a\nb", "a\\n", "größe", "#1", "{a,b}", "--"]


@pytest.mark.parametrize("build", [command_line, command])
def test_any_name_reaches_the_command_unchanged(build):
    @click.command()
    @click.argument("key")
    @click.option("--bucket")
    def get(key, bucket):
        return key, bucket

    lines = [build("get", name, bucket=name) for name in NAMES]
    if build is command:
        assert all(line.count("`") == 2 for line in lines)
        lines = [line[1:-1] for line in lines]
    printer = r"""dyn-cli() { printf '%s\0' "$@"; printf '\1'; }"""
    output = subprocess.check_output(["bash", "-c", "\n".join([printer, *lines])]).decode()
    calls = [each.split("\0")[1:-1] for each in output.split("\1")[:-1]]
    assert [get.main(each, standalone_mode=False) for each in calls] == [(n, n) for n in NAMES]


def test_options_are_flags_repeated_or_omitted():
    line = command_line("a b", 0, no_password=True, force=False, dir=None, host=["x", b"y"], n=0)
    assert line == "dyn-cli a b 0 --no-password --host x --host y --n 0"


def test_each_caller_gets_its_own_advice_from_a_node():
    sent = advised(InvalidRequest("no quorum: "), python="pass r=1", shell="add --r 1")
    error = with_final_outcome(to_error(to_message(sent)), has_earlier_attempt=True)
    assert str(error).startswith("no quorum: pass r=1 (but an earlier")
    assert message_of(error) == str(error).replace("pass r=1", "add --r 1")
    risky = to_error(to_message(needs_force("use --force")))
    assert str(risky) == "use --force (in Python: force=True)"
    assert message_of(risky) == "use --force"


@pytest.mark.parametrize(
    ("arguments", "added"),
    [
        (["get", "k"], ""),
        (["--data", "my shop", "get", "k"], "--data 'my shop' "),
        (["get", "--node=a:1", "--node", "b:1", "--", "--data"], "--node a:1 --node b:1 "),
    ],
)
def test_the_advice_of_a_node_stays_with_the_store_that_the_user_has_named(arguments, added):
    message = "run `dyn-cli {}scrub`, and then `dyn-cli salvage d NEW_DIR`"
    assert for_same_store(message.format(""), arguments) == message.format(added)


# --- the source -----------------------------------------------------------------------------------

VALUE = "\0"
"""Stands for an interpolated value in the text of an f-string."""
_WORD = rf"(?:[a-z][a-z-]*|--[a-z-]*|[A-Z_]+|\S*{VALUE}\S*)"
IN_COMMAND = re.compile(rf"(?:`dyn-cli(?: [^`]*)?|dyn-cli(?: {_WORD}){{0,3}} |dyn-cli.* --\S+)\Z")
"""Matches text that ends inside a call of dyn-cli."""
AT_VALUE = re.compile(
    r"(?:(?<![\w-])--[a-z][a-z-]*[ =]|export \S+=|DYN_\w+=|`(?:jq|restore|backup|cluster) [^`]*)\Z"
)
"""Matches text that ends where the value of an option or of a variable belongs."""
SAFE_VALUE = re.compile(r"\{((quoted|typed)\(.*\)|.*:d|[A-Z_]+)\}")
"""Matches a quoted value, an integer or a constant."""
NO_COMMANDS = ("another dyn-cli dev command", "--columns names", "dyn-cli needs")


def text_of(node: ast.AST) -> str:
    """Return the text of a part of an f-string. Only the program's name is not a `VALUE`."""
    if isinstance(node, ast.Constant):
        return str(node.value)
    return "dyn-cli" if getattr(node.value, "id", "") == "PROGRAM" else VALUE


def unquoted_values(tree: ast.AST) -> Iterator[ast.FormattedValue]:
    """Yield the values that an f-string puts into a command without `observability.shell`."""
    for string in (node for node in ast.walk(tree) if isinstance(node, ast.JoinedStr)):
        before = ""
        for part in string.values:
            if text_of(part) == VALUE and not any(each in before for each in NO_COMMANDS):
                if AT_VALUE.search(before):
                    if not SAFE_VALUE.fullmatch(ast.unparse(part)):
                        yield part
                # Quotes do not help an argument that starts with a dash, so it needs `command`.
                elif IN_COMMAND.search(before):
                    yield part
            before += text_of(part)


def sources(*starts: str, having: str = "") -> Iterator[tuple[str, ast.Module]]:
    """Parse the files whose path has one of these ``starts``, and whose text matches ``having``."""
    assert [start for start in starts if not (ROOT / start).exists()] == []
    for file in sorted([*ROOT.glob("dynamo_py/**/*.py"), *ROOT.glob("tools/dyn_cli/**/*.py")]):
        name = str(file.relative_to(ROOT))
        if name.startswith(starts) and re.search(having, text := file.read_text()):
            yield name, ast.parse(text)


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('f"run `dyn-cli salvage {path} NEW_DIR`"', 1),
        ('f"run dyn-cli bucket set {bucket} index={names}"', 1),
        ('f"run {PROGRAM} security user add {quoted(user)}"', 1),
        ('f"add --seed {address}, or export DYN_TLS={path}"', 2),
        ('f"add --seed {quoted(address)} --keep {count:d}"', 0),
        ("f\"`dyn-cli top` shows {name}; run {command('scrub', name)}\"", 0),
    ],
)
def test_the_search_finds_unquoted_values(source, count):
    assert len(list(unquoted_values(ast.parse(source)))) == count


@pytest.mark.slow
def test_no_suggested_command_has_an_unquoted_value():
    found = [
        f"{name}:{value.lineno} {ast.unparse(value)}"
        for name, tree in sources("", having=r"dyn-cli|PROGRAM|--[a-z]|export |DYN_|`jq")
        if not name.startswith(("dynamo_py/runtime/observability/shell.py", "dynamo_py/testing/"))
        for value in unquoted_values(tree)
    ]
    assert not found, "\n".join(found)


def texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the strings below ``node``, except docstrings and advice marked for Python."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.keyword(arg="python") | ast.Assert():
            pass
        case ast.FunctionDef(name="__repr__"):
            pass
        case ast.Constant(value=str(text)):
            yield node.lineno, text
        case ast.JoinedStr():
            yield node.lineno, "".join(map(text_of, node.values))
        case _:
            for child in ast.iter_child_nodes(node):
                yield from texts(child)


NODE_PACKAGES = """
    background/regions background/scrub backup cluster net/security requests server/access
    server/admin server/clients server/diagnosis server/peers storage/replica
"""
SHOWN_BY_DYN_CLI = (
    *(f"dynamo_py/{name}/" for name in NODE_PACKAGES.split()),
    "dynamo_py/server/dispatch.py",
    *(f"dynamo_py/client/{name}.py" for name in ("draining", "indexes", "strong")),
    "dynamo_py/client/routing/region_guard.py",
    "tools/dyn_cli/",
)
PYTHON = re.compile(
    rf" (?:[a-z_]+\.)*[a-z_]+\((?:\)|{VALUE}|key|\w+=)"  # a call
    r"| [a-z_]+=(?:True|False|None|['\"](?!everywhere)|,| or)| r=1"  # a keyword argument
)


@pytest.mark.slow
def test_dyn_cli_shows_no_advice_that_is_only_for_python():
    found = [
        f"{name}:{line} {text}"
        for name, tree in sources(*SHOWN_BY_DYN_CLI)
        for line, text in texts(tree)
        # On other systems, `dyn-cli lock` has no remedy but Python.
        if PYTHON.search(text) and not text.startswith("lock needs Linux")
    ]
    assert not found, "\n".join(found)


@pytest.mark.slow
def test_an_error_of_the_store_that_advises_force_also_names_the_keyword():
    found = [
        f"{name}:{call.lineno}"
        for name, tree in sources("dynamo_py/", having="--force")
        for call in ast.walk(tree)
        if isinstance(call, ast.Call) and getattr(call.func, "id", "") == "WrongState"
        if any(re.search(r"--force(?!`)", text) for _, text in texts(call))
    ]
    assert not found, "\n".join(found)
