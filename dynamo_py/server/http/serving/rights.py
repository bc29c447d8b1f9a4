"""Permission checks for handlers that read the node's state directly.

The node checks rights only for the messages that it receives. A handler must use these functions
before it reveals any other state, such as a bucket's properties. That includes rejecting a request
because of that state.
"""

from __future__ import annotations

from dynamo_py.errors import PermissionDenied
from dynamo_py.runtime.callbacks import ignore
from dynamo_py.server.access.access_control import AccessControl
from dynamo_py.server.http.protocol.exchange import HttpError, HttpRequest
from dynamo_py.server.http.serving.guard import accepts_remote_writes, check_writer
from dynamo_py.server.http.serving.node_api import NodeApi
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.client.values import Get, Put, Quorum
from dynamo_py.wire.messages import Message


def check_as(message: Message, node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` if the request's user would not be allowed to send ``message``."""
    control = _control_of(node)
    if control is not None and request.user is not None:
        # The message is only checked and not executed, so its reply is not needed.
        control.admit(request.user, request.remote, message, ignore)


def to_see_the_status(node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` unless the request's user may read the cluster's status."""
    check_as(GetStatus(), node, request)


def check_key(key: bytes, node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` unless the request's user may access the routing key ``key``.

    GET and HEAD need the right to read. All other methods need the right to write.
    """
    if request.method in ("GET", "HEAD"):
        check_as(Get(key, Quorum(), ring=0), node, request)
    else:
        check_as(write_to(key), node, request)


def write_to(key: bytes) -> Put:
    """Return a message that needs the same right as any write to the routing key ``key``."""
    # The message is never executed, so all fields except the key are placeholders.
    return Put(key, None, b"", bytes(16), 0, Quorum(), 0)


def why_refused(change: Message, node: NodeApi, request: HttpRequest) -> str:
    """Return the reason why the request's sender may not make ``change``, or "" if they may.

    The audit log records nothing, because the user has not attempted the change.
    """
    config, control = node.config, _control_of(node)
    is_writable = accepts_remote_writes(config)
    try:
        check_writer(request, is_writable=is_writable, is_read_only=config.http.read_only)
        if control is not None:
            control.check(request.user, change)
    except HttpError as error:
        return error.text
    except PermissionDenied as error:
        return error.message
    return ""


def check_bucket(bucket: str, node: NodeApi, request: HttpRequest) -> None:
    """Raise `PermissionDenied` unless the request's user may read at least part of the bucket."""
    control = _control_of(node)
    if control is not None:
        control.check_bucket(request.user, bucket)


def _control_of(node: NodeApi) -> AccessControl | None:
    control: AccessControl | None = getattr(node, "access_control", None)
    return control
