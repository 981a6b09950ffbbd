"""Keeps a subscription out of an added partition until it has finished the earlier records.

A key that moved has its earlier records below the boundary offset of an older partition. Nothing
here is stored: the answer follows from the subscription's positions, so it also holds after a seek.

A *growth* is one addition of partitions. An *inquiry* asks the leaders of the older partitions
whether a subscription has reached their boundaries.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from cachetools import FIFOCache

from cluster.tasks import TaskGroup
from node.base.background.coalescer import Coalescer
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.partition.queues.queue import Queue
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic, TopicGrowth
from node.store.replica.local import LocalReplica
from node.v1 import growth_pb2 as own

_INQUIRY_TIMEOUT_S = 5.0
_REFRESH_TIMEOUT_S = 0.25
_BLOCKERS_MAX = 10_000

_Key = tuple[str, int]  # a subscription's id, and the partition count before a growth


class _Question(NamedTuple):
    """A caller that waits for the next inquiry."""

    topic: Topic
    growth: TopicGrowth
    answer: Callable[[bool], None]


class GrowthOrder:
    """Asks the leaders of older partitions. The partitions of one growth share each inquiry."""

    def __init__(self, router: PartitionRouter, tasks: TaskGroup) -> None:
        self._router = router
        self._waiting = Coalescer(tasks, "growth order", self._answer_all)
        # Each value is a partition that was behind at the last inquiry.
        self._blockers = FIFOCache[_Key, int](_BLOCKERS_MAX)
        self._boundary = router.offer(
            "subscription.boundary",
            _boundary_here,
            relays=True,
        )

    def is_added(self, local: LocalReplica) -> bool:
        topic = self._router.catalog.topic(local.topic)
        return topic is not None and topic.growth_of(local.partition) is not None

    def inquire(
        self, local: LocalReplica, subscription_id: str, answer: Callable[[bool], None]
    ) -> None:
        """Calls `answer` with whether the subscription may consume this partition."""
        topic = self._router.catalog.topic(local.topic)
        growth = None if topic is None else topic.growth_of(local.partition)
        if topic is None or growth is None:
            answer(True)
            return
        key = subscription_id, len(growth.boundary_offsets)
        self._waiting[key].append(_Question(topic, growth, answer))

    async def may_begin(self, local: LocalReplica, subscription_id: str) -> bool:
        answered: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def answer(is_reached: bool) -> None:
            if not answered.done():
                answered.set_result(is_reached)

        self.inquire(local, subscription_id, answer)
        return await answered

    async def _answer_all(self, key: _Key, waiting: deque[_Question]) -> None:
        """Runs one inquiry for all waiting callers. Later callers wait for the next inquiry,
        because the answers to this one may be older than their seek."""
        topic, growth, _ = waiting[0]
        answers = {question.answer: None for question in waiting}  # without duplicates
        waiting.clear()
        is_reached = await self._are_boundaries_reached(key, topic, growth)
        for answer in answers:
            answer(is_reached)

    async def _are_boundaries_reached(self, key: _Key, topic: Topic, growth: TopicGrowth) -> bool:
        subscription_id, _ = key
        deadline = Deadline(_INQUIRY_TIMEOUT_S)

        async def is_reached(partition: int) -> bool:
            request = own.BoundaryRequest(
                subscription_id=subscription_id, boundary_offset=growth.boundary_offsets[partition]
            )
            group_id = topic.group_ids[partition]
            return (await self._router.ask(group_id, self._boundary, request, deadline)).is_reached

        async def behind(partitions: list[int]) -> list[int]:
            """Returns the partitions that have not reached their boundary, or do not answer."""
            answers = await ask_all(partitions, is_reached)
            return [p for p, answer in zip(partitions, answers, strict=True) if answer is not True]

        # While one partition is known to be behind, asking the others would only add load.
        last_blockers = [self._blockers.pop(key)] if key in self._blockers else []
        blockers = await behind(last_blockers)
        if not blockers:
            with_records = [
                partition for partition, boundary in enumerate(growth.boundary_offsets) if boundary
            ]
            blockers = await behind(with_records)
        if blockers:
            self._blockers[key] = blockers[0]
        return not blockers


class QueueHold:
    """Decides for one leader whether a queue of an added partition may lease records yet."""

    def __init__(
        self, order: GrowthOrder, local: LocalReplica, queue: Queue, wake: Callable[[], None]
    ) -> None:
        self._order = order
        self._local = local
        self._queue = queue
        self._wake = wake
        # A seek may return to the earlier records, so an answer holds only while the counter
        # `queue.seeks` has the value that it had at the question.
        self._seeks_at_release: int | None = None  # None until the first release
        self._seeks_at_inquiry: int | None = None  # None unless `poll` awaits an answer

    def poll(self) -> bool:
        """Returns whether the queue is held. If so, it starts an inquiry unless one is under
        way."""
        if self._seeks_at_release != self._queue.seeks and self._seeks_at_inquiry is None:
            self._seeks_at_inquiry = self._queue.seeks
            self._order.inquire(self._local, self._queue.subscription_id, self._answered)
        return self._seeks_at_release != self._queue.seeks

    async def refresh(self) -> None:
        """Waits briefly for a new inquiry, since the last one may be long past."""
        seeks = self._queue.seeks
        with suppress(TimeoutError):
            async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                if await self._order.may_begin(self._local, self._queue.subscription_id):
                    self._release(seeks)

    def _answered(self, is_reached: bool) -> None:
        seeks, self._seeks_at_inquiry = self._seeks_at_inquiry, None
        if is_reached:
            self._release(seeks)

    def _release(self, seeks: int | None) -> None:
        if seeks == self._queue.seeks:
            self._seeks_at_release = seeks
            self._wake()


async def _boundary_here(local: LocalReplica, request: own.BoundaryRequest) -> own.BoundaryResponse:
    machine = local.store.machine
    # After forced recovery, the log may end below the boundary.
    boundary = min(request.boundary_offset, machine.redrives.shared_end(machine.next_offset))
    position = machine.live_offset(machine.done_below(request.subscription_id))
    # A stream never receives redriven dead letters, and so cannot commit them.
    is_reached = position >= boundary or machine.redrives.departed.holds_range(position, boundary)
    return own.BoundaryResponse(is_reached=is_reached)
