"""What routes take and answer, in the words of OpenAPI: for the declarations of routes."""

from __future__ import annotations

from typing import Any

from dynamo_py.causality.data_types import AMOUNT_MAX

Described = dict[str, Any]

TAGS = {
    "objects": "Values under their keys, in buckets. Any `Content-Type` is kept.",
    "data types": "Counters, sets and maps: what clients change at the same time merges.",
    "lists": "Buckets, keys, and keys by their index entries.",
    "properties": "How buckets and bucket types behave.",
    "node": "The node and its cluster.",
    "console": "What the page for browsers asks for. It may change with every release.",
}


# --- contents -------------------------------------------------------------------------------------


def schema_named(name: str) -> Described:
    """A schema of `SCHEMAS`, or of a type that a declaration names."""
    return {"$ref": f"#/components/schemas/{name}"}


def as_json(schema: Described, example: Any = None) -> Described:
    """Contents that are JSON."""
    content: Described = {"schema": schema}
    if example is not None:
        content["example"] = example
    return {"application/json": content}


def answer(text: str, content: Described | None = None, **headers: str) -> Described:
    """A response: what it means, its contents by type, and what its headers say."""
    found: Described = {"description": text}
    if content:
        found["content"] = content
    if headers:
        found["headers"] = {
            name.replace("_", "-"): {"description": about, "schema": {"type": "string"}}
            for name, about in headers.items()
        }
    return found


def _with(**properties: Described) -> Described:
    """Contents that are a JSON object with these fields, and perhaps others."""
    return as_json({"type": "object", "properties": properties})


_TEXT = {"type": "string"}
_OBJECT = {"type": "object"}
PLAIN: Described = {"text/plain": {"schema": _TEXT}}
_ANY: Described = {
    "application/json": {"schema": {}, "example": ["apples"]},
    "text/plain": {"schema": _TEXT, "example": "apples"},
    "application/octet-stream": {"schema": {"type": "string", "format": "binary"}},
}
_VCLOCK = {"X_Riak_Vclock": "What this answer covers: send it with the write that replaces it."}
VALUE = answer("The value, with its own content type.", _ANY, ETag="Names the value.", **_VCLOCK)
SIBLINGS = answer(
    "Several values. As `multipart/mixed` where the client accepts it, else a list of tags.",
    {"multipart/mixed": {"schema": _TEXT}, **PLAIN},
    **_VCLOCK,
)
DONE = answer("Done.")
NOT_FOUND = answer("There is nothing.", PLAIN)
CHANGED = answer("The object is not as the request says.")
_NAMES: Described = {"type": "array", "items": _TEXT}

ERRORS: Described = {
    "Refused": answer("The request cannot be served: a line says why.", PLAIN),
    "Failed": answer(
        "It failed: a line says why. A write may have happened all the same.",
        PLAIN,
        Retry_After="After how many seconds the same request may succeed.",
    ),
}


# --- schemas --------------------------------------------------------------------------------------


def _object(required: str = "", /, **properties: Described) -> Described:
    found: Described = {
        "type": "object",
        "properties": properties,
        "additionalProperties": False,
    }
    return found | ({"required": required.split()} if required else {})


_INTEGER = {"type": "integer", "minimum": -AMOUNT_MAX, "maximum": AMOUNT_MAX}
_MEMBERS = {"type": "array", "items": _TEXT}
_FIELD = r"^[^\x00]+_(counter|set|register|flag|map)$"
"""The name of a map's field."""
_YES: Described = {"type": "boolean"}

SCHEMAS: Described = {
    "CounterOperation": {
        "anyOf": [
            _INTEGER,
            {"type": "string", "enum": ["increment", "decrement"]},
            _object("increment", increment=_INTEGER),
            _object("decrement", decrement=_INTEGER),
        ]
    },
    "SetOperation": _object(add=_TEXT, add_all=_MEMBERS, remove=_TEXT, remove_all=_MEMBERS)
    | {"minProperties": 1},
    "MapOperation": _object(
        # Not by `patternProperties`: generated clients would leave these fields out.
        update={
            "description": "By field an operation of its type; a register's is a text, a flag's"
            " `enable` or `disable`.",
            "type": "object",
            "propertyNames": {"pattern": _FIELD},
            "additionalProperties": {},
        },
        remove={"type": "array", "items": {"type": "string", "pattern": _FIELD}},
    ),
    "Value": {
        "type": "object",
        "properties": {
            "type": {"type": "string", "enum": ["counter", "set", "gset", "map"]},
            "value": {},
            "context": _TEXT,
        },
        "required": ["type", "value"],
    },
    "Properties": {
        "type": "object",
        "properties": {
            **dict.fromkeys(("allow_mult", "last_write_wins", "notfound_ok", "basic_quorum"), _YES),
            **dict.fromkeys(("r", "w", "dw", "pr", "pw"), schema_named("Quorum")),
        },
    },
}


# --- parameters -----------------------------------------------------------------------------------


def _named(text: str, example: str, pattern: str = r"^[^\x00]+$") -> Described:
    schema = {"type": "string", "pattern": pattern, "minLength": 1}
    return {"description": text, "schema": schema, "example": example}


PATH: dict[str, Described] = {
    "bucket": _named("The bucket, up to 256 bytes of UTF-8.", "carts"),
    "key": _named("The key; a `/` in it is sent as `%2F`.", "alice"),
    "type": _named("The bucket type.", "maps", r"^[^\x00/]+$"),
    "field": _named("The index.", "age_int", r"(_bin|_int)$|^\$(key|bucket)$"),
    "first": _named("The term, or the first one.", "40"),
    "last": _named("The last term.", "49"),
    "file": _named("A file of the page.", "index.html"),
}

