"""OpenAPI descriptions of parameters, request bodies and responses, for route declarations."""

from __future__ import annotations

from typing import Any

from dynamo_py.causality.data_types import AMOUNT_MAX
from dynamo_py.client.properties import TTL_S_MAX

Described = dict[str, Any]

TAGS = {
    "objects": "Read, store and delete values. Each value keeps its `Content-Type`.",
    "data types": "Counters, sets and maps (CRDTs), whose concurrent changes merge automatically.",
    "lists": "List buckets and keys, query secondary indexes, and follow changes.",
    "properties": "Read and change the properties of buckets and bucket types.",
    "node": "Health, status and metrics of the node and its cluster.",
    "console": "Internal routes of the web console. They may change in any release.",
}


# --- contents -------------------------------------------------------------------------------------


def schema_named(name: str) -> Described:
    """Return a reference to a schema in `SCHEMAS`, or to the schema of a route's body type."""
    return {"$ref": f"#/components/schemas/{name}"}


def as_json(schema: Described, example: Any = None) -> Described:
    """Return an OpenAPI content map for JSON with this schema."""
    content: Described = {"schema": schema}
    if example is not None:
        content["example"] = example
    return {"application/json": content}


def answer(text: str, content: Described | None = None, **headers: str) -> Described:
    """Return an OpenAPI response object.

    ``text`` describes the response, ``content`` maps media types to their schemas, and each keyword
    argument describes a response header.
    """
    found: Described = {"description": text}
    if content:
        found["content"] = content
    if headers:
        found["headers"] = {
            name.replace("_", "-"): {"description": about, "schema": {"type": "string"}}
            for name, about in headers.items()
        }
    return found


def _json_object(**properties: Described) -> Described:
    """Return a content map for a JSON object that has these fields and may have others."""
    return as_json({"type": "object", "properties": properties})


_TEXT = {"type": "string"}
_OBJECT = {"type": "object"}
PLAIN: Described = {"text/plain": {"schema": _TEXT}}
_ANY: Described = {
    "application/json": {"schema": {}, "example": ["apples"]},
    "text/plain": {"schema": _TEXT, "example": "apples"},
    "application/octet-stream": {"schema": {"type": "string", "format": "binary"}},
}
_VCLOCK = {
    "X_Riak_Vclock": "The vector clock of the returned versions. Send it with a write"
    " to replace them."
}
VALUE = answer(
    "The value, with its stored content type.",
    _ANY,
    ETag="Identifies this version of the value.",
    **_VCLOCK,
)
SIBLINGS = answer(
    "The key has several siblings. They are sent as `multipart/mixed` if the client accepts it,"
    " and otherwise listed by their tags.",
    {"multipart/mixed": {"schema": _TEXT}, **PLAIN},
    **_VCLOCK,
)
DONE = answer("Success. The response has no body.")
NOT_FOUND = answer("The key has no value.", PLAIN)
CHANGED = answer("A condition of the request does not hold.")
_RETRY = {"Retry_After": "Number of seconds to wait before retrying the request."}
CONFLICT = answer(
    "A condition does not hold, so nothing was written. The body names the key.",
    PLAIN,
    X_Dynamo_Conflict="The index of that key in `keys`, counted from 0.",
)
NOT_COMMITTED = answer(
    "The commit was not confirmed in time, and the body gives the reason.",
    PLAIN,
    X_Dynamo_Outcome="`not_applied` if nothing was written, or `unknown` if the whole transaction"
    " may still commit.",
    **_RETRY,
)
DEGRADED: Described = answer(
    "",
    X_Dynamo_Degraded="`true` if a read may be stale or incomplete, or if reads may miss a write."
    " Transactions and streams do not report this here.",
)["headers"]
"""The header that any response about keys may have."""
_NAMES: Described = {"type": "array", "items": _TEXT}

ERRORS: Described = {
    "Refused": answer("The request was rejected. The body gives the reason.", PLAIN),
    "Failed": answer(
        "The request failed, and the body gives the reason. A write may still have been applied.",
        PLAIN,
        **_RETRY,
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
"""The pattern for the name of a map field."""
_BOOLEAN: Described = {"type": "boolean"}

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
        # Avoid `patternProperties`, because generated clients would omit these fields.
        update={
            "description": "Maps each field to an operation for its type. A register takes a"
            " string, and a flag takes `enable` or `disable`.",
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
            **dict.fromkeys(
                ("allow_mult", "last_write_wins", "notfound_ok", "basic_quorum"), _BOOLEAN
            ),
            **dict.fromkeys(("r", "dw", "pr", "pw"), schema_named("Quorum")),
            "w": schema_named("WriteQuorum"),
        },
    },
    "WriteQuorum": {
        "description": "A quorum in this region, or `everywhere` for a majority in every region.",
        "anyOf": [schema_named("Quorum"), {"type": "string", "enum": ["everywhere"]}],
    },
}


