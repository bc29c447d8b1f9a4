"""Writes `dynamo_py/sync/calls.py`: the calls of the trio client, without `await`.

    python tools/sync_calls.py

The classes in `SOURCES` are read, and each public method becomes one with the same arguments, types
and documentation that runs the original. tests/test_layout.py fails while the file is not what this
writes.

What it understands, beside plain and ``async`` methods: properties, attributes that the class
declares, ``__aiter__`` with ``__anext__``, ``__aenter__`` with ``__aexit__``, a plain method that
returns one of these classes, and arguments that may be one of them.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from inspect import cleandoc
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "dynamo_py/sync/calls.py"
SOURCES = {
    "dynamo_py/client/admin.py": ("Admin",),
    "dynamo_py/client/scans/scanned.py": ("Scanned",),
    "dynamo_py/client/locks.py": ("Lease",),
    "dynamo_py/client/data_types.py": ("Counter", "SetOf", "MapOf", "MapChange"),
    "dynamo_py/client/low_level.py": ("LowLevelClient",),
    "dynamo_py/client/bucket.py": ("Bucket", "Store"),
}
"""The classes to write, by the module that has them."""

CLASSES = {name for names in SOURCES.values() for name in names}
HEAD = '''"""The calls of `dynamo_py.sync`: those of the trio client, without `await`.

Written by tools/sync_calls.py. Change the original, and run that again.
"""

from __future__ import annotations

'''
WITHOUT_ASYNC = {
    "__anext__": ("__next__", "StopAsyncIteration", "StopIteration"),
    "__aenter__": ("__enter__", "", ""),
    "__aexit__": ("__exit__", "", ""),
}
"""The name of each special method here, and an exception with the one that replaces it."""


def written() -> str:
    """The whole module."""
    imports: dict[str, set[str]] = {"dynamo_py.client.backends.on_threads": {"Runner", "original"}}
    classes = []
    for path, names in SOURCES.items():
        tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
        module = path.removesuffix(".py").replace("/", ".")
        origins = _origins(tree, module)
        for node in tree.body:
            if isinstance(node, ast.ClassDef) and node.name in names:
                text = "\n".join(_class(node))
                classes.append(text)
                for word in set(re.findall(r"\w+", _without_texts(text))) & origins.keys():
                    if word not in CLASSES:
                        its_module, its_name = origins[word]
                        imports.setdefault(its_module, set()).add(its_name)
                imports.setdefault(module, set()).add(f"{node.name} as Async{node.name}")
    lines = [f"from {module} import {', '.join(sorted(imports[module]))}" for module in imports]
    return _formatted(HEAD + "\n".join(lines) + "\n\n" + "\n\n".join(classes))


def _origins(tree: ast.Module, module: str) -> dict[str, tuple[str, str]]:
    """For each name that a module imports or defines, from where and how to import it."""
    origins: dict[str, tuple[str, str]] = {}
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module != "__future__":
            for each in node.names:
                origins[each.asname or each.name] = (str(node.module), ast.unparse(each))
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                name = ast.unparse(target)
                origins[name] = (module, name)
        elif isinstance(node, ast.ClassDef):
            origins[node.name] = (module, node.name)
    return origins


def _without_texts(source: str) -> str:
    return re.sub(r'"""(.*?)"""', "", source, flags=re.S)


def _class(node: ast.ClassDef) -> Iterator[str]:
    for decorator in node.decorator_list:
        yield f"@{ast.unparse(decorator)}"
    yield f"class {node.name}:"
    yield _quoted(ast.get_docstring(node), 4)
    yield f"""
    def __init__(self, calls: Async{node.name}, runner: Runner) -> None:
        self._calls = calls
        self._runner = runner
"""
    for at, member in enumerate(node.body):
        if isinstance(member, ast.AnnAssign) and isinstance(member.target, ast.Name):
            if not member.target.id.startswith("_"):
                yield from _attribute(member, member.target.id, node.body[at + 1])
        elif isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef) and (
            not member.name.startswith("_") or member.name in {*WITHOUT_ASYNC, "__aiter__"}
        ):
            yield from _method(member)


def _attribute(member: ast.AnnAssign, name: str, text: ast.stmt) -> Iterator[str]:
    kind = ast.unparse(member.annotation)
    yield f"    @property\n    def {name}(self) -> {kind}:"
    assert isinstance(text, ast.Expr), f"{name} has no documentation"
    yield _quoted(cleandoc(ast.literal_eval(text.value)), 8)
    yield f"        return {_wrapped(kind, f'self._calls.{name}')}\n"


def _method(node: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[str]:
    result = "None" if node.returns is None else ast.unparse(node.returns)
    text = _quoted(ast.get_docstring(node), 8)
    if node.name == "__aiter__":
        yield f"    def __iter__(self) -> {result}:\n{text}\n        return self\n"
        return
    name, raised, instead = WITHOUT_ASYNC.get(node.name, (node.name, "", ""))
    for decorator in node.decorator_list:
        yield f"    @{ast.unparse(decorator)}"
    yield f"    def {name}({ast.unparse(node.args)}) -> {result}:"
    yield text
    call = f"self._calls.{node.name}"
    if "property" not in map(ast.unparse, node.decorator_list):
        call += f"({_passed(node.args)})"
    if isinstance(node, ast.AsyncFunctionDef):
        call = f"self._runner.run({call})"
    if raised:
        yield f"        try:\n            return {_wrapped(result, call)}"
        yield f"        except {raised}:\n            raise {instead} from None\n"
    else:
        yield f"        return {_wrapped(result, call)}\n"


def _passed(arguments: ast.arguments) -> str:
    """The arguments of a method as it passes them on."""
    by_place = [_original(argument) for argument in arguments.args if argument.arg != "self"]
    rest = [f"*{arguments.vararg.arg}"] if arguments.vararg is not None else []
    by_name = [f"{argument.arg}={_original(argument)}" for argument in arguments.kwonlyargs]
    return ", ".join(by_place + rest + by_name)


def _original(argument: ast.arg) -> str:
    """An argument's value; of one of these classes, the original that it stands for."""
    kind = "" if argument.annotation is None else ast.unparse(argument.annotation)
    may_be_ours = not CLASSES.isdisjoint(re.findall(r"\w+", kind))
    return f"original({argument.arg})" if may_be_ours else argument.arg


def _wrapped(kind: str, value: str) -> str:
    return f"{kind}({value}, self._runner)" if kind in CLASSES else value


def _quoted(text: str | None, indent: int) -> str:
    assert text is not None, "each class, method and attribute has its documentation"
    quoted = f'"""{_sync(text)}\n"""' if "\n" in text else f'"""{_sync(text)}"""'
    return "\n".join(f"{' ' * indent}{line}" if line else "" for line in quoted.splitlines())


def _sync(text: str) -> str:
    """A text about the asynchronous call as one about the plain one."""
    return text.replace("async ", "").replace("await ", "").replace("An asynchronous", "An")


def _formatted(source: str) -> str:
    for command in (["check", "--select", "I", "--fix"], ["format"]):
        ruff = [str(Path(sys.executable).with_name("ruff")), *command, "-q"]
        ruff += ["--stdin-filename", str(TARGET), "-"]
        done = subprocess.run(ruff, input=source, text=True, capture_output=True, check=True)
        source = done.stdout
    return source


if __name__ == "__main__":
    TARGET.write_text(written(), encoding="utf-8")
