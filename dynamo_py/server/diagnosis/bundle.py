"""Converts the inputs of a diagnosis to JSON that can be shared."""

from __future__ import annotations

import dataclasses
import hmac

import msgspec

from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.wire.client.activity import ErrorCount
from dynamo_py.wire.client.cluster import Sync
from dynamo_py.wire.client.vitals import ClientProblem
from dynamo_py.wire.keys import SEPARATOR


def inputs_of(found: Situation, salt: bytes) -> dict[str, object]:
    """Return the reports with named fields.

    A key can be a secret, such as a session id, so keys are replaced by hashes with a random
    ``salt``. The messages of clients' errors are left out, because they can quote keys and values.
    """

    def plain(value: object) -> object:
        match value:
            # The only bytes in the reports are routing keys: a bucket name, a NUL and a key.
            case bytes():
                bucket = value.partition(SEPARATOR)[0].decode(errors="replace")
                return f"{bucket}/#{hmac.digest(salt, value, 'sha256')[:6].hex()}"
            case ErrorCount():
                return {"kind": value.kind, "errors": value.errors, "age_ms": value.age_ms}
            case ClientProblem():
                fields = value._asdict() | {"key": value.key or None}
                return plain({name: each for name, each in fields.items() if name != "example"})
            # A large cluster has thousands of replica pairs, so the equal ones are only counted.
            case Sync():
                differing = [pair for pair in value.pairs if pair.problem]
                return {"pairs": len(value.pairs), "differing": plain(differing)}
            case msgspec.Struct():
                return plain(msgspec.structs.asdict(value))
            case dict():
                return {name: plain(each) for name, each in value.items()}
            case list() | tuple():
                items = [plain(each) for each in value]
                field_names = getattr(value, "_fields", None)  # Only a named tuple has them.
                return dict(zip(field_names, items, strict=True)) if field_names else items
        return value

    # An ignored culprit is no report, and may name a key.
    names = [each.name for each in dataclasses.fields(found) if each.name != "ignored"]
    return {name: plain(getattr(found, name)) for name in names}
