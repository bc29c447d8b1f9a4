"""Stands in for the origins of replicas, where a test loses no partition."""

from __future__ import annotations

from typing import Any, cast


class _NoOrigins:
    def of(self, partition: int) -> int:
        return 0

    def begin(self, partition: int) -> None:
        pass

    def reset(self, partitions: object) -> None:
        pass

    async def adopt(self, giver: bytes, partition: int) -> None:
        pass

    async def inherit(self, source: bytes, partitions: object) -> None:
        pass


NO_ORIGINS = cast(Any, _NoOrigins())
