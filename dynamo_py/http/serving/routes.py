"""Finds the handler of a request by its method and path."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from inspect import iscoroutinefunction
from itertools import product
from typing import NamedTuple, cast

from dynamo_py.http.protocol.exchange import Handler, HttpError, HttpResponse, PlainHandler
from dynamo_py.http.serving.resource import Resource


class _Branch:
    """What may follow after some segments of a path."""

    __slots__ = ("by_name", "handlers", "other")

    def __init__(self) -> None:
        self.by_name: dict[str, _Branch] = {}
        """Segments that routes spell out."""
        self.other: _Branch | None = None
        """Any other segment, for routes with a parameter there."""
        self.handlers: dict[str, HttpRoute] = {}
        """The routes that end here, by method."""


class HttpRoute(NamedTuple):
    """Where requests of one method and of paths of one form go: to one of two kinds of handlers."""

    pattern: str
    parameters: tuple[tuple[int, str], ...]
    """The position and the name of each segment in braces."""
    handler: Handler | None
    plain: PlainHandler | None


_NOWHERE = _Branch()


class Routes:
    """The routes of one server."""

    def __init__(self) -> None:
        self._root = _Branch()

    def add_all(self, resource: Resource) -> None:
        """Add the routes that the methods of a resource declare."""
        for name, method in vars(type(resource)).items():
            if (declaration := getattr(method, "declaration", None)) is not None:
                for path, each in product(declaration.paths, declaration.methods):
                    self.add(each, path, getattr(resource, name))

    def add(self, method: str, pattern: str, handler: Handler | PlainHandler) -> None:
        """Have ``handler`` answer ``method`` for paths such as ``/buckets/{bucket}/keys``.

        A segment in braces stands for any one. Where a route spells a segment out, that route is
        the one for it. The route for GET also answers HEAD.
        """
        branch = self._root
        parameters = []
        for position, segment in enumerate(pattern.split("/")[1:]):
            if segment.startswith("{"):
                parameters.append((position, segment[1:-1]))
                branch.other = branch.other or _Branch()
                branch = branch.other
            elif segment:
                branch = branch.by_name.setdefault(segment, _Branch())
        assert method not in branch.handlers, f"{method} {pattern} has two handlers"
        is_waiting = iscoroutinefunction(handler)
        branch.handlers[method] = HttpRoute(
            pattern,
            tuple(parameters),
            cast(Handler, handler) if is_waiting else None,
            None if is_waiting else cast(PlainHandler, handler),
        )

    def find(self, method: str, segments: Sequence[str]) -> tuple[HttpRoute, dict[str, str]]:
        """The route, and the segments that it names.

        Raises `HttpError` 404 where no route has this path, and 405 where it is for other methods.
        OPTIONS has a route wherever another method has one.
        """
        branch = self._root
        for segment in segments:
            branch = branch.by_name.get(segment) or branch.other or _NOWHERE
        if not branch.handlers:
            known = "/openapi.json has all paths; " if "openapi.json" in self._root.by_name else ""
            raise HttpError(404, f"nothing is at this path: {known}a / within a key is %2F")
        route = branch.handlers.get("GET" if method == "HEAD" else method)
        if route is None:
            allowed = ", ".join(_allowed(branch.handlers))
            if method == "OPTIONS":
                return _options(branch, allowed), {}
            raise HttpError(405, f"this path takes {allowed}", {"Allow": allowed})
        return route, {name: segments[position] for position, name in route.parameters}

    def all(self) -> list[tuple[str, str, Handler | PlainHandler]]:
        """The pattern, the method and the handler of each route, in order."""
        found = ((r.pattern, method, r.handler or r.plain) for method, r in _routes_of(self._root))
        return sorted(found, key=lambda route: route[:2])  # type: ignore[arg-type]


def _options(branch: _Branch, allowed: str) -> HttpRoute:
    """The route for OPTIONS where others end."""
    pattern = next(iter(branch.handlers.values())).pattern
    answer = HttpResponse(204, headers={"Allow": allowed})
    return HttpRoute(pattern, (), None, lambda _, respond: respond(answer))


def _allowed(methods: Iterable[str]) -> list[str]:
    """The methods that a path takes, with those that need no route of their own."""
    found = {*methods, "OPTIONS"}
    return sorted(found | {"HEAD"} if "GET" in found else found)


def _routes_of(branch: _Branch) -> Iterator[tuple[str, HttpRoute]]:
    yield from branch.handlers.items()
    for further in (*branch.by_name.values(), branch.other):
        if further is not None:
            yield from _routes_of(further)
