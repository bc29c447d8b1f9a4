"""The rules of the source that neither ruff nor import-linter can check.

Each rule is a generator of findings, `path:line: what`, over a parsed module. Its test expects
none, and shows all that there are.
"""

from __future__ import annotations

import ast
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

import sync_calls

ROOT = Path(__file__).resolve().parent.parent
LIBRARY = ("dynamo_py", "ring", "gossip")
SHIPPED = (*LIBRARY, "tools/dyn_cli", "tools/pytest_dynamo_py", "tools/shopping_cart")

FUNCTION_LINES_MAX = 60
CONSTRUCTOR_ARGUMENTS_MAX = 9
# The classes whose longer list of arguments is a released API.
RELEASED_CONSTRUCTORS = frozenset({("dynamo_py/testing/simulation.py", "Simulation")})

# The only module that may ask this machine for the time or for randomness; all others are
# given a clock and a generator, so that the simulator can give them its own.
WORLD = ("dynamo_py/runtime/loop/real_clock.py", "dynamo_py/net/tcp/real_environment.py")

# What users import from `dynamo_py`. Modules import each name from where it is defined.
FACE = "dynamo_py/__init__.py"
PARTS = {path.stem for path in (ROOT / "dynamo_py").iterdir()}

# What may be used of a module of which nothing else may be used. `random.Random` is a
# generator that the caller has seeded; the functions of `random` share a hidden one.
ALLOWED_OF_MODULE: dict[str, frozenset[str]] = {
    "random": frozenset({"Random"}),
    "secrets": frozenset(),
    "time": frozenset({"struct_time", "strftime", "gmtime"}),
}
FORBIDDEN_NAMES = frozenset(
    {
        "datetime.date.today",
        "datetime.datetime.now",
        "datetime.datetime.today",
        "datetime.datetime.utcnow",
        "os.getrandom",
        "os.urandom",
        "uuid.uuid1",
        "uuid.uuid4",
    }
)
MODULES_WITH_HIDDEN_INPUTS = ALLOWED_OF_MODULE.keys() | {
    name.split(".")[0] for name in FORBIDDEN_NAMES
}

# The modules that define levels or build the view, and the simulator, whose hosts have levels.
LEVEL_MODULES = ("dynamo_py/wire/", "dynamo_py/cluster/view.py", "dynamo_py/testing/")
# The objects whose `level` is never unknown: links, handshakes, queries and Merkle tree requests.
LEVEL_OWNERS = frozenset({"self", "link", "incoming", "source", "terms", "match", "asked"})
# The module that turns gossip into the view. It reads `addresses.level`, which may be unknown.
VIEW_BUILDER = "dynamo_py/cluster/membership.py"


@dataclass(frozen=True)
class Module:
    """A parsed file of the tree."""

    path: str
    tree: ast.Module

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All nodes of the tree."""
        return list(ast.walk(self.tree))

    def at(self, node: ast.AST, what: str) -> str:
        """A finding in this module."""
        return f"{self.path}:{getattr(node, 'lineno', 1)}: {what}"


def modules(*folders: str) -> Iterator[Module]:
    """Every Python file below these folders."""
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            source = path.read_text(encoding="utf-8")
            yield Module(str(path.relative_to(ROOT)), ast.parse(source))


def imported_names(module: Module) -> dict[str, str]:
    """What each name bound by an import stands for, in full: ``{"now": "time.time"}``."""
    names: dict[str, str] = {}
    for node in module.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                bound = alias.asname or alias.name.split(".")[0]
                names[bound] = alias.name if alias.asname else bound
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            for alias in node.names:
                names[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return names


def full_name(node: ast.expr, names: dict[str, str]) -> str | None:
    """``datetime.datetime.now`` for an expression that means it, through any import."""
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if isinstance(node, ast.Attribute):
        owner = full_name(node.value, names)
        return None if owner is None else f"{owner}.{node.attr}"
    return None


def is_hidden_input(name: str) -> bool:
    """Whether this name brings in a clock or randomness that nobody passed."""
    module, _, rest = name.partition(".")
    if module in ALLOWED_OF_MODULE and rest:
        return rest.split(".")[0] not in ALLOWED_OF_MODULE[module]
    return name in FORBIDDEN_NAMES


def hidden_inputs(module: Module) -> Iterator[str]:
    """Every use of this machine's clock or randomness."""
    names = imported_names(module)
    if MODULES_WITH_HIDDEN_INPUTS.isdisjoint(name.split(".")[0] for name in names.values()):
        return
    for node, name in uses(module.tree, names):
        if is_hidden_input(name):
            yield module.at(node, f"{name}: take a clock or a generator as an argument")