# --- parameters -----------------------------------------------------------------------------------


def _path_parameter(text: str, example: str, pattern: str = r"^[^\x00]+$") -> Described:
    schema = {"type": "string", "pattern": pattern, "minLength": 1}
    return {"description": text, "schema": schema, "example": example}


PATH: dict[str, Described] = {
    "bucket": _path_parameter("The bucket name, up to 256 bytes of UTF-8.", "carts"),
    "key": _path_parameter("The key. Encode a `/` in it as `%2F`.", "alice"),
    "type": _path_parameter("The bucket type.", "maps", r"^[^\x00/]+$"),
    "field": _path_parameter(
        "The name of the secondary index.", "age_int", r"(_bin|_int)$|^\$(key|bucket)$"
    ),
    "first": _path_parameter("The term to find, or the first term of the range.", "40"),
    "last": _path_parameter("The last term of the range, inclusive.", "49"),
    "file": _path_parameter("The name of a static file of the console.", "index.html"),
}

_QUORUM = {"schema": schema_named("Quorum")}
_CHOICE = {"schema": {"type": "string", "enum": ["true", "false"]}}


def _text(about: str, **schema: Any) -> Described:
    return {"description": about, "schema": {"type": "string", **schema}}


_STREAM = "`stream` sends the list as a sequence of JSON objects."
_BOUND: Described = {"schema": _INTEGER}
QUERY: dict[str, Described] = {
    **dict.fromkeys(("r", "pr", "dw", "pw"), _QUORUM),
    "w": {"schema": schema_named("WriteQuorum")},
    "returnbody": {"description": "Return the stored value after the write."} | _CHOICE,
    "returnvalue": {"description": "Return the counter's new value."} | _CHOICE,
    "minimum": {"description": "The lowest allowed result. Strong buckets only."} | _BOUND,
    "maximum": {"description": "The highest allowed result. Strong buckets only."} | _BOUND,
    "include_context": {"description": "Include the `context` in the response."} | _CHOICE,
    "vtag": _text("Return only the sibling with this `ETag`, given without quotes."),
    "timeout": {
        "description": "The timeout in milliseconds. 0 selects the maximum, which is one hour.",
        "schema": {"type": "integer", "minimum": 0},
        "example": 5000,
    },
    "ttl": {
        "description": "The seconds until the value expires, or `never`. It overrides the bucket's"
        " `ttl` property.",
        "schema": {
            "anyOf": [
                {"type": "number", "exclusiveMinimum": 0, "maximum": TTL_S_MAX},
                {"type": "string", "enum": ["never"]},
            ]
        },
    },
    "keys": _text(f"Whether to list the keys. {_STREAM}", enum=["true", "false"]),
    "buckets": _text(f"Whether to list the buckets. {_STREAM}", enum=["true", "false"]),
    "return_terms": {"description": "Include the matching term with each key."} | _CHOICE,
    "stream": {"description": "Send results as soon as they are found."} | _CHOICE,
    "max_results": {"schema": {"type": "integer", "minimum": 1, "maximum": 10_000}},
    "continuation": _text("The `continuation` from the previous page."),
    "term_regex": _text("A regular expression, without groups, that must match within the term."),
    "bucket": _text("The full bucket name, including its type.", minLength=1) | {"required": True},
    "key": _text("The key.", minLength=1) | {"required": True},
    "prefix": _text("Return only names, or values of `field`, that start with this prefix."),
    "field": _text("Find keys in the secondary index with this name."),
    "value": _text("The value of `field` to find. For a compound index, a JSON array."),
    "where": _text("A value that another field must have: `state=open`, or a JSON object."),
    "from": _text("The lowest value of `field` to find, inclusive."),
    "to": _text("The highest value of `field` to find, inclusive."),
    "cursor": _text("The cursor from the previous page or event. A change feed also takes `now`."),
    "follow": {"description": "Wait for further changes. The default is `true`."} | _CHOICE,
    "start": _text("Start of the key range, inclusive."),
    "stop": _text("End of the key range, exclusive."),
    "reverse": {"description": "Scan a sorted group or an index in descending order."} | _CHOICE,
    "values": {"description": "Include the value of each key."} | _CHOICE,
    "limit": {
        "description": "Maximum number of keys to return.",
        "schema": {"type": "integer", "minimum": 1},
    },
    "kind": _text("The membership change: `leave`, `remove` or `replace`."),
    "node": _text("The name of a node."),
}

