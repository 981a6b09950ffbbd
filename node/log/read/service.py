"""Serves Read, which streams a topic's partitions through any node without a subscription."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from node.base.read_ahead import ReadAheadBudget
from node.base.records.sparse import offsets_and_size
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, reason_of
from node.base.shares import Slots
from node.log.read.budget import ReadBudget
from node.log.read.request import check_limits, check_partitions
from node.log.read.session import HEARTBEAT_S, ReadContext, ReadSession
from node.store.metadata.topics.model import Topic
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

# Ends the task of a reader that holds memory and has stopped reading.
Evict = Callable[[asyncio.Task[Any]], object]

_EVENTS_WITH_ERRORS = ("status", "end_of_partition", "record_skipped")


class ReadService:
    """Rejects Reads beyond `streams_max` with THROTTLED, and makes them wait while their clients
    have yet to receive `bytes_max` in total."""

    def __init__(
        self, node: ReadContext, *, streams_max: int, bytes_max: int, ahead_bytes_max: int
    ) -> None:
        self._node = node
        self._counters = node.counters
        self.work = node.work
        self._streams_max = streams_max
        self.streams = Slots("read_streams_max", streams_max)
        self.budget = ReadBudget(bytes_max)
        self.ahead = ReadAheadBudget(node.counters, ahead_bytes_max)

    @property
    def is_contended(self) -> bool:
        """Whether a Read that can be opened again must end rather than wait for its consumer.
        Slow consumers would otherwise fill the budget, for which all Reads then wait."""
        return 2 * self.budget.bytes > self.budget.bytes_max or self._counters.memory_alarm_now > 0

    def count_sent(self, records: int, batch_bytes: int) -> None:
        """Counts a delivery to a reader or to a stream's consumer."""
        self._counters.read_records += records
        self._counters.read_bytes += batch_bytes

    def read_forwarded(
        self, request: pb.ReadRequest, call: Call
    ) -> AsyncGenerator[wire.ReadResponse]:
        """Serves another node. Each partition that cannot be served here ends with NOT_LEADER."""
        return self.read(request, call, is_forwarded=True)

    async def read(
        self,
        request: pb.ReadRequest,
        call: Call,
        *,
        drop: Callable[[], object] | None = None,
        evict: Evict = asyncio.Task.cancel,
        is_forwarded: bool = False,
        reports_gaps: bool = False,
        heartbeat_s: float = HEARTBEAT_S,
    ) -> AsyncGenerator[wire.ReadResponse]:
        """Raises RequestRefused before anything is sent. Later errors end only their partition.

        A stalled reader (see BudgetShare) is ended by `drop`, or without one by `evict`, which
        receives the iterating task. A caller that passes `drop` must call `count_sent` itself.
        See ReadSession for `reports_gaps`.
        """
        self._refuse_if_full()
        task = asyncio.current_task()
        assert task is not None, "a generator runs in the task that iterates it"
        user = "" if is_forwarded else call.restricted_user
        if user:
            self.streams.take(user)
        self._counters.read_streams_now += 1
        try:
            limits = check_limits(request)
            topic = await self._topic_of(request, call)
            wanted = check_partitions(request, topic)
            session = ReadSession(
                self._node,
                topic=topic,
                request=request,
                limits=limits,
                is_forwarded=is_forwarded,
                reports_gaps=reports_gaps or is_forwarded,
                budget=self.budget,
                user=user,
                drop=drop or partial(evict, task),
            )
            async with aclosing(session.responses(wanted, heartbeat_s)) as responses:
                async for response in responses:
                    event = response.WhichOneof("event")
                    if not is_forwarded and event in _EVENTS_WITH_ERRORS:
                        notice = getattr(response, event)
                        if notice.HasField("error"):
                            self._counters.count_error(reason_of(notice.error))
                    elif event == "delivery" and not (is_forwarded or drop):
                        offsets, size = offsets_and_size(response.delivery)
                        self.count_sent(len(offsets), size)
                    yield response
                    del response  # An idle stream would otherwise keep it in memory.
        finally:
            self._counters.read_streams_now -= 1
            if user:
                self.streams.give(user)

    async def _topic_of(self, request: pb.ReadRequest, call: Call) -> Topic:
        router = self._node.router
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await router.topic(request.topic, topic_id, Deadline.of(call))
        highest = max((one.partition for one in request.partitions), default=0)
        return await router.with_partition(topic, highest, Deadline.of(call))

    def _refuse_if_full(self) -> None:
        if self._node.draining.is_set():
            text = "the node is shutting down: read through another one"
            raise RequestRefused("NODE_DRAINING", text)
        if self._counters.read_streams_now >= self._streams_max:
            self._counters.throttled_requests += 1
            text = f"the limit of {self._streams_max} Read streams is reached"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)
