"""Generates the message reference in docs/reference/client-protocol.md.

    python tools/message_tables.py

The content under "## Messages" comes from the classes in `dynamo_py.wire`: their decorators,
fields, class docstrings and field docstrings. tools/site/build_site.py completes the page about the
protocol between nodes in the same way, but only for the site.

A *level* is a version of the protocol. A *topic* is a module of messages, and becomes one section.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from inspect import getsource
from itertools import pairwise
from pathlib import Path
from types import ModuleType

from msgspec import NODEFAULT, inspect

from dynamo_py.wire import messages, region_entries
from dynamo_py.wire.client import changes
from dynamo_py.wire.messages import (
    DECLARED,
    FIELDS_BEFORE,
    AboutKeys,
    Declaration,
    Delivery,
    FieldTest,
    Message,
    Request,
)
from dynamo_py.wire.rights import Need
from dynamo_py.wire.topics import TOPICS

ROOT = Path(__file__).resolve().parent.parent
CLIENT_PAGE = "docs/reference/client-protocol.md"
NODE_PAGE = "tools/site/node-protocol.md"
PAGES = {
    CLIENT_PAGE: [*(each for each in TOPICS if ".client." in each.__name__), messages],
    NODE_PAGE: [*(each for each in TOPICS if ".peer." in each.__name__), region_entries],
}
NO_MESSAGES = (Message, Request, AboutKeys, Delivery, FieldTest, Declaration)
ANSWERS = {each.answer for each in DECLARED.values()}
HEADING = "\n## Messages\n"
NAMES_OF_TYPES: list[tuple[inspect.Type, str]] = [
    (inspect.BoolType(), "bool"),
    (inspect.IntType(), "int"),
    (inspect.IntType(ge=0), "uint"),
    (inspect.IntType(ge=0, le=2**53), "span"),
    (inspect.IntType(ge=0, le=2**62), "stamp"),
    (inspect.IntType(ge=0, le=2**48 - 1), "sequence"),
    (inspect.IntType(ge=1, le=16), "replica count"),
    (inspect.FloatType(), "float"),
    (inspect.BytesType(max_length=2048), "bitmap"),
    (inspect.BytesType(), "bytes"),
    (inspect.BytesType(min_length=16, max_length=16), "id"),
    (inspect.BytesType(max_length=16), "id or empty"),
    (inspect.BytesType(min_length=3, max_length=65_793), "key"),
    (inspect.StrType(), "text"),
    (inspect.StrType(min_length=1, max_length=64), "name"),
    (inspect.StrType(max_length=256), "address"),
]


def written(page: str, name: str) -> str:
    """Return the text of the page ``name`` with its message reference regenerated."""
    before, _, after = page.partition(HEADING)
    # Keep the introduction before the first topic, and the sections after the reference.
    introduction, _, _ = after.partition("\n### ")
    end = after.find("\n## ")
    rest = after[end:] if end >= 0 else ""
    topics = "\n".join(_topic(module) for module in PAGES[name])
    if name == NODE_PAGE:  # `_markdown` writes links for a page in docs/reference.
        topics = topics.replace("](../", "](../../docs/")
    return f"{before}{HEADING}{introduction}\n{topics}{rest}"


def _topic(module: ModuleType) -> str:
    """Return the Markdown for one module's messages and the structures that they contain."""
    tree = ast.parse(getsource(module))
    title, _, text = _markdown(ast.get_docstring(tree) or "").partition("\n\n")
    if module is messages:  # Its docstring is meant for developers who add messages.
        title, text = "Connections, failures and traces", ""
    parts = [f"### {title.rstrip('.')}\n"]
    if text:
        parts.append(text + "\n")
    # The source defines a response and its parts before the request, but the page shows the request
    # first.
    postponed: list[str] = []
    for node in tree.body:
        if not isinstance(node, ast.ClassDef):
            continue
        kind = getattr(module, node.name)
        if kind in NO_MESSAGES or node.name.startswith("_"):
            continue
        # A request has a reply type, or is a message that nodes send to each other.
        is_request = kind in DECLARED and (DECLARED[kind].answer or DECLARED[kind].nodes_ask)
        if is_request:
            parts += [_section(kind, node), *reversed(postponed)]
            postponed.clear()
        else:
            postponed.append(_section(kind, node))
    return "\n".join([*parts, *postponed])


def _section(kind: type, node: ast.ClassDef) -> str:
    """Return the Markdown for one message or structure, whose definition is ``node``."""
    declared = DECLARED.get(kind)
    number = f"{declared.number} " if declared else ""
    parts = [f"#### {number}{kind.__name__}", _markdown(ast.get_docstring(node) or "")]
    if declared and (sentences := " ".join(_declaration_sentences(kind, declared))):
        parts.append(sentences)
    if rows := list(_rows(kind, node, declared.since if declared else 0)):
        parts.append("\n".join(["| field | type | meaning |", "|---|---|---|", *rows]))
    return "\n\n".join(parts) + "\n"


