"""Suggests the right command if the user types another tool's command or picks the wrong group.

The suggestions cover redis-cli, etcdctl, nodetool, riak admin and common shell commands.
`for_same_store` completes the commands that the store's own errors suggest.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import click

_STATUS = "`dyn-cli cluster status` shows the nodes, and whether they answer"
_SCAN = "`dyn-cli scan` lists keys"
_DROP = "`dyn-cli dev down --purge` deletes a cluster on this machine, with its data"

_SUGGESTIONS = (
    ("keys ls list dir range", _SCAN),
    ("bucket/keys bucket/scan", "`dyn-cli scan --bucket BUCKET` lists its keys"),
    ("del rm remove unlink", "`dyn-cli delete` deletes a key"),
    ("cat read show", "`dyn-cli get` prints the value of a key"),
    ("exists", "`dyn-cli get` ends with status 1 if there is no such key"),
    ("mget mset", "`dyn-cli get` and `dyn-cli set` take one key each time"),
    ("write store insert update", "`dyn-cli set` stores a value in place of what is there"),
    ("incrby decr decrby", "`dyn-cli incr KEY AMOUNT` counts, also down: -1"),
    ("smembers scard hget hgetall", "`dyn-cli get` prints a set or a map"),
    ("append lpush rpush hset hmset zadd", "`dyn-cli set` stores whole values"),
    ("touch persist pexpire", "`dyn-cli expire KEY SECONDS` changes when a key expires"),
    ("flock acquire elect", "`dyn-cli lock NAME -- COMMAND` runs a command under a lock"),
    ("watch subscribe", "`dyn-cli changes --follow` prints keys as they change"),
    ("dump snapshot save bgsave", "`dyn-cli backup DIR` saves all keys"),
    ("load copy migrate", "`dyn-cli import` stores a file, or what another store has"),
    ("type object getendpoints", "`dyn-cli explain` shows where a key lives"),
    (
        "buckets dbs databases keyspaces bucket/ls",
        "`dyn-cli bucket list` lists buckets with properties",
    ),
    (
        "bucket/create bucket/add bucket/new",
        "a bucket is there once it has a key: `dyn-cli set KEY VALUE --bucket BUCKET`",
    ),
    ("dev/rm dev/delete dev/destroy dev/purge", _DROP),
    (
        "flushall flushdb truncate drop bucket/delete bucket/remove bucket/rm",
        "`dyn-cli bucket drop BUCKET` deletes all keys of a bucket",
    ),
    ("bucket/show bucket/props", "`dyn-cli bucket get` shows the properties of a bucket"),
    ("status info ping health nodes members member nodetool describecluster", _STATUS),
    (
        "cluster/info cluster/nodes cluster/members cluster/list cluster/ls node/list node/status",
        _STATUS,
    ),
    ("monitor stats", "`dyn-cli top` shows rates, busy keys and slow requests"),
    (
        "decommission cluster/decommission",
        "`dyn-cli cluster leave` has a node hand over its data, and end",
    ),
    ("removenode forget cluster/forget", "`dyn-cli cluster remove` removes a dead node"),
    (
        "cluster/add cluster/meet",
        "a node joins when it starts: `dyn-cli node run --seed HOST:PORT`, or `dyn-cli dev add`",
    ),
    ("netstats rebalance", "`dyn-cli cluster transfers` shows data on its way between nodes"),
    ("server serve daemon", "`dyn-cli node run` runs a node"),
    (
        "restart dev/restart node/restart",
        "`dyn-cli dev stop K`, then `dyn-cli dev start K`, for nodes on this machine",
    ),
    ("dev/ls dev/list dev/ps", "`dyn-cli dev status` shows the nodes on this machine"),
    ("log", "`dyn-cli dev logs K` prints the log of a node on this machine"),
    ("shutdown quit exit", "`dyn-cli dev down` stops the nodes on this machine"),
    ("benchmark", "`dyn-cli bench run` measures a cluster"),
    ("help man", "`dyn-cli --help` lists all, `dyn-cli COMMAND --help` explains one"),
    ("version", "`dyn-cli --version` prints it"),
    (
        "login logout auth whoami",
        "DYN_CREDENTIAL says who you are: user:password, token:…, cert:FILE.pem or file:FILE",
    ),
    ("acl useradd security/acl", "`dyn-cli security user add` adds a user"),
    ("security/user/create security/user/new", "`dyn-cli security user add` adds a user"),
    (
        "security/user/delete security/user/del security/user/rm",
        "`dyn-cli security user remove` removes a user",
    ),
    (
        "security/user/show security/user/get security/user/ls",
        "`dyn-cli security user list` shows users and their rights",
    ),
    ("security/user/passwd", "`dyn-cli security user password` sets a password"),
    (
        "security/enable security/on security/create security/status",
        "`dyn-cli security init DIR` makes certificates, `dyn-cli node run --security DIR/nodes`"
        " uses them",
    ),
)
SUGGESTIONS = {word: answer for words, answer in _SUGGESTIONS for word in words.split()}
"""Maps an unknown command to a suggestion. The key ``bucket/create`` means ``bucket create``."""

_NODE = "--node HOST:PORT names the node to ask"
_LISTEN = "--listen HOST:PORT is where clients reach the node"
_ACCESS = (
    "the environment says who you are, DYN_CREDENTIAL=user:password, and by what nodes are"
    " recognized, DYN_TLS=ca.crt"
)
OPTIONS = {
    **dict.fromkeys(("--host", "--port", "-p", "--endpoints", "--server", "--url"), _NODE),
    **dict.fromkeys(("node run/--host", "node run/--port", "node run/-p"), _LISTEN),
    **dict.fromkeys(("dev up/--port", "dev up/-p"), "--base-port NUMBER is the first node's"),
    **dict.fromkeys(
        [f"bucket set/--{name}" for name in ("codec", "resolver", "ttl", "r", "w")],
        "write NAME=VALUE, as in dyn-cli bucket set sessions codec=json ttl=3600",
    ),
    **dict.fromkeys(("-u", "--user", "--username", "-a", "--pass", "--password"), _ACCESS),
    **dict.fromkeys(("--token", "--tls", "--cacert", "--cert"), _ACCESS),
    **dict.fromkeys(
        ("security user add/--password", "security user password/--password"),
        "the password is asked for, or read from standard input",
    ),
    **dict.fromkeys(("--ex", "--px", "--expire", "--lease"), "--ttl SECONDS lets a value expire"),
    **dict.fromkeys(("-b", "--type", "--table", "--keyspace"), "--bucket BUCKET names the bucket"),
    **dict.fromkeys(("-o", "--output", "--format"), "--json prints JSON"),
    **dict.fromkeys(("-v", "--verbose", "--debug"), "DYN_DEBUG=1 in the environment shows more"),
    **dict.fromkeys(("-d", "--daemon", "--background"), "dyn-cli dev up --detach returns at once"),
}
"""Maps options of other tools to advice on the equivalent in dyn-cli. A key such as ``node run/-p``
applies only to that command."""
_COMMAND_WITH_STORE = re.compile(
    r"`dyn-cli (?!salvage|node |dev |security (?:init|renew))(?=\w)([^`]*`?)"
)
"""Matches a suggested command that connects to a store."""
_STAGEABLE = re.compile(r"cluster (?:join|leave|remove|replace)\b")
_QUOTED = re.compile(r"""\$'(?:\\.|[^'\\])*'|'[^']*'|"'\"""")


