"""The type variables of the generic classes, such as ``Bucket[User]``.

They default to `Any`, so that a bare ``Bucket`` or ``Fetched`` remains a complete annotation.
"""

from __future__ import annotations

from typing import Any, Never, Protocol, TypeVar, final

V = TypeVar("V", default=Any)
V_co = TypeVar("V_co", covariant=True, default=Any)
Nothing = TypeVar("Nothing", default=Never)


class Deletes(Protocol[V_co]):
    """The type of `dynamo_py.DELETE` and `dynamo_py.UNCHANGED` in the signature of ``update``.

    It makes the result's value optional only if the function can return a marker: `Nothing` is
    then None, and otherwise `Never`. Overloads cannot do this, because mypy finds them ambiguous
    for a lambda.
    """

    def _stored_value(self) -> V_co: ...


@final
class Untyped:
    """A marker that selects the overloads for buckets without a model.

    No value has this type, so ``self: Bucket[Untyped]`` matches only a ``Bucket[Any]``. Those
    overloads use plain `Any`, because ``Any | None`` would reject ``bucket.get(key).one()["a"]``.
    """
