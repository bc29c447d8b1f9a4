"""How a part reaches its cluster: through a new connection, or through the store that made it."""

from __future__ import annotations

from collections.abc import Coroutine
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, NoReturn

from dynamo_py.client.arguments import ClusterContact
from dynamo_py.client.parts.pages import complete_page
from dynamo_py.client.routing.requests import Requests
from dynamo_py.errors import WrongState
from dynamo_py.wire.client.values import ScanPage

if TYPE_CHECKING:
    from dynamo_py.client.parts.connection import WorkerConnection


class LocalSource:
    """An embedded or simulated store, which only this process can read."""

    def __init__(self, requests: Requests, why_local: str) -> None:
        self.requests = requests
        self._why_local = why_local
        run = getattr(requests.runtime, "run", None)  # In trio, `run` is a background task.
        self._run = None if iscoroutinefunction(run) else run
        self.is_async = self._run is None

    def __reduce__(self) -> NoReturn:
        """Explain why a part of this store cannot go to another process."""
        raise WrongState(self._why_local)

    def run[T](self, task: Coroutine[Any, Any, T]) -> T:
        """Run a call of a synchronous store. Blocking would stall an asynchronous store's node."""
        if self._run is None:
            task.close()
            raise WrongState(
                f"this store's parts support only `async for`, because {self._why_local}"
            )
        result: T = self._run(task)
        return result

    async def read_page(
        self, partition: int, prefix: bytes, start: bytes, wait_s: float, further: int = 0
    ) -> ScanPage:
        """See `complete_page`."""
        return await complete_page(self.requests, partition, prefix, start, wait_s, further)

    def close(self) -> None:
        """Do nothing, because the store belongs to the caller."""


def source_of(requests: Requests, timeout_s: float | None) -> ClusterContact | LocalSource:
    """Return the source for the parts of a store. ``timeout_s`` is the workers' default."""
    try:
        return requests.contact()._replace(timeout_s=timeout_s)
    except WrongState as error:
        return LocalSource(requests, str(error))


def open_source(source: ClusterContact | LocalSource) -> WorkerConnection | LocalSource:
    """Connect if necessary. The caller must close the result."""
    if isinstance(source, LocalSource):
        return source
    # Imported here, so that trio and asyncio programs do not load the synchronous backend.
    from dynamo_py.client.parts.connection import WorkerConnection

    return WorkerConnection(source)
