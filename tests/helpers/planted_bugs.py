"""Shows that an assertion in the store fires, by planting a bug for the duration of one test.

Write the bug as a file in `tests/simulation/mutants`, with these two fields:

    test = "tests/folder/test_file.py::test_name[correct]"
    assertion = "a part of the assertion's message"

Then make `with_planted_bugs` the first decorator of that test, which must have no other parameters
than fixtures. The test runs once with the correct code, and must pass. It runs again with each bug
that names it, and must then fail with that assertion, and with no other error.

A bug is planted by replacing the code of functions in this process, which takes milliseconds. Its
edits must therefore be inside the bodies of functions or methods.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from studies.mutants import MUTANTS, ROOT, DoesNotApply, Mutant, load

CORRECT = "correct"
"""The id of the run without a bug."""


def with_planted_bugs(test):
    """Run ``test`` with the correct code, and then with each bug that names it."""
    function = inspect.unwrap(test)
    file = Path(function.__code__.co_filename).resolve().relative_to(ROOT)
    test_id = f"{file.as_posix()}::{test.__name__}[{CORRECT}]"
    bugs = [bug for bug in _bugs_with_assertions() if bug.test == test_id]
    if not bugs:
        raise LookupError(f"no planted bug has an assertion and the test {test_id}")

    @wraps(test)
    async def run_async(*, planted_bug, **fixtures):
        with tripping(planted_bug):
            await test(**fixtures)

    @wraps(test)
    def run(*, planted_bug, **fixtures):
        with tripping(planted_bug):
            test(**fixtures)

    wrapper = run_async if inspect.iscoroutinefunction(test) else run
    added = inspect.Parameter("planted_bug", inspect.Parameter.KEYWORD_ONLY)
    wrapper.__signature__ = inspect.Signature([*inspect.signature(test).parameters.values(), added])
    ids = [CORRECT, *(bug.name for bug in bugs)]
    return pytest.mark.parametrize("planted_bug", [None, *bugs], ids=ids)(wrapper)


@cache
def _bugs_with_assertions() -> list[Mutant]:
    files = sorted(MUTANTS.glob("*.toml"))
    return [load(file) for file in files if b"\nassertion =" in file.read_bytes()]


@contextmanager
def tripping(bug: Mutant | None) -> Iterator[None]:
    """Plant ``bug``, and expect the block to fail with its assertion. With None, do nothing."""
    if bug is None:
        yield
        return
    with planted(bug):
        try:
            yield
        except Exception as error:
            if not all(_is_assertion_of(bug, each) for each in _leaves(error)):
                raise
        else:
            pytest.fail(f"{bug.name} has not tripped the assertion {bug.assertion!r}")


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _leaves(each)]
    return [error]


def _is_assertion_of(bug: Mutant, error: BaseException) -> bool:
    raised_in = Path(traceback.extract_tb(error.__traceback__)[-1].filename).resolve()
    is_in_store = not raised_in.is_relative_to(ROOT / "tests")
    return isinstance(error, AssertionError) and is_in_store and bug.assertion in str(error)


@contextmanager
def planted(bug: Mutant) -> Iterator[None]:
    """Give the functions that ``bug`` edits their faulty code while the block runs."""
    with ExitStack() as stack:
        for file, source in bug.sources(ROOT).items():
            for function, code in _edited_functions(file, source):
                stack.callback(setattr, function, "__code__", function.__code__)
                function.__code__ = code
        yield


def _edited_functions(file: str, source: str) -> Iterator[tuple[FunctionType, CodeType]]:
    """Yield each function of ``file`` that is different in ``source``, with its new code."""
    bodies, rest = _split(source)
    correct_bodies, correct_rest = _split((ROOT / file).read_text(encoding="utf-8"))
    if rest != correct_rest:
        raise DoesNotApply(f"{file}: an edit is outside the bodies of the functions")
    module = importlib.import_module(
        file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    )
    compiled = compile(source, module.__file__, "exec", dont_inherit=True)
    codes = {code.co_qualname: code for code in _codes_in(compiled)}
    for name, body in bodies.items():
        if body != correct_bodies[name]:
            yield _function_named(module, name), codes[name]


def _split(source: str) -> tuple[dict[str, str], str]:
    """Return the body of each function and method by its name, and the rest of the module."""
    bodies = {}

    def take_bodies(scope: ast.Module | ast.ClassDef, prefix: str) -> None:
        for node in scope.body:
            if isinstance(node, ast.ClassDef):
                take_bodies(node, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                bodies[prefix + node.name] = "".join(map(ast.dump, node.body))
                node.body = []

    tree = ast.parse(source)
    take_bodies(tree, "")
    return bodies, ast.dump(tree)


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes_in(constant)


def _function_named(module, name: str) -> FunctionType:
    found = module
    for part in name.split("."):
        found = vars(found)[part]
    return inspect.unwrap(found.fget if isinstance(found, property) else found)
