"""Writes docs/REFERENCE.md: the signatures and docstrings of all that users import.

    python tools/api_reference.py

Griffe reads them from the source. What `dynamo_py.sync` and `dynamo_py.aio` have in common with
`dynamo_py` is printed once. tests/docs/test_api_reference.py fails while the page is not what this
writes, or lacks a name that is exported.
"""

from __future__ import annotations

import builtins
import logging
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe

from dynamo_py.client.admin import PLAN_S
from dynamo_py.client.routing.requests import TIMEOUT_S

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "docs/REFERENCE.md"

SECTIONS = {
    "Opening a store": ("connect", "open_node", "EmbeddedNode", "NodeConfig"),
    "Keys and values": (
        "Store",
        "Bucket",
        "DELETE",
        "client.scans.scanned.Scanned",
        "client.locks.Lease",
    ),
    "Counters, sets and maps": (
        "client.data_types.Counter",
        "client.data_types.SetOf",
        "client.data_types.MapOf",
        "client.data_types.MapChange",
        "client.data_types.CounterField",
        "client.data_types.SetField",
        "client.data_types.Register",
        "client.data_types.Flag",
        "client.data_types.MapField",
    ),
    "Results": ("Fetched", "Stored", "Sibling", "Context", "Hinted"),
    "Errors": (
        "DynamoError",
        "QuorumNotMet",
        "NodeUnavailable",
        "DeadlineExceeded",
        "Overloaded",
        "StorageError",
        "DiskFull",
        "SyncFailed",
        "Damaged",
        "SiblingsFound",
        "SomeFailed",
        "TooManySiblings",
        "InvalidRequest",
        "WriteExpired",
        "WrongState",
        "ConditionFailed",
        "Locked",
        "LockLost",
        "ProtocolError",
        "PermissionDenied",
    ),
    "Administration": ("client.admin.Admin", "BucketProperties"),
    "Types in signatures": (
        "client.bucket.Key",
        "client.data_types.Member",
        "client.properties.QuorumLike",
        "client.properties.TtlLike",
        "client.results.ContextLike",
        "errors.Outcome",
    ),
}
"""What `dynamo_py` exports, and what its calls take and return, by where it can be found."""
MODULES = ("resolve", "carts", "sync", "aio")
"""Modules with a section of their own, which leaves out what `dynamo_py` has in a class of the same
name."""
WITHOUT_MEMBERS = {"NodeConfig"}
"""Classes whose members another page explains."""
CONSTANTS = {"TIMEOUT_S": TIMEOUT_S, "PLAN_S": PLAN_S}
"""Signatures show their values."""

HEAD = """
# API reference

Every call with its signature and its docstring; [PYTHON](PYTHON.md) explains them, with examples.
`async` is for trio and asyncio: `dynamo_py.sync` has the same calls without `async` and `await`.

[CONFIGURATION](CONFIGURATION.md#nodes) has the fields of `NodeConfig`,
[PROTOCOL](PROTOCOL.md#messages) those of what `Admin` returns, and
[TESTING](TESTING.md#simulation-api) the simulator.

This page is written by `python tools/api_reference.py`: change the docstrings, then run it.
"""
NEXT = "\n# ---\n"
"""Stands between signatures while they are formatted, and in the page where one belongs."""
EARLIER_NAME = re.compile(r"\s+`+(\w+)`+ is an earlier name of `+\w+`+\.")
"""What a docstring says of an argument that still works, and that the page does not show."""

Documented = Any
"""A `griffe.Object` or an alias of one. Its kind says which attributes it has."""


def written() -> str:
    """The whole page."""
    logging.getLogger("griffe").setLevel(logging.ERROR)
    loader = griffe.GriffeLoader(search_paths=[str(ROOT)])
    package = loader.load("dynamo_py")
    loader.resolve_aliases()
    return _Page(package).text()


