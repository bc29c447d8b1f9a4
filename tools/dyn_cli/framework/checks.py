"""Enforces the rules of `dyn_cli.framework.rules` on the words of a command line.

click keeps only the last value of an option, and takes any word as a value. The words are therefore
checked before click converts them, which is also before a callback reads a file or stdin.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import islice

import click

from dyn_cli.framework.options import FormerlySingle, PathText
from dyn_cli.framework.output import note
from dyn_cli.framework.rules import OPTIONAL, Rule

_GIVEN, _RULES = "dyn_cli.given_options", "dyn_cli.rules"
_NEGATIVE_NUMBER = re.compile(r"-(\.?\d[\d_.eE+-]*|Infinity)")
_LONG_OPTION = re.compile(r"--([a-z][a-z0-9-]*(=.*)?)?", re.DOTALL)
"""Matches ``--`` and any word that looks like a long option, including a mistyped one."""
_LEADING_ARGUMENTS = 2
"""Number of arguments that may look like options, such as the FIELD and VALUE of `find`. A later
one would silently become an optional argument, such as the end of a range."""
_TYPO_SIMILARITY = 0.8
"""Minimum similarity to an option's name at which a word counts as a misspelling of it."""
_Part = str | tuple[click.Option, tuple[str, ...]]
"""An argument, the word ``--``, or an option with its values."""


def check_words(ctx: click.Context, words: Sequence[str], rules: Mapping[str, Rule]) -> None:
    """Raise a usage error if the words for one command or group break a rule.

    ``rules`` has the rule of each parameter, by the first of its ``opts``.
    """
    parts = list(_parts_of(ctx, words))
    for name, rule in rules.items():
        if rule.is_program:
            _check_program(ctx, name, parts)
    options = [part for part in parts if not isinstance(part, str)]
    if any(option.opts[0] not in rules for option, _ in options):
        return  # Only --help has no rule, and it ends the command.
    # `meta` is shared with the groups, so this also has the options before the command's name.
    given = ctx.meta.setdefault(_GIVEN, {})
    ctx.meta[_RULES] = rules  # The command is checked last, so its rules replace its group's.
    last_values = dict(options)
    for option, values in options:
        name = option.opts[0]
        is_ignored = _is_overridden(option, values, last_values[option])
        for value in values:
            _check_not_empty(ctx, name, value, OPTIONAL if is_ignored else rules[name])
        if is_ignored and not any(values):
            continue  # It names nothing, so it cannot conflict with the later value.
        meant = tuple(_canonical(option, value) for value in values)
        if not option.multiple and given.get(name, meant) != meant:
            _report_repetition(ctx, name, rules[name])
        given[name] = meant
    if not isinstance(ctx.command, click.Group):
        _check_arguments(ctx, words, rules)
        for rule in rules.values():
            if rule.pair_names:
                _check_target_of_pairs(ctx, parts, rule.pair_names)


def is_given(name: str) -> bool:
    """Return whether the current command line has this option, such as ``--bucket``."""
    context = click.get_current_context(silent=True)
    return context is not None and name in context.meta.get(_GIVEN, {})


def is_given_empty(name: str) -> bool:
    """Return whether the last value of this option on the current command line is empty."""
    return is_given(name) and click.get_current_context().meta[_GIVEN][name] == ("",)


def without_effect(*names: str, reason: str) -> None:
    """Report those of the named options that the user has given, although they will not be used.

    Call this before the command changes anything. It raises a usage error for an option that
    selects, and warns of any other. ``reason`` completes the sentence "--r has no effect …".
    """
    unused = list(filter(is_given, names))
    if not unused:
        return
    context = click.get_current_context()
    selecting = [name for name in unused if context.meta[_RULES][name].selects]
    reported = selecting or unused
    text = f"{' and '.join(reported)} {'have' if reported[1:] else 'has'} no effect {reason}"
    if selecting:
        raise click.UsageError(text, context)
    note(text)


def _parts_of(ctx: click.Context, words: Sequence[str]) -> Iterator[_Part]:
    """Yield the parts of ``words``, up to and including ``--``. Skip unknown options."""
    known = {
        name: each
        for each in ctx.command.get_params(ctx)
        if isinstance(each, click.Option)
        for name in (*each.opts, *each.secondary_opts)
    }
    rest = iter(words)
    arguments = 0
    for word in rest:
        is_argument = word == "-" or not word.startswith("-")
        # For a group, the first argument is the name of a command, which gets the other words.
        if word == "--" or (is_argument and not ctx.allow_interspersed_args):
            yield word
            return
        if is_argument:
            arguments += 1
            yield word
            continue
        name, equals, attached = word.partition("=")
        option = known.get(name)
        if option is None:
            # A command that takes negative numbers lets click treat unknown options as arguments.
            if ctx.ignore_unknown_options and not _NEGATIVE_NUMBER.fullmatch(word):
                if arguments >= _LEADING_ARGUMENTS or _resembles_option(word, known):
                    raise click.NoSuchOption(name, None, get_close_matches(name, known), ctx)
                note(f"{name} is taken as an argument: put -- before it if you mean that")
            arguments += 1
        elif option.is_flag:
            yield option, ()
        else:
            separate = tuple(islice(rest, option.nargs - len(equals)))
            for value in separate:
                if value in known or _LONG_OPTION.fullmatch(value):
                    _report_option_as_value(ctx, option, value, known)
            yield option, (attached, *separate) if equals else separate


