"""Generates docs/reference/python-api.md from the signatures and docstrings of the public API.

    python tools/api_reference.py

The script reads the source with Griffe. Anything that `dynamo_py.sync` and `dynamo_py.aio` have in
common with `dynamo_py` is listed only once. tests/docs/test_api_reference.py fails if the page is
out of date, or lacks an exported name.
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

from dynamo_py.analysis.tasks import PARTS
from dynamo_py.client.admin import PLAN_S
from dynamo_py.client.locks import WAIT_S
from dynamo_py.client.parts.part import PART_S, SAMPLE_KEYS
from dynamo_py.client.timeouts import DEFAULT_S

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / "docs/reference/python-api.md"

SECTIONS = {
    "Opening a store": ("open_store", "connect", "open_node", "EmbeddedNode", "NodeConfig"),
    "Keys and values": (
        "Store",
        "Bucket",
        "Transaction",
        "Snapshot",
        "SnapshotBucket",
        "DELETE",
        "Deletion",
        "UNCHANGED",
        "Unchanged",
        "NEVER",
        "Never",
        "ValueCodec",
        "client.scans.scanned.Scanned",
        "client.changes.changes.Changes",
        "BucketPart",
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
    "Results": ("Fetched", "Change", "Stored", "Updated", "Sibling", "Context", "Hinted"),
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
        "UnreadableValue",
        "WriteExpired",
        "WrongState",
        "ConditionFailed",
        "CursorExpired",
        "SnapshotLost",
        "Locked",
        "LockLost",
        "ProtocolError",
        "PermissionDenied",
    ),
    "Administration": ("client.admin.Admin", "BucketProperties", "Region", "ReplicasPlan"),
    "Types in signatures": (
        "client.bucket.Key",
        "client.data_types.Member",
        "client.properties.QuorumLike",
        "client.properties.TtlLike",
        "client.results.ContextLike",
        "errors.Outcome",
        "analysis.tasks.AnyBucket",
    ),
}
"""The objects in each section, as paths within `dynamo_py`. They are the package's exports, and the
types that its calls accept and return."""
MODULES = ("resolve", "carts", "sync", "aio", "analysis.dask", "analysis.ray")
"""Modules that get their own section. It omits members already listed for the `dynamo_py` class of
the same name."""
WITHOUT_MEMBERS = {"NodeConfig", "Deletion", "Unchanged", "Never"}
"""Classes whose members are documented elsewhere."""
CONSTANTS = {
    "DEFAULT_S": DEFAULT_S,
    "PART_S": PART_S,
    "WAIT_S": WAIT_S,
    "PLAN_S": PLAN_S,
    "PARTS": PARTS,
    "SAMPLE_KEYS": SAMPLE_KEYS,
}
"""Constants that are replaced by their values in signatures."""

HEAD = """
# API reference

This page lists every public class and function of the Python client. For explanations and examples,
read the [guide to the Python client](../develop/python-client.md) first.

The signatures show the async API, which you use with trio (`dynamo_py`) or asyncio
(`dynamo_py.aio`). The synchronous client, `dynamo_py.sync`, has the same methods: leave out `async`
and `await`.

