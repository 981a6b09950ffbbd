"""Moves the records that a stream subscription has given up to its dead-letter topic.

The partition's log has numbered them, so they move exactly once, as those of a queue do
(dead_letters/mover.py). The position stays in front of a record until its letter is stored.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.work.budget import WorkBudget
from node.delivery.dead_letters.conversion import topic_records
from node.delivery.dead_letters.letters import numbered_by
from node.delivery.dead_letters.reading import next_batch
from node.delivery.dead_letters.sending import check_active, partition_for
from node.delivery.dead_letters.storing import LetterStore
from node.delivery.dead_letters.transit import wait_reason
from node.delivery.queue.scheduling.batch_reader import BatchCache, BatchReader
from node.partition.commands import ChangeStreamFailures, DeadLetterOrigin
from node.partition.queues.rows import DeadLetters
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.topics.model import Subscription
from node.store.metadata.topics.subscription_settings import queue_settings
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.v1.stream_failures_pb2 import FailuresChange

logger = logging.getLogger(__name__)

_ASK_TIMEOUT_S = 10.0


@dataclass(eq=False)
class StreamLetters:
    """Runs at most one move for each subscription of a partition that is led here."""

    router: PartitionRouter
    store: LetterStore
    budget: WorkBudget
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._moving: dict[tuple[int, str], asyncio.Task[None]] = {}  # by group and subscription

    def move(self, local: LocalReplica, subscription: Subscription) -> asyncio.Task[None]:
        """Returns a task that ends when the letters are stored, or an attempt has failed."""
        key = local.group_id, subscription.subscription_id
        if key not in self._moving or self._moving[key].done():
            task = self.tasks.start(self._run(local, subscription), name="stream letters")
            task.add_done_callback(lambda _: self._forget(key, task))
            self._moving[key] = task
        return self._moving[key]

    def _forget(self, key: tuple[int, str], task: asyncio.Task[None]) -> None:
        if self._moving.get(key) is task:
            del self._moving[key]

    async def _run(self, local: LocalReplica, subscription: Subscription) -> None:
        subscription_id = subscription.subscription_id
        # After these errors, the owner's node asks again.
        with suppress(RequestRefused, RaftRefused, ProposalLost, ProposalOutcomeUnknown):
            while letters := local.store.machine.failures.of(subscription_id).letters():
                if self.router.catalog.subscription_by_id(subscription_id) != subscription:
                    return  # The next move uses the new dead-letter topic, if there is one.
                try:
                    moved_below = await self._store_first(local, subscription, letters)
                except RequestRefused as refused:
                    await _note_wait(local, subscription_id, refused)
                    return
                change = FailuresChange(moved_below=moved_below, wait_reason="")
                await propose_change(local, subscription_id, change)

    async def _store_first(
        self, local: LocalReplica, subscription: Subscription, letters: list[DeadLetters]
    ) -> int:
        """Stores one batch, and returns the number that follows it. Raises RequestRefused."""
        machine = local.store.machine
        source = check_active(self.router.catalog.topic(local.topic))
        name = queue_settings(subscription.settings).dead_letter_topic
        target = await self.router.topic(name, None, Deadline(_ASK_TIMEOUT_S))
        reader = BatchReader(local.store, self.budget, BatchCache())
        numbers = range(letters[0].first_number, letters[-1].end_number)

        def is_stored(row: DeadLetters) -> bool:
            return machine.live_offset(row.base_offset) == row.base_offset

        try:
            batch = await Fetcher().read(
                lambda: next_batch(reader, takewhile(is_stored, letters), numbers, None)
            )
        except (CorruptRow, CorruptEntry) as error:
            await self.router.repair(local, error)
            raise refused_of(error) from error
        if not batch:  # Retention has removed the record, and the account has counted that.
            return numbers.start + 1
        partition = local.partition
        source_id = numbered_by(self.router, local, source)
        origin = DeadLetterOrigin(source_id, partition, subscription.subscription_id, numbers.start)
        records = topic_records(source.name, partition, subscription.name, batch, are_bare=False)
        stored = await self.store.store(partition_for(target, origin), origin, batch_of(records))
        return min(stored.next_number, numbers.start + len(records))


async def _note_wait(local: LocalReplica, subscription_id: str, refused: RequestRefused) -> None:
    reason = wait_reason(refused)
    if reason != local.store.machine.failures.of(subscription_id).wait_reason:
        names = local.group_id, subscription_id
        logger.warning("group %d: dead letters of subscription %s wait: %s", *names, refused)
        await propose_change(local, subscription_id, FailuresChange(wait_reason=reason))


async def propose_change(local: LocalReplica, subscription_id: str, change: FailuresChange) -> None:
    """Raises the errors of `propose`."""
    data = change.SerializeToString()
    await propose(local, ChangeStreamFailures(local.store.stamp(), subscription_id, data))
