"""Riak's object routes: ``/buckets/B/keys/K`` (also under ``/types/T``) and ``/riak/B/K``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from dynamo_py.causality import decode_context
from dynamo_py.causality.field_changes import with_baseline
from dynamo_py.client.results import plain_context
from dynamo_py.client.updates.backoff import pause_s_max
from dynamo_py.client.updates.by_field.access import KeyAccess
from dynamo_py.client.updates.by_field.merges import keeping_siblings_few
from dynamo_py.client.updates.by_field.puts import PreparedPut, prepared_put
from dynamo_py.client.updates.deletes import must_repeat
from dynamo_py.client.updates.expiry import has_expired_value
from dynamo_py.client.values.codecs import RAW
from dynamo_py.config import BY_FIELD
from dynamo_py.errors import (
    ConditionFailed,
    DeadlineExceeded,
    DynamoError,
    InvalidRequest,
    ProtocolError,
    WrongState,
)
from dynamo_py.server.http.protocol.exchange import (
    HttpError,
    HttpRequest,
    HttpResponse,
    Respond,
    json_response,
)
from dynamo_py.server.http.riak.conditions import (
    CONDITIONS,
    has_write_conditions,
    unmodified_since_s,
)
from dynamo_py.server.http.riak.dates import delay_s
from dynamo_py.server.http.riak.deletes import delete_found
from dynamo_py.server.http.riak.found import RiakObject, found_in
from dynamo_py.server.http.riak.names import key_of, path_of, requested_bucket, view_of
from dynamo_py.server.http.riak.readable import check_readable
from dynamo_py.server.http.riak.written import fields_of
from dynamo_py.server.http.serving.descriptions import (
    CHANGED,
    CREATED,
    DONE,
    NODES,
    NOT_FOUND,
    READ,
    SIBLINGS,
    VALUE,
    VALUE_BODY,
    WRITE,
)
from dynamo_py.server.http.serving.parameters import (
    ANY,
    TIMEOUT_S,
    VCLOCK,
    check_choices,
    context_and_baseline,
    context_of,
    is_chosen,
    lifetime_in,
    read_quorum,
    timeout_s_of,
    write_quorum,
)
from dynamo_py.server.http.serving.resource import Resource, route
from dynamo_py.server.http.serving.rights import check_key
from dynamo_py.server.http.serving.sub_path import public_path
from dynamo_py.wire.client.buckets import is_strong
from dynamo_py.wire.client.cluster import Explain, Explanation
from dynamo_py.wire.client.values import Fetched, Get, Stored
from dynamo_py.wire.keys import prefixed_key
from dynamo_py.wire.messages import Message

_PATHS = (
    "/buckets/{bucket}/keys/{key} /types/{type}/buckets/{bucket}/keys/{key} /riak/{bucket}/{key}"
)
_Write = Callable[..., Awaitable[Stored]]

UNCHANGED = "x-riak-if-not-modified"
HAS_A_VALUE = "the key has a value: send its ETag as If-Match, or If-Match: * to replace any"


class Objects(Resource):
    """The routes that read, store and delete objects."""

    tag = "objects"

    # --- reading ----------------------------------------------------------------------------------

    @route(
        "GET",
        _PATHS,
        {200: VALUE, 300: SIBLINGS, 304: DONE, 404: NOT_FOUND, 412: CHANGED},
        query=f"{READ} vtag",
        headers="If-Match If-None-Match",
    )
    def get_object(self, request: HttpRequest, respond: Respond) -> None:
        """Get the value of a key, or all of its siblings."""
        query = request.query
        target = requested_bucket(self.node, request)
        key = prefixed_key(target.prefix, key_of(request.parameters["key"]))
        quorum, timeout_s = ANY, TIMEOUT_S
        if query:
            check_choices(query)
            quorum, timeout_s = read_quorum(query), timeout_s_of(query)
        up = public_path(request, target.path)
        on_reply = partial(self._respond, request, key, up, respond)
        # `ring=0` tells the node that no ring was used to choose it.
        message = Get(key, quorum, ring=0)
        self.node.take_request(message, timeout_s=timeout_s, user=request.user, on_reply=on_reply)

    def _respond(
        self,
        request: HttpRequest,
        key: bytes,
        up: str,
        respond: Respond,
        reply: Message | DynamoError,
    ) -> None:
        """Turn the reply to a get into the response. ``up`` is the URL path of the key's bucket."""
        if isinstance(reply, DynamoError):
            respond(reply)
            return
        try:
            assert isinstance(reply, Fetched), "the answer to a get"
            if reply.degraded:
                self.report_degraded(request, "HTTP read", key)
            response = self._found(key, reply).response(request, up)
        # Raising here would affect the other requests in the same batch.
        except Exception as error:
            respond(error)
        else:
            respond(response)

    def _found(self, key: bytes, reply: Fetched) -> RiakObject:
        return found_in(key, reply, self.node.view.buckets.properties_of_key(key))

    async def _read(self, request: HttpRequest, key: bytes) -> RiakObject:
        return self._found(key, await self.get(request, key))

    @route("GET", " ".join(f"{path}/preflist" for path in _PATHS.split()[:2]), {200: NODES})
    async def get_preflist(self, request: HttpRequest) -> HttpResponse:
        """List the nodes that should store a key."""
        target = requested_bucket(self.node, request)
        asked = Explain(prefixed_key(target.prefix, key_of(request.parameters["key"])))
        found = await self.ask(request, asked, Explanation)
        nodes = [
            {"partition": found.partition, "node": node, "primary": True}
            for node in found.primaries
        ]
        return json_response({"preflist": nodes})

    # --- writing ----------------------------------------------------------------------------------

    @route(
        "PUT POST",
        _PATHS,
        {200: VALUE, 204: DONE, 300: SIBLINGS, 412: CHANGED},
        query=f"{WRITE} ttl returnbody",
        headers="X-Riak-Vclock If-Match If-None-Match",
        body=VALUE_BODY,
    )
    async def store_object(self, request: HttpRequest) -> HttpResponse:
        """Store a value, replacing the versions that `X-Riak-Vclock` identifies."""
        key = key_of(request.parameters["key"])
        return await self._store(request, key, status=200)

    @route(
        "POST",
        "/buckets/{bucket}/keys /types/{type}/buckets/{bucket}/keys /riak/{bucket}",
        {201: CREATED},
        query=f"{WRITE} ttl",
        body=VALUE_BODY,
    )
    async def store_new_object(self, request: HttpRequest) -> HttpResponse:
        """Store a value under a generated key."""
        key = self.new_key().encode()
        response = await self._store(request, key, status=201)
        bucket, bucket_type = request.parameters["bucket"], request.parameters.get("type")
        path = path_of(bucket, key, bucket_type) if bucket_type else path_of(bucket, key)
        response.status = 201
        response.headers = {**dict(response.headers), "Location": public_path(request, path)}
        return response

    async def _store(self, request: HttpRequest, name: bytes, *, status: int) -> HttpResponse:
        """Store the request's body. ``status`` applies if the response returns the value."""
        target = requested_bucket(self.node, request)
        query = request.query
        key = prefixed_key(target.prefix, name)
        fields = fields_of(request)
        check_choices(query)
        lifetime = lifetime_in(query)
        properties = view_of(self.node).buckets.properties_of_key(key)
        # Check the user's rights first, because the next error would reveal the bucket's codec.
        if codec := properties.codec:
            check_key(key, self.node, request)
            await self.decode(request, partial(check_readable, request.body, target.bucket, codec))
        context = _vclock_of(request)
        if_absent = request.headers.get("if-none-match", "").strip() == "*"
        options = {"if_absent": if_absent, **lifetime._asdict()}
        write: _Write = partial(self.put, request, key, **options)

        # `replaced` is the context of the versions that the write replaces, or empty for none.
        async def put(replaced: bytes) -> None:
            if properties.resolver == BY_FIELD:
                await self._put_by_field(request, key, replaced, fields, write)
            else:
                await write(request.body, plain_context(replaced), fields=fields)

        try:
            if _is_conditional(request):
                await self._write_if(request, key, put, is_delete=False)
            else:
                await put(context or b"")
        except ConditionFailed:
            if context is not None:
                raise
            # A strong bucket accepts a write without a context only if the key has no value.
            raise HttpError(412, HAS_A_VALUE) from None
        except WrongState as error:
            # The node reports an existing value to a put with `if_absent` as `WrongState`.
            if if_absent and error.outcome == "not_applied":
                raise HttpError(412, error.message) from None
            raise
        if not is_chosen(query, "returnbody"):
            return HttpResponse(204)
        current = await self._read(request, key)
        stored = current.response(_without_conditions(request), public_path(request, target.path))
        # Any other status, such as 300 for siblings, is passed on as a get would return it.
        if stored.status == 200:
            stored.status = status if stored.body else 204
        return stored

    @route(
        "DELETE",
        _PATHS,
        {204: DONE, 404: NOT_FOUND, 412: CHANGED},
        query=WRITE,
        headers="X-Riak-Vclock",
    )
    async def delete_object(self, request: HttpRequest) -> HttpResponse:
        """Delete the versions that `X-Riak-Vclock` identifies, or by default all versions."""
        prefix = requested_bucket(self.node, request).prefix
        key = prefixed_key(prefix, key_of(request.parameters["key"]))
        context = context_of(request)
        # An empty header is probably an unset variable, and must not widen the delete.
        if context is None and VCLOCK in request.headers:
            raise HttpError(400, "X-Riak-Vclock is empty: omit it to delete all versions")
        is_conditional = _is_conditional(request)
        # In a strong bucket, a write normally fails if the key has changed since the read. A delete
        # without any condition should succeed even then.
        deletes_all = is_strong(key) and context is None and not is_conditional
        delete = partial(self.put, request, key, None, replaces_all=deletes_all)
        # Without a context, the key has to be read first, to learn which versions to delete.
        if context is None or is_conditional:
            await self._write_if(request, key, delete, is_delete=True)
        else:
            await delete(context)
        return HttpResponse(204)

    async def _put_by_field(
        self,
        request: HttpRequest,
        key: bytes,
        context: bytes,
        fields: dict[str, bytes],
        write: _Write,
    ) -> None:
        """Store the body, with a record of the fields that have changed since ``context``.

        ``write`` is `put` with the request's key, condition and TTL. A stored merge has its own.
        """
        check_key(key, self.node, request)
        access = self._access(request, key)
        put = PreparedPut(request.body, b"", None)
        if context:  # With the codec `RAW`, the body is both the value and its stored form.
            put = await prepared_put(access, context, RAW, request.body, request.body)
        if put.change is not None:
            fields = fields | put.change.fields
        send = partial(write, put.data, put.context, fields=fields)
        await keeping_siblings_few(access, RAW, send, lambda done: done.siblings)

    def _access(self, request: HttpRequest, key: bytes) -> KeyAccess:
        environment = self.node.environment
        monotonic = environment.clock.monotonic
        end_s = monotonic() + timeout_s_of(request.query)
        has_read = False

        async def get(_timeout_s: float) -> Fetched:
            nonlocal has_read
            has_read = True
            return await self.get(request, key)

        async def pause(seconds_max: float) -> None:
            await trio.sleep(environment.random.uniform(0, seconds_max))

        def run[T](work: Callable[[], T]) -> Awaitable[T]:
            # The stored values may be large, even if the request's body is small.
            return environment.offload(work) if has_read else self.decode(request, work)

        return KeyAccess(
            key,
            0,
            get,
            partial(self.node.writes.put, partial(self.ask, request, kind=Stored)),
            lambda: max(0.0, end_s - monotonic()),
            pause,
            run,
        )

    async def _write_if(
        self,
        request: HttpRequest,
        key: bytes,
        write: Callable[[bytes], Awaitable[object]],
        *,
        is_delete: bool,
    ) -> None:
        """Read the object, check the request's conditions, and call ``write`` with a context.

        A strong bucket rejects the write if another client has written the key since the read. The
        conditions may also hold for the new value, as ``If-Match: *`` does. So unless the request
        has its own context, the read and the check are retried until the timeout.
        """
        given_context = context_of(request) if is_delete else _vclock_of(request)
        environment = self.node.environment
        monotonic = environment.clock.monotonic
        conflicts = 0
        since_s = unmodified_since_s(request.headers) if is_strong(key) else None
        end_s = monotonic() + timeout_s_of(request.query)
        while (started_s := monotonic()) < end_s:
            reply = await self.get(request, key)
            found = self._found(key, reply)
            self._check_conditions(request, found)
            if since_s is not None:  # The date must identify one value (see `dates`).
                if not found.values:  # A delete's date is lost when its tombstone is purged.
                    raise self._conflict(412, "the key has no value")
                # Wait until the new value would get a later date, and then check again.
                if wait_s := delay_s(since_s, found.validator_s, reply.now_ms):
                    await trio.sleep(min(wait_s, max(0.0, end_s - monotonic())))
                    continue
            if given_context is not None:
                await write(given_context)
                return
            if is_delete and not found.values:
                await self._delete_without_value(request, key, reply, found.context, write)
                raise await self.not_found(request, key)
            with suppress(ConditionFailed):
                if is_strong(key) or (is_delete and _needs_version(request)):
                    await write(found.context)
                elif is_delete:
                    await delete_found(self, request, key, reply, found.context)
                else:  # The put replaces only values that its client has shown to have read.
                    await write(found.vclock if _names_version(request) else b"")
                return
            now_s = monotonic()
            conflicts += 1
            if conflicts > 1:  # The first retry is immediate.
                pause_s = pause_s_max(conflicts, now_s - started_s, max(0.0, end_s - now_s))
                await trio.sleep(environment.random.uniform(0, pause_s))
        raise DeadlineExceeded("others keep writing this key: try again", outcome="not_applied")

    async def _delete_without_value(
        self,
        request: HttpRequest,
        key: bytes,
        reply: Fetched,
        context: bytes,
        delete: Callable[[bytes], Awaitable[object]],
    ) -> None:
        """Send the write that a delete may need even though ``reply`` shows no value."""
        properties = self.node.view.buckets.properties_of_key(key)
        if has_expired_value(reply):  # An unreachable replica may have extended its TTL.
            await delete(context)
        elif must_repeat(key, reply, write_quorum(request.query), properties):
            # The key is already deleted, but perhaps on fewer replicas than this quorum asks for.
            with suppress(ProtocolError):  # The key's primary runs an older release.
                await self.put(request, key, None, context, repeats_delete=True)

    def _check_conditions(self, request: HttpRequest, found: RiakObject) -> None:
        """Raise `HttpError` if the request's conditions do not hold for ``found``.

        This check is not atomic with the write, so another client may still write in between.
        """
        # Riak's `X-Riak-If-Not-Modified` holds a context, which must still be the current one.
        if UNCHANGED in request.headers and (
            not found.values or not _has_same_writes(context_of(request, UNCHANGED), found.context)
        ):
            raise self._conflict(409, f"the object is not the one of {UNCHANGED}")
        if (status := found.refusal(request, is_read=False)) is not None:
            names = ", ".join(name for name in CONDITIONS if name in request.headers)
            raise self._conflict(status, f"{names} does not hold for the object")

    def _conflict(self, status: int, reason: str) -> HttpError:
        """Count a failed write condition in the metrics, and return the error to raise."""
        self.node.requests.record_conflict()
        return HttpError(status, f"nothing is changed: {reason}")