def _declaration_sentences(kind: type, declared: Declaration) -> Iterator[str]:
    """Yield sentences about a message's declaration: its level, right, effect and response."""
    if declared.since and kind not in ANSWERS:
        yield f"Added in level {declared.since}."
    if declared.needs is not None:
        yield _need(declared.needs)
    if isinstance(changes := declared.changes_state, FieldTest):
        yield f"It changes state {'if' if changes.is_set else 'unless'} `{changes.field}` is set."
    elif changes:
        yield "It changes state."
    if declared.answer is not None:
        # A node may answer a request with this field with `OtherPlacement`, if the digests differ.
        has_placement = "placement_digest" in kind.__annotations__
        alternative = " or `OtherPlacement`" if has_placement else ""
        yield f"The reply is `{declared.answer.__name__}`{alternative}."
    if declared.needs is not None and declared.nodes_ask:
        yield "Nodes also send this request to each other."


def _need(need: Need) -> str:
    """Return the sentence that names the right which a request requires."""
    if not need.right:
        return "Any user may send this request."
    # ``need.field`` is the request's field that names the keys to which the right must apply.
    where = f"the {need.field.replace('_', ' ')}" if need.field else "everything"
    more = f", or `write` if `{need.write_if}` is set" if need.write_if else ""
    more += f", and `read` on all {need.reads}" if need.reads else ""
    return f"Requires the `{need.right}` right on {where}{more}."


def _rows(kind: type, node: ast.ClassDef, since: int) -> Iterator[str]:
    """Yield a table row for each field of a type that exists from the level ``since``."""
    texts = _field_docstrings(node)
    described = inspect.type_info(kind)
    assert isinstance(described, inspect.StructType | inspect.NamedTupleType)
    for index, field in enumerate(described.fields):
        # `FIELDS_BEFORE` has the number of fields at each earlier protocol level. The level that
        # added this field equals the number of levels that lacked it.
        level = sum(index >= count for count in FIELDS_BEFORE.get(kind, ()))
        meaning = texts.get(field.name, "")
        is_inherited = field.name not in kind.__annotations__
        if is_inherited and (base := kind.__bases__[0]).__name__.startswith("_"):
            (base_node,) = ast.parse(getsource(base)).body
            assert isinstance(base_node, ast.ClassDef)
            meaning = _field_docstrings(base_node)[field.name]
        elif is_inherited:
            meaning = f"As in `{kind.__bases__[0].__name__}`"
        if level > since:
            meaning += f" (level {level})"
        # The replacement removes the double space that an empty meaning leaves.
        yield f"| `{field.name}` | {_type(field)} | {meaning.strip()} |".replace("|  |", "| |")


def _field_docstrings(node: ast.ClassDef) -> dict[str, str]:
    """Return the docstring of each field of a class, as one line of Markdown."""
    texts = {}
    for pair in pairwise(node.body):
        match pair:
            # An annotated name followed by a string is a field with its docstring.
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = _markdown(" ".join(text.split())).rstrip(".")
    return texts


def _type(field: inspect.Field) -> str:
    """Format a field's type, and its default if it has one."""
    name = f"`{type_name(field.type)}`"
    if field.default_factory in (list, dict):
        return f"{name}, default empty"
    if field.default is NODEFAULT:
        return name
    default = field.default
    # The default is a structure of the change feed, whose bytes JSON cannot show.
    if type(default).__module__ == changes.__name__:
        return f"{name}, by default with the defaults of its fields"
    if default is None:
        return f"{name}, default nil"
    if default in ("", b"", (), []):
        return f"{name}, default empty"
    return f"{name}, default {json.dumps(default)}"


def type_name(kind: inspect.Type) -> str:
    """Return the name that the protocol pages use for a type."""
    match kind:
        case inspect.UnionType():
            (other,) = (each for each in kind.types if not isinstance(each, inspect.NoneType))
            return f"{type_name(other)} or nil"
        case inspect.ListType() | inspect.VarTupleType():
            return f"list of {type_name(kind.item_type)}"
        case inspect.LiteralType():
            # All literals in messages are strings.
            return type_name(inspect.StrType())
        case inspect.TupleType():
            return f"[{', '.join(map(type_name, kind.item_types))}]"
        # The pages define "fields" and "facts" as names for these two kinds of maps.
        case inspect.DictType(value_type=inspect.BytesType()):
            return "fields"
        case inspect.DictType(value_type=inspect.UnionType()):
            return "facts"
        case inspect.DictType():
            return f"map from {type_name(kind.key_type)} to {type_name(kind.value_type)}"
        case inspect.StructType() | inspect.NamedTupleType():
            return str(kind.cls.__name__)
    return next(name for each, name in NAMES_OF_TYPES if each == kind)


def _markdown(text: str) -> str:
    """Convert a docstring to the Markdown of the protocol pages."""
    text = re.sub(r"\bdocs/(\S+\.md)", r"[\1](../\1)", text.replace("``", "`"))
    return re.sub(r"\bNone\b", "nil", text)


if __name__ == "__main__":
    path = ROOT / CLIENT_PAGE
    path.write_text(written(path.read_text(encoding="utf-8"), CLIENT_PAGE), encoding="utf-8")
