"""The rule of each option and argument, which says how a questionable command line is treated.

    rule      second, different value   no effect   empty value   blank value
    TUNES     overrides the first       warning     rejected      rejected
    SETS      overrides, with warning   warning     rejected      rejected
    SELECTS   rejected                  rejected    rejected      rejected
    LITERAL   rejected                  rejected    rejected      used
    FILTERS   rejected                  rejected    warning       used
    OPTIONAL  rejected                  rejected    warning       used
    CONTENT   rejected                  rejected    used          used

An option with ``multiple=True`` uses all its values, whatever its rule is. `RULES` goes by name,
because an option means the same in most commands. A command declares its exceptions with
``rules=``. `dyn_cli.framework.checks` enforces the rules.
"""

from __future__ import annotations

from typing import NamedTuple


class Rule(NamedTuple):
    """How repetition, lack of effect and empty values are treated."""

    selects: bool
    """Whether the value chooses the command's target, and therefore must never be dropped."""
    warns_if_overridden: bool = False
    may_be_blank: bool = False
    may_be_empty: bool = False
    warning_if_empty: str = ""
    """Completes the sentence "--prefix is empty, so …"."""
    is_program: bool = False
    """Whether the argument is another program's command line, which has options of its own."""
    pair_names: str = ""
    """For arguments of the form NAME=VALUE, a regular expression that matches the valid names."""


TUNES = Rule(selects=False)
"""The option changes how the command works, but not what it acts on."""
SETS = Rule(selects=False, warns_if_overridden=True)
"""Like `TUNES`, but a user might expect that all values are used."""
SELECTS = Rule(selects=True)
"""The value chooses what the command acts on, or is a condition for acting."""
LITERAL = Rule(selects=True, may_be_blank=True)
"""Like `SELECTS`, for a text such as a key, in which a space is an ordinary character."""
FILTERS = LITERAL._replace(may_be_empty=True, warning_if_empty="it excludes no key")
"""Like `LITERAL`, for a command that only lists keys. Scripts use an empty filter to list all."""
OPTIONAL = FILTERS._replace(warning_if_empty="it has no effect")
"""Like `FILTERS`, for any other value whose absence is harmless."""
CONTENT = Rule(selects=True, may_be_blank=True, may_be_empty=True)
"""The value is data to store, compare or pass on, so an empty value has no special meaning."""

_NAMES = (
    # Options of all commands.
    (SELECTS, "--node --data"),
    (TUNES, "--json --timeout --version"),
    # Keys and values. Arguments go by the name of their parameter, and default to `SELECTS`.
    (LITERAL, "--bucket --prefix --start --stop --from bucket key prefix start_of_keys name field"),
    (CONTENT, "--to value to members"),
    (CONTENT._replace(is_program=True), "program"),
    (SELECTS._replace(pair_names="r|w|dw|pr|pw|resolver|codec|ttl|index"), "properties"),
    (SELECTS, "--key-base64 --file --context --if-absent --sibling --minimum --maximum --never"),
    (SELECTS, "--cursor-file --where"),
    (OPTIONAL, "--cursor"),
    (TUNES, "--r --pr --w --dw --pw --ttl --wait --limit --reverse --values --parse --follow"),
    # Files and backups.
    (LITERAL, "--as --key --value"),
    (SELECTS, "--check --keep --incremental --merge --replace --at --dry-run --verify --columns"),
    (SELECTS, "--snapshot"),
    (TUNES, "--force --skip-damaged --unlisted --format --encoding --header-line --quoting"),
    (TUNES, "--decimal --text --unwrap --codec"),
    (TUNES._replace(may_be_blank=True), "--delimiter"),
    # The cluster.
    (SELECTS, "--machine --region --partition --stage --above --for"),
    (TUNES, "--all --once --interval --replicas"),
    (OPTIONAL._replace(selects=False), "--ignore"),
    (SELECTS._replace(pair_names=".*"), "changes"),
    # Security.
    (SELECTS, "--host --admin --authority --user --token --no-password --role"),
    # Dev clusters and benchmarks.
    (SELECTS, "--dir --regions --secure --purge --output"),
    (SETS._replace(may_be_blank=True, may_be_empty=True), "--zone"),
    (TUNES, "--nodes --base-port --partitions --detach --weight --lines"),
    (TUNES, "--workload --keys --records --sample --value-bytes --overlap --prepare --seed"),
    (TUNES, "--in-flight --separate --rate --seconds --operations --warm-up --turns --again"),
)
RULES = {name: rule for rule, names in _NAMES for name in names.split()}
"""Maps the first name of an option, or the name of an argument, to its rule."""
