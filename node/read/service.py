"""Read: partitions of a topic, without a subscription, through any node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from node.metadata.partition_router import PartitionRouter
from node.observability.counters import NodeCounters
from node.read.budget import ReadBudget
from node.read.offsets import Offsets
from node.read.request import check_limits, check_partitions
from node.read.session import ReadSession
from node.records.sparse import delivered_offsets
from node.rpc.call import Call, Deadline
from node.rpc.errors import RequestRefused, reason_of
from node.rpc.peer_channel import NodeChannels
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

# Ends the task of a reader that holds memory and has stopped reading.
Evict = Callable[[asyncio.Task[Any]], object]

_TELL_ERRORS = ("status", "end_of_partition", "record_skipped")


class ReadService:
    """One per node. `draining`: the node goes away, streams end with a GoAway. `wall_ms`: this
    node's clock, shown in heartbeats. Above `streams_max` a Read is refused with THROTTLED; above
    `bytes_max`, which clients have not taken yet, Reads wait for their turn."""

    def __init__(
        self,
        *,
        router: PartitionRouter,
        offsets: Offsets,
        channels: NodeChannels,
        draining: asyncio.Event,
        counters: NodeCounters,
        wall_ms: Callable[[], int],
        streams_max: int,
        bytes_max: int,
    ) -> None:
        self._router = router
        self._offsets = offsets
        self._channels = channels
        self._draining = draining
        self._counters = counters
        self._wall_ms = wall_ms
        self._streams_max = streams_max
        self.budget = ReadBudget(bytes_max)

    def read(
        self,
        request: pb.ReadRequest,
        call: Call,
        *,
        drop: Callable[[], object] | None = None,
        evict: Evict = asyncio.Task.cancel,
    ) -> AsyncGenerator[wire.ReadResponse, None]:
        """Raises RequestRefused before anything is sent. Trouble of one partition ends, at most,
        that partition. `drop`: ends it when it has to make room for others, see BudgetShare, and
        whoever asks counts what is sent; None = `evict` ends the task that iterates."""
        return self._read(request, call, is_forwarded=False, drop=drop, evict=evict)

    def read_forwarded(
        self, request: pb.ReadRequest, call: Call
    ) -> AsyncGenerator[wire.ReadResponse, None]:
        """The same for another node: partitions that this node can not serve are refused one by one
        with NOT_LEADER."""
        return self._read(request, call, is_forwarded=True, drop=None, evict=asyncio.Task.cancel)

    def count_sent(self, delivery: wire.Delivery) -> None:
        """To a reader, or to a consumer of a stream subscription."""
        self._counters.read_records += len(delivered_offsets(delivery))
        self._counters.read_bytes += len(delivery.batch)

    async def _read(
        self,
        request: pb.ReadRequest,
        call: Call,
        *,
        is_forwarded: bool,
        drop: Callable[[], object] | None,
        evict: Evict,
    ) -> AsyncGenerator[wire.ReadResponse, None]:
        self._refuse_if_full()
        task = asyncio.current_task()
        assert task is not None, "a generator runs in the task of who iterates"
        self._counters.read_streams_now += 1
        try:
            taken = check_limits(request)
            topic_id = request.topic_id if request.HasField("topic_id") else None
            topic = await self._router.topic(request.topic, topic_id, Deadline.of(call))
            highest = max((one.partition for one in request.partitions), default=0)
            topic = await self._router.with_partition(topic, highest, Deadline.of(call))
            wanted = check_partitions(request, topic)
            session = ReadSession(
                router=self._router,
                offsets=self._offsets,
                channels=self._channels,
                draining=self._draining,
                counters=self._counters,
                wall_ms=self._wall_ms,
                topic=topic,
                request=request,
                taken=taken,
                is_forwarded=is_forwarded,
                budget=self.budget,
                drop=drop or partial(evict, task),
            )
            async with aclosing(session.responses(wanted)) as responses:
                async for response in responses:
                    event = response.WhichOneof("event")
                    if not is_forwarded and event in _TELL_ERRORS:
                        self._count_error(response)
                    elif event == "delivery" and not (is_forwarded or drop):
                        self.count_sent(response.delivery)
                    yield response
                    del response  # a stream that is idle would keep it
        finally:
            self._counters.read_streams_now -= 1

    def _count_error(self, response: wire.ReadResponse) -> None:
        told = getattr(response, response.WhichOneof("event"))
        if told.HasField("error"):
            self._counters.count_error(reason_of(told.error))

    def _refuse_if_full(self) -> None:
        if self._draining.is_set():
            raise RequestRefused(
                "NODE_DRAINING", "the node is shutting down: read through another one"
            )
        if self._counters.read_streams_now >= self._streams_max:
            self._counters.throttled_requests += 1
            raise RequestRefused(
                "THROTTLED",
                f"the limit of {self._streams_max} Read streams is reached",
                retry_after_ms=1_000,
            )
