"""Applies a user's resolver to the siblings that a get has found."""

from __future__ import annotations

from typing import Any

from dynamo_py.client.results import Fetched
from dynamo_py.client.values.codecs import refuse_coroutine
from dynamo_py.errors import InvalidRequest
from dynamo_py.resolve import Resolver
from dynamo_py.resolve import named as resolver_named


def resolved(found: Fetched, resolve: Resolver | None) -> Any:
    """Return the value of ``found``, or None. Any siblings are merged with ``resolve``."""
    if len(found.siblings) > 1 and resolve is not None:
        return merged(found, resolve)
    return found.one()


def resolver_from(given: str | Resolver | None) -> Resolver | None:
    """Return the resolver for a name or a function. Raises `InvalidRequest` for anything else."""
    if isinstance(given, str):
        return resolver_named(given)
    if given is not None and not callable(given):
        raise InvalidRequest(
            f"a resolver is a function of the list of values, or the name of one, not {given!r}"
        )
    return given


def merged(found: Fetched, resolver: Resolver) -> Any:
    """Merge the siblings of ``found`` into one value with ``resolver``.

    Raises `InvalidRequest` if the resolver returns None although no sibling is None, because that
    indicates a forgotten ``return``.
    """
    values = [sibling.value for sibling in found.siblings]
    value = resolver(values)
    refuse_coroutine(value)
    if value is None and all(each is not None for each in values):
        raise InvalidRequest(
            f"the resolver returned None for the values of {found.key!r}: have it return the one"
            " that it makes of them"
        )
    return value