def _has_same_writes(given: bytes | None, current: bytes) -> bool:
    """Return whether a client's context describes the same writes as a key's current context.

    The version number of a strong key is ignored, because `expire` raises it without a write.
    """
    if given is None:
        return False
    if given == current:
        return True
    decoded = decode_context(current)
    has_version_number = decoded.vector.number != 0
    try:
        return has_version_number and decode_context(given).seen == decoded.seen
    except InvalidRequest:
        return False


def _vclock_of(request: HttpRequest) -> bytes | None:
    """Return the request's context, including its baseline of fields if it has one."""
    context, baseline = context_and_baseline(request)
    return context if context is None or baseline is None else with_baseline(context, baseline)


def _names_version(request: HttpRequest) -> bool:
    """Return whether the request's conditions hold only for versions that its client has read."""
    return request.headers.get("if-match", "*").strip() != "*" or UNCHANGED in request.headers


def _needs_version(request: HttpRequest) -> bool:
    """Return whether the request has a condition other than ``If-Match: *``."""
    headers = request.headers
    has_others = "if-none-match" in headers or unmodified_since_s(headers) is not None
    return has_others or _names_version(request)


def _is_conditional(request: HttpRequest) -> bool:
    return has_write_conditions(request.headers) or UNCHANGED in request.headers


def _without_conditions(request: HttpRequest) -> HttpRequest:
    """Return a copy of ``request`` without its query and with only the ``Accept`` header.

    It is used to read the value back after a write, when the conditions no longer apply.
    """
    headers = {name: text for name, text in request.headers.items() if name == "accept"}
    return HttpRequest(request.method, request.segments, headers=headers)
