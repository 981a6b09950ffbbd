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
    KEEP_PREFIX,
    REJECTED,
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


@dataclass(slots=True, eq=False)
class _Unflushed:
    """What the next flush must wait for, and the failure that it will report.

    `sources` have been given settlements. `tasks` flush earlier sources, if there were too many.
    """

    sources: dict[SettlingSource, None] = field(default_factory=dict)
    tasks: dict[asyncio.Task[None], None] = field(default_factory=dict)
    failure: DestinationError | None = None

    def add_early_flush(self, task: asyncio.Task[None] | None) -> None:
        """None means that the task could not start, because the node is shutting down."""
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
        self._unflushed: _Unflushed | None = None  # the settlements since the last flush
        self._flushes = Progress()  # Each flush also waits for those that began before it.

    def settle(self, taken: Tagged[Delivered], disposition: Disposition, cause: str = "") -> None:
        by_feed: dict[Feed, list[Delivered]] = by_consumer(taken)
        for feed, deliveries in by_feed.items():
            feed.held -= len(deliveries)
            unflushed = self.touch(feed.source)
            receipts = list(map(receipt_of, deliveries))
            # A message whose lease is lost returns to its queue anyway, so a requeue cannot fail.
            is_final = disposition in (Disposition.ACKNOWLEDGE, Disposition.REJECT)
            on_lost = unflushed.note_loss if is_final else None
            feed.source.settle(receipts, disposition, reason=cause, on_lost=on_lost)

    def touch(self, source: SettlingSource) -> _Unflushed:
        """Makes the next flush include the source."""
        if (unflushed := self._unflushed) is None:
            unflushed = self._unflushed = _Unflushed()
        unflushed.sources[source] = None
        if len(unflushed.sources) > _SOURCES_MAX:
            sources = unflushed.sources
            unflushed.sources = {source: None}
            task = self._parts.start(self._flush_sources(sources, unflushed), "settlements")
            unflushed.add_early_flush(task)
        return unflushed

    def flush(self) -> Awaitable[DestinationError | None] | None:
        """Returns an awaitable for all settlements so far, or None if there is nothing to wait for.

        Its result is the failure of a settlement since the last call, if any.
        """
        earlier_flushes = self._flushes.so_far()
        unflushed, self._unflushed = self._unflushed, None
        if unflushed is None:
            return earlier_flushes
        task = self._parts.start(self._complete_flush(unflushed, earlier_flushes), "settlements")
        if task is None:
            raise DestinationError(Problem.UNAVAILABLE, "the node is shutting down")
        number = self._flushes.begin()
        task.add_done_callback(lambda _: self._flushes.end(number))
        return asyncio.shield(task)

    async def _complete_flush(
        self, unflushed: _Unflushed, earlier_flushes: Awaitable[None] | None
    ) -> DestinationError | None:
        if unflushed.tasks:
            await asyncio.wait(list(unflushed.tasks))
        await self._flush_sources(unflushed.sources, unflushed)
        if earlier_flushes is not None:
            await earlier_flushes
        return unflushed.failure

    async def _flush_sources(
        self, sources: dict[SettlingSource, None], unflushed: _Unflushed
    ) -> None:
        try:
            for source in sources:
                await self._parts.retrying(partial(_flush, source))
        except RequestRefused as refused:
            unflushed.note_refusal(refused)


async def _flush(source: SettlingSource, _context: object) -> None:
    await source.flush()


def rejections(taken: Tagged[Delivered], cause: str) -> list[Settlement[Delivered]]:
    """Builds rejections. For a queue without a dead-letter target, they request ActiveMQ.DLQ."""
    by_reason: dict[str, Tagged[Delivered]] = {}
    for tag, delivered in taken:
        reason = cause or KEEP_PREFIX + REJECTED  # These protocols have no request to discard.
        if not delivered.feed.keeps_rejected():
            reason = DEFAULT_TARGET_PREFIX + cause
        by_reason.setdefault(reason, []).append((tag, delivered))
    return [
        Settlement(group, Disposition.REJECT, _truncated(reason))
        for reason, group in by_reason.items()
    ]


def _truncated(reason: str) -> str:
    return reason.encode(errors="replace")[:CAUSE_BYTES_MAX].decode(errors="ignore")