def for_same_store(message: str, arguments: Sequence[str]) -> str:
    """Add the ``--node`` or ``--data`` of ``arguments`` to the commands in a store's error message.

    A node does not know these options, but without them the command would act on another store.
    Likewise, advice for a staged change gets ``--stage``, so that it does not take effect at once.
    """
    from dynamo_py.runtime.observability.shell import command

    found: dict[str, list[str]] = {"--node": [], "--data": []}
    others = set()
    words = iter(arguments)
    for word in words:
        if word == "--":
            break
        name, equals, value = word.partition("=")
        if name in found:
            found[name].append(value if equals else next(words, ""))
        others.add(name)
    start = command("", node=found["--node"], data=found["--data"]).removesuffix("`")

    def completed(suggested: re.Match[str]) -> str:
        rest = suggested[1]
        present = set(re.split("[ =`]", _QUOTED.sub("", rest).partition(" -- ")[0]))
        change = _STAGEABLE.match(rest)
        if change and {"cluster", "--stage"} <= others and "--stage" not in present:
            rest = f"{change[0]} --stage{rest[change.end() :]}"
        return f"{start if present.isdisjoint(found) else '`dyn-cli'} {rest}"

    return _COMMAND_WITH_STORE.sub(completed, message)


def suggestion_for(word: str, context: click.Context) -> str | None:
    """Suggest a replacement for ``word``, an unknown command in the current group, if any."""
    root, group = context.find_root(), context.command
    assert isinstance(group, click.Group)
    if word.lower() in group.commands:
        return f"write it in small letters, `{context.command_path} {word.lower()}`"
    word = word.lower()
    program, *groups = context.command_path.split()
    # Other programs, such as shopping-cart, share this code but not dyn-cli's commands.
    known = SUGGESTIONS.get("/".join([*groups, word])) if program == "dyn-cli" else None
    if known is not None:
        return known
    assert isinstance(root.command, click.Group)
    # Look for a command of that name below the current group first, and then everywhere.
    found = [f"`{context.command_path} {path}`" for path in _named(word, group)]
    if not found:
        found = [f"`{root.command_path} {path}`" for path in _named(word, root.command)]
    return f"use {' or '.join(found)}" if found else None


def _named(word: str, group: click.Group, path: str = "") -> Iterator[str]:
    """Yield the paths of all commands named ``word`` at any depth below ``group``."""
    for name, command in group.commands.items():
        if name == word:
            yield path + name
        if isinstance(command, click.Group):
            yield from _named(word, command, f"{path}{name} ")
