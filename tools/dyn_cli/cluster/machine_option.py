"""The option ``--machine``, with which a command acts on all nodes of a machine."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from dyn_cli.framework.command import usage_error


def _only_value(ctx: click.Context, param: click.Parameter, values: tuple[Any, ...]) -> Any:
    """Return the option's value, or None if it is absent.

    By default, click would silently use the last of several values. An empty name usually comes
    from an unset shell variable.
    """
    if not values:
        return None
    if len(values) > 1:
        raise click.BadParameter("give it only once")
    if not all(name.strip() for name in (values if param.nargs == 1 else values[0])):
        raise click.BadParameter("a machine's name cannot be empty")
    return values[0]


machine_option = partial(
    click.option, "--machine", metavar="NAME", multiple=True, callback=_only_value
)


def chosen_name(node: str | None, machine: str | None) -> str:
    """Return the name of the node or of the machine. Exactly one of them must be given."""
    if node is not None and machine is not None:
        raise usage_error("give either NODE or --machine, not both")
    name = node if machine is None else machine
    if name is None:
        raise usage_error("give NODE or --machine NAME")
    return name
