"""Gives the services of a node one place to report what they have removed.

A single action, such as a deletion, is reported as an event. Dropped messages are only counted in
*tallies*, which become events shortly afterwards, so that a flood of drops stays cheap.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, peer_method
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced
from node.log.events.drops import partition_drop
from node.log.events.unroutable import UnroutableMessages
from node.log.events.writer import WAIT_S, EventLogWriter
from node.partition.accounts.account import Cause
from node.partition.accounts.balance import remaining_records
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.resources import Target
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.v1.event_log_pb2 import CountMessagesRequest, MessageCount

_FLUSH = peer_method("events.flush", Empty, Empty)
_COLLECT_S = 0.5

Describe = Callable[..., StoredEvent | None]


class EventLog:
    """A node's entry point to the event log.

    `add` queues an event, `record` also waits for its write, and `tally` counts dropped messages.
    """

    def __init__(
        self, cluster: Cluster, router: PartitionRouter, counters: NodeCounters, tasks: TaskGroup
    ) -> None:
        self._cluster = cluster
        self._router = router
        self._writer = EventLogWriter(cluster, counters)
        self.add = self._writer.add
        self.record = self._writer.record
        self.send_last = self._writer.send_last
        self._has_tallies = asyncio.Event()
        self.unroutable = UnroutableMessages(counters, self._has_tallies.set)
        self._tallies = Counter[tuple[Describe, tuple[Hashable, ...]]]()
        describe = partial(partition_drop, router.catalog)
        router.attention.report_removals_to(partial(self.tally, describe))
        self._count = router.offer("events.count", self._count_here)
        cluster.calls.serve(_FLUSH, self._serve_flush)
        tasks.start(self._writer.run(), name="event log")
        tasks.start(self._collect_when_due(), name="event tallies")

    def tally(self, describe: Describe, messages: int, *arguments: Hashable) -> None:
        """Counts dropped messages cheaply. Soon after, `describe(*arguments)` is called once for
        all of them, and returns their event if they deserve one."""
        if not self._tallies:
            self._has_tallies.set()
        self._tallies[describe, arguments] += messages

    @asynccontextmanager
    async def deleting(self, target: Target, event: StoredEvent) -> AsyncIterator[None]:
        """Records the event, with the messages that were left, if the block deletes the target."""
        count = await self.count(target)
        try:
            yield
        except BaseException:  # The deletion itself may have cancelled the caller.
            if target.current() is None:
                self.add(target.deletion(event, count))
            raise
        if target.current() is None:
            await self.record(target.deletion(event, count))

    async def count(self, target: Target) -> MessageCount | None:
        """Counts the target's messages, or returns None unless all its partitions answer soon."""
        group_ids = target.topic.group_ids
        row = target.subscription
        if any(map(self._router.is_leaderless, group_ids)):
            return None
        request = CountMessagesRequest(subscription_id=row.subscription_id if row else "")
        total = MessageCount()
        for answer in await self._router.ask_all(group_ids, self._count, request, Deadline(WAIT_S)):
            if not isinstance(answer, MessageCount):
                return None
            total.remaining += answer.remaining
            total.passed += answer.passed
            total.dead_letters += answer.dead_letters
        return total

    async def flush(self, within_s: float = WAIT_S) -> None:
        """Writes what this node has collected."""
        await self._collect()
        await self._writer.flush(within_s)

    async def flush_cluster(self) -> None:
        """Has every live node write what it has collected."""
        cluster = self._cluster
        nodes = [cluster.node_id, *filter(cluster.is_alive, cluster.peers)]
        await ask_all(nodes, lambda n: cluster.calls.try_ask(n, _FLUSH, Empty(), 2 * WAIT_S))

    async def _serve_flush(self, _request: Empty) -> Empty:
        await self.flush()
        return Empty()

    async def _collect_when_due(self) -> None:
        while True:
            await self._has_tallies.wait()
            await asyncio.sleep(_COLLECT_S)
            await self._collect()

    async def _collect(self) -> None:
        self._has_tallies.clear()
        tallies, self._tallies = self._tallies, Counter()
        async for unroutable in paced(list(self.unroutable.take())):
            self.add(unroutable)
        async for key, messages in paced(list(tallies.items())):
            describe, arguments = key
            if (event := describe(*arguments)) is not None:
                self.add(replace(event, messages=messages, is_continuous=True))

    async def _count_here(self, local: LocalReplica, request: CountMessagesRequest) -> MessageCount:
        """Counts one partition's `remaining` messages, and those that seeks have `passed`."""
        machine = local.store.machine
        catalog = self._router.catalog
        topic = catalog.topic(local.topic)
        if request.subscription_id:
            remaining = _unsettled(local, request.subscription_id)
        elif topic is not None and settings_of(topic).retention_consumed:
            ids = [row.subscription_id for row in catalog.consuming_subscriptions(topic.number)]
            slowest = min(ids, key=machine.done_below, default="")
            remaining = _unsettled(local, slowest)
        else:
            remaining = machine.count_records()
        account = machine.account_of(request.subscription_id)
        totals = account.totals if account and account.totals else {}
        passed, _ = totals.get((Cause.SEEK, False), (0, 0))  # False: they are no dead letters.
        queues = (q for q in machine.queues if request.subscription_id in ("", q.subscription_id))
        letters = sum(queue.dead_letter_records for queue in queues)
        await self._collect()  # After a deletion, the last drops could no longer be named.
        return MessageCount(remaining=remaining, passed=passed, dead_letters=letters)


def _unsettled(local: LocalReplica, subscription_id: str) -> int:
    machine = local.store.machine
    if (queue := machine.queues.get(subscription_id)) is None:
        return machine.count_records(machine.done_below(subscription_id), machine.stable_offset)
    return remaining_records(machine, queue)
