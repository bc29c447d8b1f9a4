"""Applies a user's resolver to the siblings that a get has found, and handles unreadable ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from dynamo_py.client.results import Fetched
from dynamo_py.client.values.codecs import refuse_coroutine
from dynamo_py.errors import InvalidRequest, UnreadableValue, naming_key
from dynamo_py.resolve import Resolver
from dynamo_py.resolve import named as resolver_named
from dynamo_py.runtime.observability.printable import excerpt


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
            "a resolver is a function of the list of values, or the name of one, not"
            f" {excerpt(given)}"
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


def without_unreadable_losers(encoded: Fetched, decode: Callable[[bytes], Any]) -> Fetched:
    """Decode a result, and omit the unreadable siblings that have lost to a later write.

    Raises `UnreadableValue`, with the key, if any other sibling is unreadable.
    """
    decoded = {}
    for sibling in encoded.siblings:
        try:
            # A sibling with a type is a CRDT, whose value is already decoded.
            value = sibling.value if sibling.type else decode(sibling.value)
            decoded[sibling.dot] = replace(sibling, value=value)
        except UnreadableValue as error:
            # `chosen` holds the winner, or is None if no rule has picked one.
            if encoded.chosen is None or sibling in encoded.chosen:
                raise naming_key(error, encoded.key) from error.__cause__
    chosen = encoded.chosen and tuple(decoded[each.dot] for each in encoded.chosen)
    return replace(encoded, siblings=tuple(decoded.values()), chosen=chosen)


def refuse_data_types(found: Fetched) -> None:
    """Raise `UnreadableValue` if a key of a typed bucket holds a CRDT, which fits no model."""
    for sibling in found.siblings:
        if sibling.type:
            call = "set_of" if sibling.type == "set" else sibling.type
            text = f"is a {sibling.type}: read it with bucket.{call}({found.key!r}).value()"
            raise naming_key(UnreadableValue(text), found.key)
