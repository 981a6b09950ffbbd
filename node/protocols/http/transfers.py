"""Bounds the memory of request and response bodies across all connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from node.api.auth.permissions import ANONYMOUS
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares

BUFFERED_BYTES_MAX = 64 << 20  # for one user
# The number of connections already bounds the sum of smaller bodies.
_UNCOUNTED_BYTES_MAX = 16 << 10
_STALLED_S = 5.0


class TransferBudget:
    """Counts the bytes that the requests of each user hold."""

    def __init__(self, bytes_max: int = BUFFERED_BYTES_MAX) -> None:
        self.shares = UserShares(bytes_max)
        # The transfers that wait for their clients, each with the time of its last progress.
        self.waiting: dict[BodyTransfer, float] = {}

    def check(self, user: str, wanted: int) -> None:
        """Raises RequestRefused unless there is room, after disconnecting stalled clients."""
        if self.shares.fits(user, wanted):
            return
        stalled_before = asyncio.get_running_loop().time() - _STALLED_S
        for transfer, since in list(self.waiting.items()):
            if since <= stalled_before and self.shares.delays(transfer.user, user, wanted):
                del self.waiting[transfer]
                transfer.abort()
        if not self.shares.fits(user, wanted):
            raise RequestRefused(
                "THROTTLED",
                "this node holds as many bytes of HTTP requests and responses as it may",
                retry_after_ms=1_000,
                limit=("http_buffered_bytes_max", self.shares.user_max),
            )


class BodyTransfer:
    """Holds one request's share of the budget."""

    def __init__(
        self,
        budget: TransferBudget,
        transport: asyncio.Transport,
        on_progress: Callable[[asyncio.Transport], None] = lambda _: None,
    ) -> None:
        self.user = ANONYMOUS.name
        self._budget = budget
        self._transport = transport
        self._on_progress = on_progress
        self._held_bytes = 0

    def charge_to(self, user: str) -> None:
        """Moves the request to a user. Raises RequestRefused if that user is beyond its share."""
        if user != self.user:
            self._budget.shares.add(self.user, -self._held_bytes)
            self._budget.shares.add(user, self._held_bytes)
            self.user = user
        self._budget.check(user, 0)

    def reserve(self, size: int) -> None:
        """Changes the share to `size` bytes. Raises RequestRefused if there is no room."""
        if size > _UNCOUNTED_BYTES_MAX:
            self._budget.check(self.user, size - self._held_bytes)
        self.hold(size)

    def hold(self, size: int) -> bool:
        """Like `reserve`, for memory that is already in use, so it never refuses. Returns whether
        the size is large enough to be counted."""
        counted = size if size > _UNCOUNTED_BYTES_MAX else 0
        if counted != self._held_bytes:
            self._budget.shares.add(self.user, counted - self._held_bytes)
            self._held_bytes = counted
        return counted > 0

    def note_progress(self) -> None:
        """Keeps a slow upload from counting as stalled or idle."""
        self._budget.waiting[self] = asyncio.get_running_loop().time()
        self._on_progress(self._transport)

    def abort(self) -> None:
        if self._held_bytes:
            self.hold(0)
            self._transport.abort()

    @contextmanager
    def waiting_for_client(self) -> Iterator[None]:
        self._budget.waiting[self] = asyncio.get_running_loop().time()
        try:
            yield
        finally:
            self._budget.waiting.pop(self, None)

    @contextmanager
    def waiting_for_node(self) -> Iterator[None]:
        """Interrupts `waiting_for_client`, so that the request does not count as stalled."""
        self._budget.waiting.pop(self, None)
        yield
        self.note_progress()