class _Page:
    """The page while it is written."""

    def __init__(self, package: Documented) -> None:
        self._package = package
        self._names: set[str] = set()
        """What the page has described, as in "Bucket" and "Bucket.get"."""
        self._signatures: list[str] = []

    def text(self) -> str:
        sections = {title: self._section(names) for title, names in SECTIONS.items()}
        sections |= {f"dynamo_py.{name}": self._module(name) for name in MODULES}
        parts = {title: list(section) for title, section in sections.items()}
        body = "\n\n".join(f"## {title}\n\n" + "\n\n".join(parts[title]) for title in parts)
        page = f"{HEAD.strip()}\n\n{self._contents(parts)}\n\n{self._with_links(body)}\n"
        for signature in _formatted(self._signatures):
            page = page.replace(NEXT, f"\n```python\n{signature}\n```\n", 1)
        return re.sub(r"\n{3,}", "\n\n", page)

    def _contents(self, parts: dict[str, list[str]]) -> str:
        """The names of each section, with links."""
        lines = []
        for title, section in parts.items():
            names = re.findall(r"^### (\S+)$", "\n".join(section), re.M)
            links = " · ".join(f"[{name}](#{_anchor(name)})" for name in names)
            lines.append(f"| [{title}](#{_anchor(title)}) | {links} |")
        return "\n".join(["| | |", "|---|---|", *lines])

    def _section(self, paths: tuple[str, ...]) -> Iterator[str]:
        for path in paths:
            yield from self._described(self._package[path], path.rpartition(".")[2])

    def _module(self, name: str) -> Iterator[str]:
        module = self._package[name]
        yield _text(module)
        names = module.exports or [each for each in module.members if module[each].is_public]
        for each in map(str, names):
            yield from self._described(module[each], f"{name}.{each}")

    def _described(self, found: Documented, title: str) -> Iterator[str]:
        """A function, a constant, or a class without what an earlier class of its name has."""
        if not found.is_class:
            yield from self._call_or_constant(found, title, "###")
            return
        name = title.rpartition(".")[2]
        members = [] if title in WITHOUT_MEMBERS else list(_members(found))
        members = [each for each in members if f"{name}.{each.name}" not in self._names]
        if name in self._names and not members:
            return
        self._names |= {title, *(f"{title}.{each.name}" for each in members)}
        yield f"### {title}"
        bases = [str(base) for base in found.bases]
        bases = [base for base in bases if base in self._names or hasattr(builtins, base)]
        if bases:
            yield f"A subclass of {' and '.join(f'`{base}`' for base in bases)}."
        yield _text(found)
        yield "\n".join(_attribute(found, each) for each in members if each.is_attribute)
        for each in members:
            if each.is_function:
                yield from self._call_or_constant(each, f"{title}.{each.name}", "####")

    def _call_or_constant(self, found: Documented, title: str, level: str) -> Iterator[str]:
        self._names.add(title)
        signature, text = _signature(found), _text(found)
        for name in EARLIER_NAME.findall(text):
            signature = re.sub(rf"\b{name}: [^,]+, ", "", signature)
        self._signatures.append(signature)
        yield f"{level} {title}"
        yield NEXT
        yield EARLIER_NAME.sub("", text)

    def _with_links(self, text: str) -> str:
        """The text, with a link from each name in backticks that the page describes."""
        parts = re.split(r"^(#{3,4} .+)$", text, flags=re.M)
        owner = ""
        for at, part in enumerate(parts):
            if part.startswith("###"):
                owner = part.split()[1].partition(".")[0]
            else:
                parts[at] = re.sub(
                    r"(?<!`)`([\w.]+)`(?!`)",
                    lambda name, owner=owner: self._link(name[1], owner),
                    part,
                ).replace("``", "`")
        return "".join(parts)

    def _link(self, name: str, owner: str) -> str:
        short = name.removeprefix("dynamo_py.")
        for title in (f"{owner}.{short}", short):
            if title in self._names and title != owner:
                return f"[`{name}`](#{_anchor(title)})"
        return f"`{name}`"


def _members(found: Documented) -> Iterator[Documented]:
    """The members that users see. What only overrides a method has no text of its own."""
    for each in found.members.values():
        is_shown = each.is_attribute or each.has_docstring
        if is_shown and each.is_public and not each.name.startswith("_"):
            yield each


def _text(found: Documented) -> str:
    return found.docstring.value if found.docstring is not None else ""


def _attribute(owner: Documented, found: Documented) -> str:
    """One line for an attribute, a field or a property."""
    kind = found.annotation
    value = found.value if "class-attribute" in found.labels else None
    if kind is None and "__init__" in owner.members:
        parameters = owner["__init__"].parameters
        kind = parameters[found.name].annotation if found.name in parameters else None
    shown = found.name + (f": {kind}" if kind is not None else "")
    shown += f" = {value}" if value is not None else ""
    text = " ".join(_text(found).split())
    return f"- ``{shown}``" + (f": {text[0].lower() + text[1:]}" if text else "")


def _signature(found: Documented) -> str:
    """The signature as source."""
    if found.is_attribute:
        return f"{found.name} = {found.value}"
    signature = found.signature(return_type=True)
    is_manager = "-> AsyncIterator[" in signature
    signature = signature.replace("-> AsyncIterator[", "-> AbstractAsyncContextManager[")
    for name, value in CONSTANTS.items():
        signature = signature.replace(f" = {name}", f" = {value:g}")
    prefix = "async " if "async" in found.labels and not is_manager else ""
    return f"{prefix}def {signature}: ..."


def _formatted(signatures: list[str]) -> list[str]:
    """As ruff formats them."""
    ruff = [str(Path(sys.executable).with_name("ruff")), "format", "-q", "--isolated"]
    ruff += ["--line-length", "100", "--stdin-filename", "signatures.py", "-"]
    source = NEXT.join(signatures)
    done = subprocess.run(ruff, input=source, text=True, capture_output=True, check=True)
    return [each.strip().removesuffix(": ...") for each in done.stdout.split(NEXT.strip())]


def _anchor(title: str) -> str:
    """The address of a heading within the page."""
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


if __name__ == "__main__":
    TARGET.write_text(written(), encoding="utf-8")
