"""The releases of an application that edit one object, each with its own model."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

import pydantic

from dynamo_py.client.values.codecs import RAW, Codec, codec_named
from dynamo_py.client.values.models import model_codec

GENERATED = "generated-"
DEFAULTS = {"state": ("open", "todo"), "due": ("",), "zip": ("",)}
"""The constant defaults of all models, by field."""
_numbers = count()


def _generate() -> str:
    return f"{GENERATED}{next(_numbers) * 7919 % 10**8:08}"  # Later ones may sort earlier.


@dataclass
class _Flat:
    title: str


@dataclass
class _OldAddress:
    city: str


@dataclass
class _Old:
    title: str
    address: _OldAddress
    state: str = "open"


@dataclass
class _Address:
    city: str
    zip: str = ""


@dataclass
class _New:
    title: str
    address: _Address
    state: str = "todo"
    due: str = ""
    token: str = field(default_factory=_generate)


class _Aliased(pydantic.BaseModel):
    title: str
    token: str = pydantic.Field(default_factory=_generate)
    due_date: str | None = pydantic.Field(None, alias="dueDate", exclude_if=lambda v: v is None)


class _Lossy(pydantic.BaseModel):
    title: str
    state: str = "open"

    @pydantic.field_validator("state")
    @classmethod
    def _known_state(cls, state: str) -> str:
        return state if state == "open" else "other"


class Editor(NamedTuple):
    """One release of the application."""

    name: str
    codec: Codec
    editable: tuple[str, ...]
    removable: tuple[str, ...] = ()

    def document_of(self, value: Any) -> dict[str, Any]:
        """Return the JSON object that the writer's user sees."""
        document: dict[str, Any] = json.loads(self.codec.encode(value))
        return document

    def value_of(self, document: dict[str, Any]) -> Any:
        """Return the value that the application builds from a submitted form."""
        return self.codec.decode(json.dumps(document).encode())


def spoil(value: Any) -> None:
    """Change every field of ``value`` in place, as a program may before it asks for the context."""
    if isinstance(value, bytes):
        return
    fields = value if isinstance(value, dict) else vars(value)
    for name, each in fields.items():
        if each is None or isinstance(each, str):
            fields[name] = "spoiled"
        else:
            spoil(each)


_ALL = ("title", "address", "state", "due", "token", "dueDate", "extra")
LOSSY = Editor("lossy", model_codec(_Lossy), ("title",))
"""A model that alters a stored value. It would also alter the forms of the other writers."""
WRITERS = (
    Editor("flat", model_codec(_Flat), ("title",)),
    Editor("old", model_codec(_Old), ("title", "address", "state")),
    Editor("new", model_codec(_New), ("title", "address", "state", "due", "token")),
    Editor("aliased", model_codec(_Aliased), ("title", "token", "dueDate"), ("dueDate",)),
    Editor("json", codec_named("json"), _ALL, _ALL[2:]),
    Editor("raw", RAW, _ALL, _ALL[2:]),
    LOSSY,
)
