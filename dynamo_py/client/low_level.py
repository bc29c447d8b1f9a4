"""The layer below `Bucket`: encoded records and wire messages, addressed by routing key.

A routing key consists of a bucket name and a key. Backups, imports, exports and the caches need
details that `Bucket` hides, such as whole records, named fields and the cluster's time. This
interface follows the wire protocol, and may change with any release.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from dynamo_py.client.results import plain_context
from dynamo_py.client.routing.requests import Countdown, Requests, ask_for
from dynamo_py.client.routing.steps import as_one_call
from dynamo_py.client.scans import whole_buckets
from dynamo_py.client.timeouts import Patience
from dynamo_py.client.updates.expiry import Lifetime
from dynamo_py.client.updates.overwrites import overwrite_unread
from dynamo_py.config import VALUE_BYTES_MAX
from dynamo_py.errors import InvalidRequest
from dynamo_py.wire.client import values as messages
from dynamo_py.wire.keys import routing_key

NO_FIELDS: Mapping[str, bytes] = MappingProxyType({})


class LowLevelClient:
    """Reads and writes records without codecs or resolvers. This API may change with any
    release."""

    requests: Requests
    """Sends arbitrary wire messages. Pass it to partition walks and bulk writes."""

    def __init__(self, requests: Requests) -> None:
        self.requests = requests
        self._default = requests.default_timeout

    def __repr__(self) -> str:
        return f"<LowLevelClient {self.requests.description}>"

    async def get(self, key: bytes) -> messages.Fetched:
        """Return the encoded record of a routing key, read with the bucket's quorum."""
        message = messages.Get(key, messages.Quorum(), self.requests.ring_digest)
        return await ask_for(self.requests, message, timeout_s=self._default.call_s)

    async def put(
        self,
        key: bytes,
        value: bytes,
        context: bytes,
        *,
        ttl_ms: int = 0,
        fields: Mapping[str, bytes] = NO_FIELDS,
        data_type: str = "",
        if_absent: bool = False,
        if_unchanged: bool = False,
        replaces_all: bool = False,
        expires_ms: int | None = None,
        expiry_seen: int | None = None,
        inherited_expiry: bytes = b"",
    ) -> messages.Stored:
        """Write to a routing key. `dynamo_py.wire.client.values.Put` describes the arguments."""
        if len(value) > VALUE_BYTES_MAX:
            raise too_large(value)
        requests = self.requests
        message = messages.Put(
            key,
            value,
            plain_context(context),
            write_id=b"",  # `Writes.put` assigns the id.
            attempt=0,
            quorum=messages.Quorum(),
            ring=requests.ring_digest,
            if_absent=if_absent,
            ttl_ms=ttl_ms,
            fields=dict(fields),
            data_type=data_type,
            if_unchanged=if_unchanged,
            replaces_all=replaces_all,
            expires_ms=expires_ms,
            expiry_seen=expiry_seen,
            inherited_expiry=inherited_expiry,
        )
        return await requests.writes.put(requests.ask, message, self._default.call_s)

    async def set_cached(
        self, bucket: str, key: str, value: bytes, *, ttl_ms: int = 0, expires_ms: int | None = None
    ) -> messages.Stored | None:
        """Overwrite a cache entry without reading it first. The value may be written twice.

        Returns None if nothing was written, and the caller has to read the key first.
        """
        if len(value) > VALUE_BYTES_MAX:
            raise too_large(value)
        requests, routing = self.requests, routing_key(bucket, key)
        properties, left = requests.properties_of(bucket), Countdown(requests, self._default.call_s)
        return await overwrite_unread(
            requests, properties, routing, value, Lifetime(ttl_ms, expires_ms), left, is_cache=True
        )

    async def delete_keys(self, prefix: bytes, *, until: int = 0) -> int:
        """Delete the routing keys with ``prefix``, including expired keys, as a bucket drop does.

        Keeps the keys that were written after the hybrid timestamp ``until``, unless that is 0.
        Returns the number of deleted keys that had a value.
        """
        with as_one_call(self.requests) as requests:
            timeout_s = Patience(self._default.call_s)
            return await whole_buckets.delete_keys(
                requests, prefix, timeout_s=timeout_s, until=until
            )

    async def pause(self, seconds_max: float) -> None:
        """Wait for a random time of up to ``seconds_max``, to back off after a conflict."""
        await self.requests.pause(seconds_max)


def too_large(value: bytes) -> InvalidRequest:
    """Return the error for a value that is longer than `VALUE_BYTES_MAX`."""
    return InvalidRequest(f"a value has at most {VALUE_BYTES_MAX} bytes; this one has {len(value)}")
