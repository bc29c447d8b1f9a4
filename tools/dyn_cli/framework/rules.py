"""The rule of each option and argument, which says how a questionable command line is treated.

    rule      second, different value   no effect   empty value   blank value
    TUNES     overrides the first       warning     rejected      rejected
    SETS      overrides, with warning   warning     rejected      rejected
    LITERAL   overrides, with warning   warning     rejected      used
    FILTERS   overrides, with warning   warning     warning       used
    OPTIONAL  overrides, with warning   warning     warning       used
    FOLDER    overrides, with warning   warning     warning       used
    CONTENT   overrides, with warning   warning     used          used
    SELECTS   rejected                  rejected    rejected      rejected

Scripts depend on released command lines. A rule may reject such a line only if the line deleted
data or access that the user had not named, or gave a wrong result. `strict` adds these rejections.

Two cases do not depend on the rule. An empty value that a later one overrides gets only a warning,
and an option with ``multiple=True`` uses all its values.

`RULES` goes by name, because an option means the same in most commands. A command declares its
exceptions with ``rules=``. `dyn_cli.framework.checks` enforces the rules.
"""

from __future__ import annotations

from typing import NamedTuple


class Rule(NamedTuple):
    """How repetition, lack of effect and empty values are treated."""

    selects: bool
    """Whether dropping the value would give a wrong result, or act on the wrong target."""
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
LITERAL = SETS._replace(may_be_blank=True)
"""Like `SETS`, for a text such as a key, in which a space is an ordinary character."""
CONTENT = LITERAL._replace(may_be_empty=True)
"""The value is data to store, compare or pass on, so an empty value has no special meaning."""
FILTERS = CONTENT._replace(warning_if_empty="it excludes no key: omit it if you mean that")
"""Like `LITERAL`, for a value that narrows a set of keys. Scripts use an empty filter for all."""
OPTIONAL = CONTENT._replace(warning_if_empty="it has no effect: omit it if you mean that")
"""Like `FILTERS`, for any other value whose absence is harmless."""
FOLDER = CONTENT._replace(
    warning_if_empty="it names the working directory: write . if you mean that"
)
"""Like `LITERAL`, for the path of a directory."""


def strict(rule: Rule) -> Rule:
    """Return ``rule`` for a value that must not be dropped, because the result would be wrong."""
    return rule._replace(selects=True)


_NAMES = (
    # Options of all commands.
    (SETS, "--node"),
    (FOLDER, "--data"),
    (TUNES, "--json --timeout --version"),
    # Keys and values. Arguments go by the name of their parameter, and default to `SELECTS`.
    (LITERAL, "--bucket bucket key name field"),
    (FILTERS, "--prefix --start --stop prefix start_of_keys"),
    (CONTENT, "--to --value value to members"),
    (CONTENT._replace(is_program=True), "program"),
    (SELECTS._replace(pair_names="r|w|dw|pr|pw|resolver|codec|ttl|index"), "properties"),
    (SELECTS, "--key-base64 --if-absent --never"),
    (SETS, "--file --context --sibling --minimum --maximum --cursor-file --where --from"),
    (OPTIONAL, "--cursor"),
    (TUNES, "--r --pr --w --dw --pw --ttl --wait --limit --reverse --values --parse --follow"),
    # Files and backups.
    (LITERAL, "--as"),
    (OPTIONAL, "--key"),
    (SETS, "--keep --at --columns"),
    (SELECTS, "--check --incremental --merge --replace --dry-run --verify --snapshot"),
    (TUNES, "--force --skip-damaged --unlisted --format --encoding --header-line --quoting"),
    (TUNES, "--decimal --text --unwrap --codec"),
    (TUNES._replace(may_be_blank=True), "--delimiter"),
    # The cluster.
    (SELECTS, "--machine --partition --stage --for"),
    (SETS, "--region --above"),
    (TUNES, "--all --once --interval --replicas"),
    (OPTIONAL, "--ignore seed"),
    (SELECTS._replace(pair_names=".*"), "changes"),
    # Security.
    (SELECTS, "--authority --token --no-password --role"),
    (SETS, "--host --admin --user"),
    # Dev clusters and benchmarks.
    (SELECTS, "--regions --secure --purge"),
    (FOLDER, "--dir"),
    (SETS, "--output"),
    (CONTENT, "--zone"),
    (TUNES, "--nodes --base-port --partitions --detach --weight --lines"),
    (TUNES, "--workload --keys --records --sample --value-bytes --overlap --prepare --seed"),
    (TUNES, "--in-flight --separate --rate --seconds --operations --warm-up --turns --again"),
)
RULES = {name: rule for rule, names in _NAMES for name in names.split()}
"""Maps the first name of an option, or the name of an argument, to its rule."""
