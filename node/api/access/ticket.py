"""Tracks an admitted call, so that it can be ended when its caller loses access."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, Self

from node.api.auth.credentials import Origin
from node.api.auth.permissions import Permission, Principal
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.store.metadata.topics.model import Topic

_PERMISSIONS_MAX = 1_000


class Reviewer(Protocol):
    def review(self, ticket: Ticket) -> None: ...

    def release(self, ticket: Ticket) -> None: ...


class Ticket:
    """Represents an admitted call until its `with` block ends.

    The call is revoked when its credentials become invalid or it has none of `permissions` left,
    or when the Redis `stream` that it reads gets another name. That matters only to `check`,
    `guard` and `on_revoked`, so short calls simply finish.
    """

    def __init__(
        self,
        operation: str,
        context: RequestContext,
        origin: Origin | None = None,
    ) -> None:
        self.operation = operation
        self.context = context
        self.origin = origin or _UNKNOWN
        self.permissions: dict[Permission, None] = {}
        self.revocation: RequestRefused | None = None
        self.is_login = False  # It stands for a whole connection, which closes if it is revoked.
        self.has_expired = False  # The only reason for `revocation` is the credentials' age.
        self.on_revoked: Callable[[], None] | None = None
        self.stream: Topic | None = None
        self.reviewer: Reviewer | None = None
        self.reviewed_changes = -1  # the catalog's `access_changes` at the last review
        # A timeout without a deadline, which `revoke` expires to cancel the guarded call.
        self._scope: asyncio.Timeout | None = None

    @property
    def principal(self) -> Principal:
        return self.context.principal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.on_revoked = None  # It usually refers to this ticket.
        if self.reviewer is not None:
            self.reviewer.release(self)

    def depends_on(self, permission: Permission) -> None:
        if len(self.permissions) < _PERMISSIONS_MAX:
            self.permissions[permission] = None

    def revoke(self, why: RequestRefused) -> None:
        self.revocation = why
        if self._scope is not None:
            self._scope.reschedule(0)
        if self.on_revoked is not None:
            self.on_revoked()

    def is_valid(self) -> bool:
        """Reviews the call first if rights have changed on this node, and is otherwise cheap."""
        if self.reviewer is not None:
            self.reviewer.review(self)
        return self.revocation is None

    def check(self) -> None:
        """Raises RequestRefused unless the call `is_valid`."""
        if not self.is_valid():
            raise self._refusal()

    def guard[T](self, start: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Awaits `start()`, but cancels it and raises RequestRefused if the call is revoked."""
        return start() if self.reviewer is None else self._guarded(start)

    async def sleep(self, seconds: float) -> None:
        await self.guard(lambda: asyncio.sleep(seconds))

    async def _guarded[T](self, start: Callable[[], Awaitable[T]]) -> T:
        if self.revocation is None:
            try:
                async with asyncio.timeout(None) as self._scope:
                    result = await start()
            except TimeoutError:
                if self.revocation is None:
                    raise
                raise self._refusal() from None
            finally:
                self._scope = None
            if self.is_valid():
                return result
        raise self._refusal()

    def _refusal(self) -> RequestRefused:
        assert self.revocation is not None
        # A new exception keeps this ticket out of a reference cycle with the traceback.
        return RequestRefused.from_error(self.revocation.error)


_UNKNOWN = Origin()