def _resembles_option(word: str, known: Iterable[str]) -> bool:
    """Return whether ``word`` is ``--``, one of the ``known`` options, or a misspelling of one."""
    name = word.partition("=")[0]
    return word == "--" or bool(get_close_matches(name, list(known), cutoff=_TYPO_SIMILARITY))


def _report_option_as_value(
    ctx: click.Context, option: click.Option, value: str, known: Iterable[str]
) -> None:
    """Reject a value that is probably the next option, and warn of any other that looks like one.

    An unset shell variable without quotes leaves no word at all. ``--prefix $P --dry-run`` would
    then lose its ``--dry-run``.
    """
    name, following = option.opts[0], value.partition("=")[0]
    advice = f": if that is the value, write {name}=VALUE" * (option.nargs == 1)
    if _resembles_option(value, known) or option.nargs > 1:
        raise click.UsageError(f"{name} has no value before {following}{advice}", ctx)
    note(f"{following} is taken as the value of {name}{advice}")


def _is_overridden(option: click.Option, values: tuple[str, ...], last: tuple[str, ...]) -> bool:
    """Return whether the ``last`` values of an option take the place of earlier ``values``."""
    if isinstance(option, FormerlySingle):
        return values == ("",) and values != last
    return not option.multiple and values != last


def _canonical(option: click.Option, value: str) -> str:
    """Return the same text for all spellings of one path, such as ``d``, ``d/`` and ``./d``."""
    is_path = isinstance(option.type, click.Path | click.File | PathText)
    if not is_path or value in ("", "-") or "\0" in value:
        return value
    return os.path.realpath(value if os.path.lexists(value) else os.path.expanduser(value))


def _check_program(ctx: click.Context, name: str, parts: Sequence[_Part]) -> None:
    """Report the words that dyn-cli would take away from the program in the argument ``name``."""
    arguments = [each.opts[0] for each in ctx.command.params if isinstance(each, click.Argument)]
    places = [place for place, part in enumerate(parts) if isinstance(part, str) and part != "--"]
    if not (in_program := places[arguments.index(name) :]):
        return
    later = parts[in_program[0] + 1 :]
    taken = ["/".join(part[0].opts) for part in later if not isinstance(part, str)]
    usage = " ".join([ctx.command_path, *ctx.command.collect_usage_pieces(ctx)])
    # With `df -h`, dyn-cli would print its own help, and exit with 0 without running the program.
    if asks_for_help := [each for each in taken if "--help" in each]:
        text = f"{asks_for_help[0]} could be meant for dyn-cli or for the command: write {usage}"
        raise click.UsageError(text, ctx)
    if lost := taken + ["--"] * ("--" in later):
        note(f"the command does not receive {' and '.join(lost)}: write {usage}")


def _check_target_of_pairs(ctx: click.Context, parts: Sequence[_Part], names: str) -> None:
    """Reject a NAME=VALUE that has moved into the place of an omitted first argument."""
    first = next((part for part in parts if isinstance(part, str)), "")
    name, equals, _ = first.partition("=")
    if not equals:
        return
    from dynamo_py.runtime.observability.shell import quoted

    target = next(each for each in ctx.command.params if isinstance(each, click.Argument))
    noun, word = target.opts[0], quoted(first)
    if re.fullmatch(names, name):
        line = f"{ctx.command_path.partition(' ')[2]} {noun.upper()} {word}"
        advice = f"name the {noun} first: {line}. If that is the {noun}'s name, put -- before it"
        raise click.UsageError(advice, ctx)
    note(f"{word} is taken as the {noun}'s name: put -- before it if you mean that")


def _check_arguments(ctx: click.Context, words: Sequence[str], rules: Mapping[str, Rule]) -> None:
    parsed, _, _ = ctx.command.make_parser(ctx).parse_args(list(words))
    for argument in ctx.command.params:
        if isinstance(argument, click.Argument):
            found = parsed.get(argument.name or "")
            label = argument.human_readable_name.strip("[]-. …")
            for value in found if isinstance(found, tuple | list) else (found,):
                if isinstance(value, str):  # Otherwise, the argument was omitted.
                    _check_not_empty(ctx, label, value, rules[argument.opts[0]])


def _check_not_empty(ctx: click.Context, label: str, value: str, rule: Rule) -> None:
    """Report an empty value, which usually comes from an unset shell variable.

    A command would take it for an omitted value, and act on everything or on a default target.
    """
    is_allowed = rule.may_be_blank if value else rule.may_be_empty
    if not value.strip() and not is_allowed:
        state = "blank" if value else "empty"
        raise click.UsageError(f"{label} is {state}, and must have a value if it is given", ctx)
    if not value and rule.warning_if_empty:
        note(f"{label} is empty, so {rule.warning_if_empty}")


def _report_repetition(ctx: click.Context, name: str, rule: Rule) -> None:
    if rule.selects:
        raise click.UsageError(f"{name} has several values: give it only once", ctx)
    if rule.warns_if_overridden:
        note(f"{name} has several values, and only the last one is used")
