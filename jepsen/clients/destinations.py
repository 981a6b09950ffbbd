"""Defines what the clients of STOMP, OpenWire and AMQP 1.0 offer to their common workload."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

TIMEOUT_S = 5.0


class LinkFailed(Exception):
    """The last call may have taken effect, or may still do so. The connection is unusable."""


class LinkOptions(NamedTuple):
    client_id: str  # This also names a durable subscription, and is empty without one.
    prefetch: int
    is_transacted: bool


class InboxMessage(NamedTuple):
    body: str
    is_redelivered: bool
    ack_id: str


class DestinationLink(Protocol):
    """One connection with at most one subscription. Its methods raise LinkFailed."""

    async def subscribe(self, address: str) -> None: ...

    async def messages(self, within_s: float) -> list[InboxMessage]:
        """Returns the messages that have arrived by then."""

    async def write(
        self, sends: Sequence[tuple[str, int]], acks: Sequence[InboxMessage], ending: str | None
    ) -> None:
        """Sends values to addresses and acknowledges messages, in a transaction if there is an
        `ending`."""


@asynccontextmanager
async def bounded(timeout_s: float | None = TIMEOUT_S) -> AsyncIterator[None]:
    """Raises LinkFailed if the block takes too long or loses its connection."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except (OSError, EOFError) as error:  # A TimeoutError is an OSError.
        raise LinkFailed(f"{type(error).__name__}: {error}") from error