def uses(node: ast.AST, names: dict[str, str]) -> Iterator[tuple[ast.AST, str]]:
    """Every use of an imported name below this node, with the name in full."""
    if isinstance(node, ast.Name | ast.Attribute):
        name = full_name(node, names)
        if name is not None:
            yield node, name
            return
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        # A parameter hides the module of its name: `random: random.Random`.
        parameters = {each.arg for each in ast.walk(node.args) if isinstance(each, ast.arg)}
        inner = {bound: name for bound, name in names.items() if bound not in parameters}
        for outside in (*node.decorator_list, node.args):
            yield from uses(outside, names)
        for statement in node.body:
            yield from uses(statement, inner)
        return
    for child in ast.iter_child_nodes(node):
        yield from uses(child, names)


def salted_hashes(module: Module) -> Iterator[str]:
    """Every call of the built-in `hash` outside a ``__hash__``: it differs from run to run."""
    own = {
        id(call)
        for function in module.nodes
        if isinstance(function, ast.FunctionDef) and function.name == "__hash__"
        for call in ast.walk(function)
    }
    for node in module.nodes:
        if isinstance(node, ast.Call) and id(node) not in own and is_named(node.func, "hash"):
            yield module.at(node, "hash() has a new salt in each process: use ring.hashing")


def is_named(node: ast.expr, name: str) -> bool:
    """Whether the expression is this plain name."""
    return isinstance(node, ast.Name) and node.id == name


def face_imports(module: Module) -> Iterator[str]:
    """Every import of a name from `dynamo_py` itself, rather than from the name's module."""
    for node in module.nodes:
        if isinstance(node, ast.Import):
            faces = [alias.name for alias in node.names if alias.name == "dynamo_py"]
        elif isinstance(node, ast.ImportFrom) and node.module == "dynamo_py":
            faces = [alias.name for alias in node.names if alias.name not in PARTS]
        else:
            continue
        for name in faces:
            yield module.at(node, f"import {name} from the module that defines it")


def long_functions(module: Module) -> Iterator[str]:
    """Every function longer than `FUNCTION_LINES_MAX`."""
    for node in module.nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                what = f"{node.name} has {lines} lines, at most {FUNCTION_LINES_MAX}"
                yield module.at(node, what)


def lambda_defaults(module: Module) -> Iterator[str]:
    """Yield every lambda that is the default of a constructor's parameter or of a class's field."""
    for kind in module.nodes:
        if not isinstance(kind, ast.ClassDef) or kind.name.startswith("_"):
            continue  # A private class is constructed only by its own module, never by tests.
        for node in kind.body:
            defaults: list[ast.expr | None] = []
            if isinstance(node, ast.AnnAssign):
                defaults = [node.value]
            elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
                defaults = [*node.args.defaults, *node.args.kw_defaults]
            for default in defaults:
                if isinstance(default, ast.Lambda):
                    yield module.at(default, "a lambda as a default: require the argument")


def long_constructors(module: Module) -> Iterator[str]:
    """Yield every ``__init__`` with more than `CONSTRUCTOR_ARGUMENTS_MAX` arguments."""
    for kind in module.nodes:
        if not isinstance(kind, ast.ClassDef) or (module.path, kind.name) in RELEASED_CONSTRUCTORS:
            continue
        for node in kind.body:
            if isinstance(node, ast.FunctionDef) and node.name == "__init__":
                arguments = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
                count = len(arguments) - 1  # Without `self`.
                if count > CONSTRUCTOR_ARGUMENTS_MAX:
                    advice = "group those that belong together, or split the class"
                    yield module.at(node, f"{kind.name} takes {count} arguments: {advice}")