HEADERS: dict[str, Described] = {
    "X-Riak-Vclock": _text(
        "The vector clock from an earlier read. The write replaces those versions."
    ),
    "Last-Event-ID": _text("The id of the last event received. It overrides `cursor`."),
    "If-Match": _text("Proceed only if the value has this quoted `ETag`. `*` matches any value."),
    "If-None-Match": _text(
        "Proceed only if the value does not have this quoted `ETag`. With `*`, proceed only if"
        " the key has no value."
    ),
}


# --- operations -----------------------------------------------------------------------------------

READ = "r pr timeout"
WRITE = "w dw pw timeout"
VALUE_BODY = {kind: _ANY[kind] for kind in ("application/json", "text/plain")}
"""The documented content types of a stored value. The server accepts any type, but generated
clients would not know which one to choose."""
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
    "The properties, including Riak properties that have no effect here.",
    as_json(_OBJECT | {"properties": {"props": _OBJECT}, "required": ["props"]}),
)
DATA_TYPE = answer("The value.", as_json(schema_named("Value")))
NO_DATA_TYPE = answer(
    "The key has no value, or the bucket type does not exist.", as_json(_OBJECT) | PLAIN
)
_ITEM = {
    "type": "object",
    "properties": {"key": _TEXT, "value": {}, "values": {"type": "array"}},
    "required": ["key"],
}
KEYS = answer(
    "The keys. A request for a page or a range returns them as `items`, with a `cursor` if there"
    " are more. An item with siblings has `values` instead of `value`.",
    as_json(
        _OBJECT
        | {
            "properties": {
                "keys": _NAMES,
                "items": {"type": "array", "items": _ITEM},
                "cursor": {"type": ["string", "null"]},
                "warning": _TEXT,
            }
        },
        {"keys": ["alice", "bob"]},
    ),
)
BUCKETS = answer(
    "The buckets that contain keys.",
    as_json(_OBJECT | {"properties": {"buckets": _NAMES}}, {"buckets": ["carts"]}),
)
FOUND = answer(
    "The matching keys, and a `continuation` if there may be more. A streamed response is"
    " multipart, with one such object in each part.",
    {
        **_json_object(
            keys=_NAMES, results={"type": "array", "items": _OBJECT}, continuation=_TEXT
        ),
        "multipart/mixed": {"schema": _TEXT},
    },
)
NODES = answer(
    "The key's primaries, in the order of its preference list.",
    _json_object(preflist={"type": "array", "items": _OBJECT}),
)
CREATED = answer(
    "The value was stored under a generated key.", Location="The path of the new object."
)
MADE = answer("The value.", as_json(schema_named("Value")), Location="The path of the new value.")
COUNT = answer("The value.", {"text/plain": {"schema": _TEXT, "example": "5"}})
TTL = answer(
    "The seconds until the key expires, or null if it never expires.",
    _json_object(ttl={"type": ["number", "null"]}),
)
EVENTS = answer(
    "One server-sent event per change. Its id is a cursor, and its data is a JSON object with"
    " `key`, `exists` and `values`. An event of the type `cursor` has only a newer id. An event of"
    " the type `error` ends the stream.",
    {"text/event-stream": {"schema": _TEXT}},
)
EXPIRED = answer("The cursor has expired. Start again without a cursor.", PLAIN)
KEY_COUNT = answer("The number of keys.", _json_object(count={"type": "integer"}))
NUMBER = {
    **as_json({"type": "integer"}, 5),
    "text/plain": {"schema": _TEXT | {"pattern": "^-?[0-9]{1,9}$"}, "example": "5"},
}
PAGE = answer("A plain-text response.", PLAIN)
DOCUMENT = answer("The data for the console, as JSON.", as_json(_OBJECT))
STATUS = answer(
    "The members, and any conditions that the cluster is waiting for.",
    as_json(schema_named("Status")),
)
