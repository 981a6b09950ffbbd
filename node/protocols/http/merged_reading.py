"""Reads one page of several partitions in the order of their append times.

A Read lets its partitions take turns of many records, so it cannot end at a point in time. Each
partition therefore gets Reads of its own, which begin small and grow while it supplies the page.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.base.records.merging import Ranked, merged
from node.base.records.sparse import offsets_and_size
from node.base.rpc.errors import RequestRefused
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

_EVENTS = ("delivery", "record_skipped", "end_of_partition")


class Span(NamedTuple):
    """The offsets of a partition that are to be read."""

    partition: int
    first: int
    end: int
    time_ms: int  # None of the records was appended earlier.


@dataclass(slots=True)
class _Room:
    records: int
    size: int


class MergedRead:
    """Collects the responses of Reads until a page has the `max_records` or `max_bytes` of
    `request`, which names no partitions."""

    def __init__(self, api: BrokerApi, context: RequestContext, request: pb.ReadRequest) -> None:
        self._api = api
        self._context = context
        self._request = request
        self._room = _Room(request.max_records, request.max_bytes)
        # This bounds what has been read for later pages, and will be discarded.
        self._readable_bytes = 2 * request.max_bytes
        self._page: list[wire.ReadResponse] = []
        self._has_records = False
        self._is_delayed = False  # by the caller's quota or by the deadline

    async def page(self, spans: Iterable[Span]) -> list[wire.ReadResponse]:
        """Returns deliveries, skipped records and ends of partitions. Raises RequestRefused."""
        spans = list(spans)
        sources = [((it.time_ms, it.partition), self._events(it, len(spans))) for it in spans]
        try:
            async with aclosing(merged(sources)) as events:
                async for _, response in events:
                    if response is None or not await self._add(response):
                        break
        except RequestRefused:
            if not self._has_records:  # Otherwise, the next page reports it.
                raise
        if self._is_delayed and not self._has_records:
            text = "nothing could be read in time; no replica answers, or a quota delays the caller"
            raise RequestRefused("NO_LEADER", text)
        return self._page

    async def _add(self, response: wire.ReadResponse) -> bool:
        """Adds as much of a response as fits. Returns whether the page has room for more."""
        if not response.HasField("delivery"):
            self._page.append(response)
            return True
        delivery = response.delivery
        offsets, size = offsets_and_size(delivery)
        if size > self._room.size and self._has_records:
            return False
        if len(offsets) > self._room.records:
            rest = Span(delivery.partition, offsets[0], delivery.next_offset, 0)
            self._page += await self._read(rest, self._room)
            return False
        self._page.append(response)
        self._has_records = True
        self._room.records -= len(offsets)
        self._room.size -= size
        return self._room.records > 0 and self._room.size > 0

    async def _events(self, span: Span, shares: int) -> Ranked[wire.ReadResponse | None]:
        """Yields the responses for one partition, and None where the page has to end early."""
        while span.first < span.end:
            if self._is_delayed or (self._readable_bytes <= 0 and self._has_records):
                yield (span.time_ms, span.partition), None
            share = _Room(-(-self._room.records // shares), -(-self._room.size // shares))
            shares = max(1, shares // 4)
            for response in await self._read(span, share):
                event = getattr(response, response.WhichOneof("event") or "")
                time_ms = max(span.time_ms, response.delivery.append_time_ms)
                span = span._replace(first=event.next_offset, time_ms=time_ms)
                yield (time_ms, span.partition), response
                if response.HasField("end_of_partition"):
                    return

    async def _read(self, span: Span, limits: _Room) -> list[wire.ReadResponse]:
        request = pb.ReadRequest(
            topic=self._request.topic,
            max_records=limits.records,
            max_bytes=limits.size,
            max_message_bytes=self._request.max_message_bytes,
            follow=True,  # The end is known, so the leader need not be asked for it again.
        )
        start = pb.StartPosition(offset=span.first)
        request.partitions.add(partition=span.partition, start=start, until_offset=span.end)
        events: list[wire.ReadResponse] = []
        try:
            async with (
                asyncio.timeout_at(self._context.deadline),
                aclosing(self._api.fetch(request, self._context)) as responses,
            ):
                async for response in responses:
                    if response.HasField("heartbeat") and (events or self._has_records):
                        self._is_delayed = True
                        break
                    if response.WhichOneof("event") in _EVENTS:
                        events.append(response)
                        self._readable_bytes -= response.ByteSize()
        except TimeoutError:
            self._is_delayed = True
        return events
