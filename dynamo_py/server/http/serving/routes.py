"""The HTTP router, which finds the handler for a request's method and path."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from inspect import iscoroutinefunction
from itertools import product
from typing import NamedTuple, cast

from dynamo_py.server.http.protocol.exchange import Handler, HttpError, HttpResponse, PlainHandler
from dynamo_py.server.http.serving.resource import Resource


class _Branch:
    """A node of the routing tree, which represents a sequence of leading path segments."""

    __slots__ = ("by_name", "handlers", "other")

    def __init__(self) -> None:
        self.by_name: dict[str, _Branch] = {}
        """The child for each literal segment."""
        self.other: _Branch | None = None
        """The child for any other segment, if a route has a parameter at this position."""
        self.handlers: dict[str, HttpRoute] = {}
        """The routes whose paths end at this node, by HTTP method."""


class HttpRoute(NamedTuple):
    """The handler for one HTTP method and path pattern.

    Exactly one of ``handler`` (asynchronous) and ``plain`` (synchronous) is set.
    """

    pattern: str
    parameters: tuple[tuple[int, str], ...]
    """The position and name of each path parameter, which the pattern writes as ``{name}``."""
    handler: Handler | None
    plain: PlainHandler | None
    takes_ttl: bool
    """Whether a request may have the query parameter ``ttl``."""


_NO_MATCH = _Branch()


class Routes:
    """The routing table of one HTTP server."""

    def __init__(self) -> None:
        self._root = _Branch()

    def add_all(self, resource: Resource) -> None:
        """Register all routes that the methods of ``resource`` declare."""
        for name, method in vars(type(resource)).items():
            if (declaration := getattr(method, "declaration", None)) is not None:
                for path, http_method in product(declaration.paths, declaration.methods):
                    self.add(http_method, path, getattr(resource, name))

    def add(self, method: str, pattern: str, handler: Handler | PlainHandler) -> None:
        """Register ``handler`` for ``method`` and a pattern such as ``/buckets/{bucket}/keys``.

        A segment in braces matches any single segment, but a literal segment in another route takes
        precedence. A GET route also handles HEAD.
        """
        branch = self._root
        parameters = []
        for position, segment in enumerate(pattern.split("/")[1:]):
            if segment.startswith("{"):
                parameters.append((position, segment[1:-1]))
                branch.other = branch.other or _Branch()
                branch = branch.other
            # The pattern "/" has one empty segment, and belongs to the root.
            elif segment:
                branch = branch.by_name.setdefault(segment, _Branch())
        assert method not in branch.handlers, f"{method} {pattern} has two handlers"
        is_async = iscoroutinefunction(handler)
        declaration = getattr(handler, "declaration", None)
        branch.handlers[method] = HttpRoute(
            pattern,
            tuple(parameters),
            cast(Handler, handler) if is_async else None,
            None if is_async else cast(PlainHandler, handler),
            takes_ttl=declaration is not None and "ttl" in declaration.query.split(),
        )

    def find(self, method: str, segments: Sequence[str]) -> tuple[HttpRoute, dict[str, str]]:
        """Return the route for a request, and the values of its path parameters.

        Raises `HttpError` 404 if no route matches the path, and 405 if the path does not support
        the method. OPTIONS is supported on every path that has a route.
        """
        branch = self._root
        for segment in segments:
            branch = branch.by_name.get(segment) or branch.other or _NO_MATCH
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
        """Return the pattern, method and handler of every route, sorted by pattern and method."""
        found = ((r.pattern, method, r.handler or r.plain) for method, r in _routes_of(self._root))
        return sorted(found, key=lambda route: route[:2])  # type: ignore[arg-type]


def _options(branch: _Branch, allowed: str) -> HttpRoute:
    """Return a route that answers OPTIONS with the methods that the path allows."""
    pattern = next(iter(branch.handlers.values())).pattern
    answer = HttpResponse(204, headers={"Allow": allowed})
    # A browser's preflight request has the query of the write that follows it.
    return HttpRoute(pattern, (), None, lambda _, respond: respond(answer), takes_ttl=True)


def _allowed(methods: Iterable[str]) -> list[str]:
    """Return ``methods`` plus the implicit methods: OPTIONS, and HEAD if GET is allowed."""
    found = {*methods, "OPTIONS"}
    return sorted(found | {"HEAD"} if "GET" in found else found)


def _routes_of(branch: _Branch) -> Iterator[tuple[str, HttpRoute]]:
    yield from branch.handlers.items()
    for child in (*branch.by_name.values(), branch.other):
        if child is not None:
            yield from _routes_of(child)
