"""Settles the deliveries of one connection, and finds out whether that has taken effect.

To *settle* a delivery is to acknowledge, reject or requeue it. That happens in the background. A
*flush* waits for all earlier settlements, as a STOMP receipt or an OpenWire response must.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, field
from functools import partial

from node.api.queues.consuming import (
    DEFAULT_TARGET_PREFIX,
    DISCARDED_EXPIRED,
    Disposition,
    SettlingSource,
)
from node.api.queues.ledger import (
    Settlement,
    Tagged,
    by_consumer,
    receipt_of,
)
from node.base.progress import Progress
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.feeds import Delivered, Feed
from node.protocols.activemq.destinations.parts import ClientParts

CAUSE_BYTES_MAX = 1_000
# A client that never waits for its settlements must not make sources pile up.
_SOURCES_MAX = 256
_UPGRADE_PAUSE_S = 5.0


@dataclass(slots=True, eq=False)
class _Unflushed:
    """Collects the settlements between two flushes."""

    sources: dict[SettlingSource, None] = field(default_factory=dict)
    tasks: dict[asyncio.Task[None], None] = field(default_factory=dict)
    failure: DestinationError | None = None

    def add(self, task: asyncio.Task[None] | None) -> None:
        if task is None:
            self.note_loss()
        else:
            self.tasks[task] = None
            task.add_done_callback(self.tasks.pop)

    def note_loss(self) -> None:
        text = "a message had returned to its queue before its acknowledgement arrived"
        self.failure = DestinationError(Problem.ACKNOWLEDGEMENT_LOST, text)

    def note_refusal(self, refused: RequestRefused) -> None:
        text = f"an acknowledgement is not confirmed: {refused.error.message}"
        self.failure = self.failure or DestinationError(Problem.OUTCOME_UNKNOWN, text, refused)


class Settlements:
    """Passes settlements to their sources without waiting. `flush` reports their failures."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._round: _Unflushed | None = None  # the settlements since the last flush
        self._flushes = Progress()

    def settle(self, taken: Tagged[Delivered], disposition: Disposition, cause: str = "") -> None:
        by_feed: dict[Feed, list[Delivered]] = by_consumer(taken)
        for feed, deliveries in by_feed.items():
            feed.held -= len(deliveries)
            current = self.touch(feed.source)
            receipts = list(map(receipt_of, deliveries))
            is_dead_letter = disposition is Disposition.REJECT and cause != DISCARDED_EXPIRED
            if is_dead_letter and not feed.can_reject():
                self._parts.start(_return_later(feed.source, receipts), "rejections")
                continue
            # A lost lease has the effect of a release, which therefore cannot fail.
            is_final = disposition in (Disposition.ACKNOWLEDGE, Disposition.REJECT)
            on_lost = current.note_loss if is_final else None
            feed.source.settle(receipts, disposition, reason=cause, on_lost=on_lost)

    def touch(self, source: SettlingSource) -> _Unflushed:
        """Makes the next flush include the source."""
        if (current := self._round) is None:
            current = self._round = _Unflushed()
        current.sources[source] = None
        if len(current.sources) > _SOURCES_MAX:
            sources = current.sources
            current.sources = {source: None}
            current.add(self._parts.start(self._flush_sources(sources, current), "settlements"))
        return current

    def flush(self) -> Awaitable[DestinationError | None] | None:
        """Returns an awaitable for the failure of any settlement since the last call."""
        earlier = self._flushes.so_far()
        current, self._round = self._round, None
        if current is None:
            return earlier
        task = self._parts.start(self._finish(current, earlier), "settlements")
        if task is None:
            raise DestinationError(Problem.UNAVAILABLE, "the node is shutting down")
        number = self._flushes.begin()
        task.add_done_callback(lambda _: self._flushes.end(number))
        return asyncio.shield(task)

    async def _finish(
        self, current: _Unflushed, earlier: Awaitable[None] | None
    ) -> DestinationError | None:
        if current.tasks:
            await asyncio.wait(list(current.tasks))
        await self._flush_sources(current.sources, current)
        if earlier is not None:
            await earlier
        return current.failure

    async def _flush_sources(
        self, sources: dict[SettlingSource, None], current: _Unflushed
    ) -> None:
        try:
            for source in sources:
                await self._parts.retrying(partial(_flush, source))
        except RequestRefused as refused:
            current.note_refusal(refused)


async def _return_later(source: SettlingSource, receipts: list[object]) -> None:
    """Returns messages that cannot be dead-lettered until an upgrade has ended.

    The pause keeps their consumer from spinning, and a return counts toward no delivery limit.
    """
    await asyncio.sleep(_UPGRADE_PAUSE_S)
    source.settle(receipts, Disposition.RETURN)


async def _flush(source: SettlingSource, _context: object) -> None:
    await source.flush()


def rejections(taken: Tagged[Delivered], cause: str) -> list[Settlement[Delivered]]:
    """Builds rejections. For a queue without a dead-letter target, they request ActiveMQ.DLQ."""
    by_reason: dict[str, Tagged[Delivered]] = {}
    for tag, delivered in taken:
        reason = cause if delivered.feed.keeps_rejected() else DEFAULT_TARGET_PREFIX + cause
        by_reason.setdefault(reason, []).append((tag, delivered))
    return [
        Settlement(some, Disposition.REJECT, _fitted(reason)) for reason, some in by_reason.items()
    ]


def _fitted(reason: str) -> str:
    return reason.encode(errors="replace")[:CAUSE_BYTES_MAX].decode(errors="ignore")
