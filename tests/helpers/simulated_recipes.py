"""Runs the manual's Python examples, as the pages show them, on a simulated cluster.

Most examples are synchronous, and the simulator is not. Each thread of an example is therefore a
greenlet inside a trio task, which passes on whatever the client's coroutines wait for. The same
seed gives the same interleaving. An example's imports lead it to a simulated client, whatever URL
it opens.
"""

from __future__ import annotations

import ast
import builtins
import re
import types
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AsyncExitStack, nullcontext
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio
from greenlet import getcurrent, greenlet

from dynamo_py import sync
from dynamo_py.caches.cachelib import DynamoPyCache
from dynamo_py.client.backends.on_threads import current_call
from dynamo_py.client.bucket import Store
from dynamo_py.testing import Simulation

DOCS = Path(__file__).parents[2] / "docs"
CLIENTS = 4
_OPENS_STORE = re.compile(r"with (open_store|connect)\(")
_NAMES_BUCKET = re.compile(r"[\w, ]+ = \(?(store\.bucket|Flask)\(.*")


@cache
def examples_in(page: str) -> dict[str, list[tuple[str, str | None]]]:
    """Return the code and the shown output of each Python block, by its section's heading."""
    found: dict[str, list[tuple[str, str | None]]] = {}
    heading = ""
    parts = r"^#+ ([^\n]+)|^```(\w*)\n(.*?)^```$(?:\n\n```text\n(.*?)^```$)?"
    for match in re.finditer(parts, (DOCS / page).read_text(encoding="utf-8"), re.M | re.S):
        heading = match[1] or heading
        if match[2] == "python":
            found.setdefault(heading, []).append((match[3], match[4]))
    return found


def wait(task: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine from synchronous code that `_in_greenlet` has started."""
    resumed = None
    while True:
        try:
            awaited = task.send(resumed)
        except StopIteration as done:
            return done.value
        resumed = getcurrent().parent.switch(awaited)


def sleep(seconds: float) -> None:
    wait(trio.sleep(seconds))  # noqa: ASYNC105


@types.coroutine
def _in_greenlet(call: Callable[[], Any]) -> Any:
    def run() -> Any:
        current_call.set(SimpleNamespace(release_links=lambda: None))  # There is no pool.
        return call()

    thread = greenlet(run)
    awaited = thread.switch()
    while not thread.dead:
        awaited = thread.switch((yield awaited))
    return awaited


def together(calls: Iterable[Callable[[], Any]], *, catch: Any = ()) -> list[Any]:
    """Run the calls concurrently, and return their results, or their errors of type ``catch``."""
    results: dict[int, Any] = {}

    async def run_one(number: int, call: Callable[[], Any]) -> None:
        try:
            results[number] = await _in_greenlet(call)
        except catch as error:
            results[number] = error

    async def run_all() -> None:
        async with trio.open_nursery() as nursery:
            for number, call in enumerate(calls):
                nursery.start_soon(run_one, number, call)

    wait(run_all())
    return [results[number] for number in sorted(results)]


class Program:
    """One process that runs an example. The example's global names are its attributes."""

    def __init__(self, page: str, code: str, client: Any) -> None:
        if 'codec="json") as store' in code:
            client = Store(client.low_level.requests, codec="json")
        self._page, self._client = page, client
        self._statements = list(_outside_with(ast.parse(code).body))
        self.printed: list[str] = []
        self.store = sync.Store(client, SimpleNamespace(run=wait, close=lambda: None))
        own = {"__import__": self._import, "print": self._print}
        vars(self).update(__name__="recipe", __builtins__=vars(builtins) | own)

    def define(self) -> Program:
        """Run the imports, the definitions and the statements that only name something."""
        for statement, is_inside in self._statements:
            is_naming = not is_inside or _NAMES_BUCKET.fullmatch(ast.unparse(statement))
            if isinstance(statement, ast.Expr | ast.For | ast.With):
                continue
            if is_naming or isinstance(statement, ast.FunctionDef):
                self._execute(statement)
        return self

    def run(self, *starts: str) -> list[str]:
        """Run the first statement with each start, or else everything. Return the output."""
        before = len(self.printed)
        statements = [statement for statement, _ in self._statements]
        if starts:
            statements = [
                next(each for each in statements if ast.unparse(each).startswith(start))
                for start in starts
            ]
        for statement in statements:
            self._execute(statement)
        return self.printed[before:]

    def _execute(self, statement: ast.stmt) -> None:
        code = compile(ast.Module([statement], []), self._page, "exec", dont_inherit=True)
        exec(code, vars(self))

    def _print(self, *values: object) -> None:
        self.printed.append(" ".join(map(str, values)))

    def _import(self, name: str, *arguments: Any) -> Any:
        for blocks in examples_in(self._page).values():
            for code, _ in blocks:
                if code.startswith(f'"""{name}.py: '):
                    return Program(self._page, code, self._client).define()
        module = builtins.__import__(name, *arguments)
        replaced = self._replacements().get(name)
        return SimpleNamespace(**vars(module) | replaced) if replaced else module

    def _replacements(self) -> dict[str, dict[str, Any]]:
        def openers(store: Any) -> dict[str, Any]:
            return dict.fromkeys(("open_store", "connect"), lambda *_, **__: store)

        def open_cache(nodes: object, **options: Any) -> DynamoPyCache:
            return DynamoPyCache(self.store, **options)

        return {
            "dynamo_py.sync": openers(self.store),
            "dynamo_py.aio": openers(nullcontext(self._client)),
            "dynamo_py.caches.cachelib": {"DynamoPyCache": open_cache},
            "asyncio": {"run": wait},
            "atexit": {"register": lambda call: None},
            "time": {"sleep": sleep, "time": trio.current_time},
        }


def _outside_with(statements: list[ast.stmt]) -> Iterable[tuple[ast.stmt, bool]]:
    """Unpack the block that opens the store. Yield each statement, and whether it was inside."""
    for statement in statements:
        if _OPENS_STORE.match(ast.unparse(statement)) and len(statement.items) == 1:
            yield from ((each, True) for each in statement.body)
        else:
            yield statement, False


class Recipe:
    """The first example of a section, and a cluster with one client for each of its processes."""

    def __init__(self, sim: Simulation, clients: list[Any], page: str, heading: str) -> None:
        self.sim, self._clients = sim, clients
        code, self.shown = examples_in(page)[heading][0]
        self.programs = [Program(page, code, client) for client in clients]
        self.first = self.programs[0]

    def at(self, page: str, heading: str) -> Recipe:
        """Return another example on the same cluster."""
        return Recipe(self.sim, self._clients, page, heading)

    def define(self) -> Program:
        """Prepare all programs, and return the first."""
        for program in self.programs:
            program.define()
        return self.first

    def burst(self, count: int, call: Callable[[Program, int], Any], **options: Any) -> list[Any]:
        """Run ``call(program, number)`` concurrently, spread over the programs."""
        calls = [partial(call, self.programs[n % CLIENTS], n) for n in range(count)]
        return together(calls, **options)


def simulate(check: Callable[[Recipe], None], page: str, heading: str, seed: int) -> None:
    """Call ``check`` with an example on a new cluster of three nodes."""

    async def main(sim: Simulation) -> None:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(sim.client(f"c{n}")) for n in range(CLIENTS)]
            await _in_greenlet(partial(check, Recipe(sim, clients, page, heading)))

    Simulation(seed=seed, nodes=3, partitions=4, is_formed=True).run(main)
