"""Checks the rights for what a handler reads from the node itself, and does not ask it for.

So does one that refuses a request for what it has read, such as the properties of a bucket.
"""

from __future__ import annotations

from dynamo_py.errors import DynamoError
from dynamo_py.http.protocol.exchange import HttpRequest
from dynamo_py.http.serving.node_api import NodeApi
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.messages import Message


def check_as(message: Message, node: NodeApi, request: HttpRequest) -> None:
    """Raise the `PermissionDenied` that ``message`` would get from this request's user."""
    control = _control_of(node)
    if control is not None and request.user is not None:
        control.admit(request.user, request.remote, message, _ignore)


def to_see_the_status(node: NodeApi, request: HttpRequest) -> None:
    """The right to read the status of the cluster."""
    check_as(GetStatus(), node, request)


def check_key(key: bytes, node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` if this request's user may not read a key, or write it.

    ``key`` is a routing key; the method tells which right it takes.
    """
    if request.method in ("GET", "HEAD"):
        check_as(Get(key, Quorum(), 0), node, request)
    else:
        check_as(Put(key, None, b"", bytes(16), 0, Quorum(), 0), node, request)


def check_bucket(bucket: str, node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` if this request's user may read no key of the bucket."""
    control = _control_of(node)
    if control is not None:
        control.check_bucket(request.user, bucket)


def _ignore(answer: Message | DynamoError) -> None:
    """For requests that are checked, and not carried out."""


def _control_of(node: NodeApi) -> AccessControl | None:
    control: AccessControl | None = getattr(node, "access_control", None)
    return control