def packed_arguments(module: Module) -> Iterator[str]:
    """Yield every literal tuple or list that is unpacked into a call, as in ``f(*(a, b), c)``."""
    for call in module.nodes:
        if not isinstance(call, ast.Call):
            continue
        for each in call.args:
            if isinstance(each, ast.Starred) and isinstance(each.value, ast.Tuple | ast.List):
                yield module.at(each, "a literal is unpacked into a call: pass its items directly")


def raw_levels(module: Module) -> Iterator[str]:
    """Yield every place that decides for itself what a member's level or release supports."""
    is_builder = module.path == VIEW_BUILDER
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and node.attr == "level":
            owner = last_name(node.value)
            if owner not in LEVEL_OWNERS and not (is_builder and owner == "addresses"):
                yield module.at(node, "a member's level may be unknown: ask the view or NodeView")
        elif isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Slice):
            if last_name(node.value) == "RELEASES":
                yield module.at(node, "a slice of RELEASES: use is_release_known_to_lack")
        elif last_name(node) == "UNKNOWN_LEVEL" and not is_builder:
            yield module.at(node, "UNKNOWN_LEVEL: ask the view or NodeView")


def last_name(node: ast.AST) -> str:
    """Return ``b`` for the expressions ``b`` and ``a.b``, and "" for any other."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def missing_docstrings(module: Module) -> Iterator[str]:
    """The module, if it has no docstring."""
    if not ast.get_docstring(module.tree):
        yield f"{module.path}: no docstring"


Rule = Callable[[Module], Iterator[str]]


@pytest.fixture(scope="module")
def findings() -> dict[Rule, str]:
    """What each rule finds, one finding a line. One pass for all: parsing takes the most time."""
    found: dict[Rule, list[str]] = {
        hidden_inputs: [],
        salted_hashes: [],
        face_imports: [],
        missing_docstrings: [],
        long_functions: [],
        lambda_defaults: [],
        long_constructors: [],
        packed_arguments: [],
        raw_levels: [],
    }
    for module in modules(*LIBRARY):
        found[salted_hashes] += salted_hashes(module)
        found[lambda_defaults] += lambda_defaults(module)
        if module.path not in WORLD:
            found[hidden_inputs] += hidden_inputs(module)
        if not module.path.startswith(LEVEL_MODULES):
            found[raw_levels] += raw_levels(module)
        if module.path != FACE:
            found[face_imports] += face_imports(module)
        found[missing_docstrings] += missing_docstrings(module)
        found[long_functions] += long_functions(module)
        found[long_constructors] += long_constructors(module)
        found[packed_arguments] += packed_arguments(module)
    for module in modules("tools"):
        found[raw_levels] += raw_levels(module)
        found[missing_docstrings] += missing_docstrings(module)
        found[long_functions] += long_functions(module)
        found[long_constructors] += long_constructors(module)
        found[packed_arguments] += packed_arguments(module)
    return {rule: "\n".join(lines) for rule, lines in found.items()}


def test_the_clock_and_randomness_are_passed_in(findings: dict[Rule, str]) -> None:
    assert findings[hidden_inputs] == ""


def test_nothing_depends_on_the_salted_hash(findings: dict[Rule, str]) -> None:
    assert findings[salted_hashes] == ""


def test_no_constructor_has_a_lambda_as_a_default(findings: dict[Rule, str]) -> None:
    assert findings[lambda_defaults] == ""


@pytest.mark.parametrize(
    ("body", "is_found"),
    [
        ("def __init__(self, allows=lambda: True): ...", True),
        ("def __init__(self, *, allows=lambda: True): ...", True),
        ("allows: object = lambda: True", True),
        ("def __init__(self, *, allows, limit=1): ...", False),
    ],
)
def test_the_rule_on_lambda_defaults_sees_parameters_and_fields(body: str, is_found: bool) -> None:
    module = Module("example.py", ast.parse(f"class Door:\n    {body}"))
    assert bool(list(lambda_defaults(module))) is is_found


def test_no_constructor_takes_ten_arguments(findings: dict[Rule, str]) -> None:
    assert findings[long_constructors] == ""


@pytest.mark.parametrize(
    ("arguments", "is_found"),
    [
        ("a, b, c, d, e, f, g, h, i", False),
        ("a, b, c, d, e, f, g, h, i, j", True),
        ("a, /, b, c, d, e, *, f, g, h, i, j=1", True),
    ],
)
def test_the_rule_on_constructors_counts_all_arguments(arguments: str, is_found: bool) -> None:
    module = Module("example.py", ast.parse(f"class A:\n def __init__(self, {arguments}): ..."))
    assert bool(list(long_constructors(module))) is is_found


def test_no_call_packs_its_arguments_to_save_lines(findings: dict[Rule, str]) -> None:
    assert findings[packed_arguments] == ""


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("f(*(a, b), c)", True),
        ("f(a, *[b, c])", True),
        ("f(*items, (a, b))", False),
        ("f(*(g(each) for each in items))", False),
    ],
)
def test_the_rule_on_packed_arguments_sees_only_literals(source: str, is_found: bool) -> None:
    module = Module("example.py", ast.parse(source))
    assert bool(list(packed_arguments(module))) is is_found


def test_only_the_view_interprets_the_levels_of_members(findings: dict[Rule, str]) -> None:
    assert findings[raw_levels] == ""


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("view.level >= LEVEL_WITH_ARCS", True),
        ("0 <= seen.level < LEVEL_WITH_ARCS", True),
        ("level = view.nodes[node].level", True),
        ("level == UNKNOWN_LEVEL", True),
        ("node.release in RELEASES[:LEVEL_WITH_ARCS]", True),
        ("view.members_known_to_lack(LEVEL_WITH_ARCS)", False),
        ("link.level < LEVEL_WITH_ARCS", False),
        ("RELEASES[-1]", False),
    ],
)
def test_the_rule_on_levels_tells_members_from_links(source: str, is_found: bool) -> None:
    module = Module("example.py", ast.parse(source))
    assert bool(list(raw_levels(module))) is is_found


def test_every_module_has_a_docstring(findings: dict[Rule, str]) -> None:
    assert findings[missing_docstrings] == ""


def test_no_function_is_longer_than_its_bound(findings: dict[Rule, str]) -> None:
    assert findings[long_functions] == ""


def test_modules_import_each_name_from_where_it_is_defined(findings: dict[Rule, str]) -> None:
    assert findings[face_imports] == ""


def test_every_part_of_dynamo_py_has_its_layer() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    contracts = settings["tool"]["importlinter"]["contracts"]
    layers = " ".join(contracts[0]["layers"])
    placed = {word.strip("()") for word in layers.split()}
    parts = {
        f"dynamo_py.{path.stem}"
        for path in (ROOT / "dynamo_py").iterdir()
        if path.suffix == ".py" or (path / "__init__.py").exists()
    }
    assert parts - {"dynamo_py.__init__"} <= placed


def test_the_calls_without_await_are_those_of_the_trio_client() -> None:
    written = sync_calls.TARGET.read_text(encoding="utf-8")
    assert written == sync_calls.written(), "run python tools/sync_calls.py"


@pytest.mark.parametrize("package", SHIPPED)
def test_a_shipped_package_says_that_it_is_typed(package: str) -> None:
    assert (ROOT / package / "py.typed").is_file()


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("import time\ntime.time()", True),
        ("from time import monotonic as now\nnow()", True),
        ("import random\nrandom.choice([1])", True),
        ("import random\nrandom.Random(1).choice([1])", False),
        ("import datetime\ndatetime.datetime.now()", True),
        ("from uuid import uuid4\nuuid4()", True),
        ("clock = object()\nclock.time()", False),
        ("import random\ndef draw(random: random.Random): random.choice([1])", False),
        ("import time\ndef wait(now=time.monotonic): ...", True),
    ],
)
def test_the_rule_on_hidden_inputs_sees_through_imports(source: str, is_found: bool) -> None:
    module = Module("example.py", ast.parse(source))
    assert bool(list(hidden_inputs(module))) is is_found
