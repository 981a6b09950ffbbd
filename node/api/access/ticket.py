"""Tracks an admitted call, so that it can be ended when its caller loses access."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Self, TypeVar

from node.api.auth.credentials import Origin
from node.api.auth.permissions import Permission
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused

T = TypeVar("T")

_PERMISSIONS_MAX = 1_000


class Ticket:
    """Represents an admitted call until its `with` block ends.

    The call is revoked when its credentials become invalid or it has none of `permissions` left.
    That matters only to `guard` and `on_revoked`, so short calls simply finish.
    """

    def __init__(
        self,
        operation: str,
        context: RequestContext,
        origin: Origin | None = None,
        on_exit: Callable[[Ticket], None] | None = None,
    ) -> None:
        self.operation = operation
        self.context = context
        self.origin = origin or _UNKNOWN
        self.permissions: dict[Permission, None] = {}
        self.revocation: RequestRefused | None = None
        self.on_revoked: Callable[[], None] | None = None
        self._on_exit = on_exit
        self._scope: asyncio.Timeout | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.on_revoked = None  # It usually refers to this ticket.
        if self._on_exit is not None:
            self._on_exit(self)

    def depends_on(self, permission: Permission) -> None:
        if len(self.permissions) < _PERMISSIONS_MAX:
            self.permissions[permission] = None

    def revoke(self, why: RequestRefused) -> None:
        self.revocation = why
        if self._scope is not None:
            self._scope.reschedule(0)
        if self.on_revoked is not None:
            self.on_revoked()

    def guard(self, start: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Awaits `start()`, but cancels it and raises RequestRefused if the call is revoked."""
        return start() if self._on_exit is None else self._guarded(start)

    async def sleep(self, seconds: float) -> None:
        await self.guard(lambda: asyncio.sleep(seconds))

    async def _guarded(self, start: Callable[[], Awaitable[T]]) -> T:
        if self.revocation is None:
            try:
                async with asyncio.timeout(None) as self._scope:
                    return await start()
            except TimeoutError:
                if self.revocation is None:
                    raise
            finally:
                self._scope = None
        # A new exception keeps this ticket out of a reference cycle with the traceback.
        raise RequestRefused.from_error(self.revocation.error)


_UNKNOWN = Origin()