Other pages describe the [settings in `NodeConfig`](configuration.md#nodes), the
[fields of the messages](client-protocol.md#messages) that `Admin` methods return, and the
[simulator's API](../develop/testing.md#simulation-api).

This page is generated. To change it, edit the docstrings and run `python tools/api_reference.py`.
"""
NEXT = "\n# ---\n"
"""Separates the signatures while ruff formats them, and marks each signature's position in the
page."""
EARLIER_NAME = re.compile(r"\s+`+(\w+)`+ is an earlier name of `+\w+`+\.")
"""Matches a docstring's sentence about an old argument name, which works but is hidden on the
page."""

Documented = Any
"""A `griffe.Object` or an alias of one. Its available attributes depend on its kind."""


def written() -> str:
    """Return the Markdown of the whole page."""
    logging.getLogger("griffe").setLevel(logging.ERROR)
    loader = griffe.GriffeLoader(search_paths=[str(ROOT)])
    package = loader.load("dynamo_py")
    loader.resolve_aliases()
    return _Page(package).text()


class _Page:
    """Builds the page, and tracks the names that it has documented so far."""

    def __init__(self, package: Documented) -> None:
        self._package = package
        self._names: set[str] = set()
        """The names documented so far, such as "Bucket" and "Bucket.get"."""
        self._signatures: list[str] = []

    def text(self) -> str:
        """Return the page. The sections are built in order, because each skips earlier names."""
        sections = {title: self._section(names) for title, names in SECTIONS.items()}
        sections |= {f"dynamo_py.{name}": self._module(name) for name in MODULES}
        parts = {title: list(section) for title, section in sections.items()}
        body = "\n\n".join(f"## {title}\n\n" + "\n\n".join(parts[title]) for title in parts)
        # Keep only the names that have a heading, because links need one. A field has none.
        self._names &= set(re.findall(r"^#+ (\S+)$", body, re.M))
        page = f"{HEAD.strip()}\n\n{self._contents(parts)}\n\n{self._with_links(body)}\n"
        # Each `NEXT` in the page is the placeholder of one signature, in the same order.
        for signature in _formatted(self._signatures):
            page = page.replace(NEXT, f"\n```python\n{signature}\n```\n", 1)
        return re.sub(r"\n{3,}", "\n\n", page)

    def _contents(self, parts: dict[str, list[str]]) -> str:
        """Return the table of contents, with a link to each name in each section."""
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
        """Yield the Markdown for a module and its public names."""
        module = self._package[name]
        yield _text(module)
        names = module.exports or [each for each in module.members if module[each].is_public]
        for each in map(str, names):
            if each in self._names and module[each].canonical_path == self._original(each):
                continue  # Exported here too, but the same object.
            yield from self._described(module[each], f"{name}.{each}")

    def _original(self, name: str) -> str | None:
        """Return the full path of the object that `dynamo_py` exports as ``name``, if any."""
        found = self._package.members.get(name)
        return None if found is None else str(found.canonical_path)

    def _described(self, found: Documented, title: str) -> Iterator[str]:
        """Yield the Markdown for a function, constant or class.

        For a class, skip the members that an earlier class of the same name has documented.
        """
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
        """Yield the Markdown for a function or constant, under a heading of ``level``.

        The signature is only collected. `text` later puts it in the place of `NEXT`.
        """
        self._names.add(title)
        signature, text = _signature(found), _text(found)
        # Hide the earlier names of arguments, both in the signature and in the text.
        for name in EARLIER_NAME.findall(text):
            signature = re.sub(rf"\b{name}: [^,]+, ", "", signature)
        self._signatures.append(signature)
        yield f"{level} {title}"
        yield NEXT
        yield EARLIER_NAME.sub("", text)

    def _with_links(self, text: str) -> str:
        """Turn each name in backticks into a link, if the page documents that name."""
        # The parts alternate between text and headings. A heading names the class (`owner`) that
        # the following text describes.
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
        """Link to ``name``, preferring a member of ``owner``, the class that the text describes."""
        short = name.removeprefix("dynamo_py.")
        for title in (f"{owner}.{short}", short):
            if title in self._names and title != owner:
                return f"[`{name}`](#{_anchor(title)})"
        return f"`{name}`"


def _members(found: Documented) -> Iterator[Documented]:
    """Yield the public members of a class. A method without a docstring is an override, and is
    skipped."""
    for each in found.members.values():
        is_shown = each.is_attribute or each.has_docstring
        if is_shown and each.is_public and not each.name.startswith("_"):
            yield each


def _text(found: Documented) -> str:
    return found.docstring.value if found.docstring is not None else ""


def _attribute(owner: Documented, found: Documented) -> str:
    """Return the list item for an attribute, field or property."""
    kind = found.annotation
    is_parameter = "__init__" in owner.members and found.name in owner["__init__"].parameters
    # If ``__init__`` assigns the attribute too, griffe reports that expression, not the default.
    is_assigned = is_parameter and found.lineno > owner["__init__"].lineno > 0
    if kind is None and is_parameter:
        kind = owner["__init__"].parameters[found.name].annotation
    shown = found.name
    if kind is not None:
        shown += f": {kind}"
    is_field = "dataclass" in owner.labels  # griffe also recognizes msgspec's structs.
    has_default = ("class-attribute" in found.labels or is_field) and not is_assigned
    if has_default and found.value is not None:
        shown += f" = {found.value}"
    text = " ".join(_text(found).split())
    if not text:
        return f"- ``{shown}``"
    return f"- ``{shown}``: {text[0].lower()}{text[1:]}"


def _signature(found: Documented) -> str:
    """Return the signature of a function or constant as Python source."""
    if found.is_attribute:
        return f"{found.name} = {found.value}"
    signature = found.signature(return_type=True)
    # A function that returns an `AsyncIterator` here is an `@asynccontextmanager`. Show the type
    # that its callers get.
    is_manager = "-> AsyncIterator[" in signature
    signature = signature.replace("-> AsyncIterator[", "-> AbstractAsyncContextManager[")
    for name, value in CONSTANTS.items():
        signature = signature.replace(f" = {name}", f" = {value:g}")
    prefix = "async " if "async" in found.labels and not is_manager else ""
    return f"{prefix}def {signature}: ..."


def _formatted(signatures: list[str]) -> list[str]:
    """Format the signatures with ruff."""
    ruff = [str(Path(sys.executable).with_name("ruff")), "format", "-q", "--isolated"]
    ruff += ["--line-length", "100", "--stdin-filename", "signatures.py", "-"]
    source = NEXT.join(signatures)
    done = subprocess.run(ruff, input=source, text=True, capture_output=True, check=True)
    return [each.strip().removesuffix(": ...") for each in done.stdout.split(NEXT.strip())]


def _anchor(title: str) -> str:
    """Return the URL fragment that links to a heading."""
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


if __name__ == "__main__":
    TARGET.write_text(written(), encoding="utf-8")