_QUORUM = {"schema": schema_named("Quorum")}
_CHOICE = {"schema": {"type": "string", "enum": ["true", "false"]}}


def _text(about: str, **schema: Any) -> Described:
    return {"description": about, "schema": {"type": "string", **schema}}


_STREAM = "`stream` sends it in pieces, one JSON object after the other."
QUERY: dict[str, Described] = {
    **dict.fromkeys(("r", "pr", "w", "dw", "pw"), _QUORUM),
    "returnbody": {"description": "Answer with what is stored then."} | _CHOICE,
    "returnvalue": {"description": "Answer with the new value."} | _CHOICE,
    "include_context": {"description": "Whether to name the context."} | _CHOICE,
    "vtag": _text("The `ETag` of one sibling, without its quotes."),
    "timeout": {
        "description": "Milliseconds; 0: no end.",
        "schema": {"type": "integer", "minimum": 0},
        "example": 5000,
    },
    "keys": _text(f"Whether to list them. {_STREAM}", enum=["true", "false"]),
    "buckets": _text(f"Whether to list them. {_STREAM}", enum=["true", "false"]),
    "return_terms": {"description": "Name the term of each key."} | _CHOICE,
    "stream": {"description": "Send what is found at once."} | _CHOICE,
    "max_results": {"schema": {"type": "integer", "minimum": 1, "maximum": 10_000}},
    "continuation": _text("From the answer with the page before."),
    "term_regex": _text("An expression that is to be found in a term, without groups."),
    "bucket": _text("The bucket's name in the store.", minLength=1) | {"required": True},
    "key": _text("The key.", minLength=1) | {"required": True},
    "prefix": _text("How the names begin."),
    "cursor": _text("From the page before."),
    "start": _text("Only keys from this one on."),
    "stop": _text("Only keys that come before this one."),
    "reverse": {"description": "The last key first, in a group of a sorted bucket."} | _CHOICE,
    "values": {"description": "Send the values as well."} | _CHOICE,
    "limit": {"description": "How many keys.", "schema": {"type": "integer", "minimum": 1}},
    "kind": _text("The change: `leave`, `remove` or `replace`."),
    "node": _text("The name of a node."),
}

HEADERS: dict[str, Described] = {
    "X-Riak-Vclock": _text("What the write replaces: from the answer that the client has seen."),
    "If-Match": _text("An `ETag`, with its quotes, or `*`."),
    "If-None-Match": _text("An `ETag`, with its quotes, or `*`: only if there is nothing."),
}


# --- operations -----------------------------------------------------------------------------------

READ = "r pr timeout"
WRITE = "w dw pw timeout"
VALUE_BODY = {kind: _ANY[kind] for kind in ("application/json", "text/plain")}
"""Any other type will do, but generated clients would not know which one to take."""
OPERATION = {
    "application/json": {
        "schema": {
            "anyOf": [schema_named(f"{each}Operation") for each in ("Counter", "Set", "Map")]
        },
        "example": {"update": {"visits_counter": 1, "tags_set": {"add": "new"}}},
    }
}
SET_PROPERTIES = as_json(
    _object("props", props=schema_named("Properties")), {"props": {"r": "one"}}
)
PROPERTIES = answer(
    "The properties, those of no effect here included.",
    as_json(_OBJECT | {"properties": {"props": _OBJECT}, "required": ["props"]}),
)
DATA_TYPE = answer("The value.", as_json(schema_named("Value")))
NO_DATA_TYPE = answer("There is no value, or no such bucket type.", as_json(_OBJECT) | PLAIN)
_ITEM = {
    "type": "object",
    "properties": {"key": _TEXT, "value": {}, "values": {"type": "array"}},
    "required": ["key"],
}
KEYS = answer(
    "The keys; as `items`, with a `cursor` if there are more, where a page or a range is asked for."
    " A key that has siblings has `values` in place of its `value`.",
    as_json(
        _OBJECT
        | {
            "properties": {
                "keys": _NAMES,
                "items": {"type": "array", "items": _ITEM},
                "cursor": {"type": ["string", "null"]},
            }
        },
        {"keys": ["alice", "bob"]},
    ),
)
BUCKETS = answer(
    "The buckets that have keys.",
    as_json(_OBJECT | {"properties": {"buckets": _NAMES}}, {"buckets": ["carts"]}),
)
FOUND = answer(
    "The keys, and a `continuation` if there may be more. As a stream: parts with such objects.",
    {
        **_with(keys=_NAMES, results={"type": "array", "items": _OBJECT}, continuation=_TEXT),
        "multipart/mixed": {"schema": _TEXT},
    },
)
NODES = answer(
    "The nodes, in the order in which they are asked.",
    _with(preflist={"type": "array", "items": _OBJECT}),
)
CREATED = answer("Stored under a new key.", Location="The path of the new object.")
MADE = answer("The value.", as_json(schema_named("Value")), Location="The path of the new value.")
COUNT = answer("The value.", {"text/plain": {"schema": _TEXT, "example": "5"}})
NUMBER = {
    **as_json({"type": "integer"}, 5),
    "text/plain": {"schema": _TEXT | {"pattern": "^-?[0-9]{1,9}$"}, "example": "5"},
}
PAGE = answer("A text.", PLAIN)
DOCUMENT = answer("What the page shows.", as_json(_OBJECT))
STATUS = answer("The members, and what the cluster waits for.", as_json(schema_named("Status")))
