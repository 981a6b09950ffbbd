"""Moves the records that a queue has given up to its dead-letter topic or through its exchange.

The source's log gives each dead letter a number before anything else happens. The leader then reads
a batch, resolves its destinations, stores it in each of them, and settles it. A destination
remembers the numbers of each source, so any leader can continue and a repeat is not stored.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain
from typing import NamedTuple

from cluster import features
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.counters import NodeCounters
from node.base.records.batches import batch_of, records_of
from node.base.records.deaths import DEATHS_HEADER
from node.base.records.headers import remove_headers, with_headers
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.exchange_router import DeadLetterRouter, dead_letter
from node.delivery.dead_letters.letters import (
    BATCH_BYTES,
    BATCH_RECORDS,
    encoded,
    numbered_by,
    retry_after_s,
    without_oldest_deaths,
)
from node.delivery.dead_letters.routes import RoutedLetter, RoutePlan
from node.delivery.dead_letters.storing import LetterStore, TargetPartition
from node.delivery.queue.leader.planner import EXPIRED, MAXLEN
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.partition.commands import DEAD_LETTERS_MAX, DeadLetterOrigin
from node.partition.offset_bits import ranges_of, run_bits, runs
from node.partition.queues.queue import Queue
from node.partition.queues.rows import DeadLetters, FailedAttempt
from node.store.metadata.copies import is_inert
from node.store.metadata.holding_queues import held_for
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.restore.apply import hidden_shared_count
from node.store.metadata.restore.commands import restore_of
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.fetching import Fetcher, until_miss
from node.store.replica.local import LocalReplica
from node.store.replica.store import StoredBatch
from node.store.tiering.errors import NotCached
from quorumq.v1 import queues_pb2
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

_BATCHES_READ_MAX, _READ_BYTES_MAX = 256, 4 << 20  # for one batch of dead letters
_RECORD_COST_BYTES = 64  # decoding takes time even for an empty record
_DEATH_US, _DEATHS_PER_STEP = 25, 50  # to add a death to a record
_ASK_S = 10.0
_ADDED_BYTES_MAX = 64 << 10  # of the headers that consumers add to one routed batch
_STUCK_FAILURES = 10  # in a row, which take about a minute
_REJECTED = "rejected"  # the reason that protocol adapters give


class _GivenUp(NamedTuple):
    """Holds a dead letter as its source partition stores it."""

    row: DeadLetters
    offset: int
    data: bytes


class _Moved(NamedTuple):
    """Holds the arguments of `DeadLetterProgress.record_moved`."""

    below: int
    discarded: tuple[int, ...] = ()


@dataclass(eq=False)
class DeadLetterMover:
    """Runs a task for each queue that this node leads and that has dead letters.

    `admit` takes the names of a subscription, its topic and its dead-letter topic. The letters wait
    while it raises RequestRefused.
    """

    router: PartitionRouter
    store: LetterStore
    exchanges: DeadLetterRouter
    tasks: TaskGroup
    counters: NodeCounters
    admit: Callable[[str, str, str], None]

    def __post_init__(self) -> None:
        self._moving = KeyedTasks(self.tasks, "dead letters")

    def move(self, leader: QueueLeader) -> None:
        """Starts moving the queue's dead letters, until none are left or its leader ends."""
        self._moving.start(leader, self._move_all, leader)

    async def _move_all(self, leader: QueueLeader) -> None:
        failures, fetcher = 0, Fetcher()
        while leader.queue.dead_letters and not leader.has_ended:
            try:
                if moved := await self._move_batch(leader):
                    await leader.dead_letters.record_moved(*moved)
                failures = 0
            except NotCached as miss:
                failures += 1
                with suppress(NotCached):
                    await fetcher.fetch(miss)
                    failures = 0
            except (CorruptRow, CorruptEntry) as error:
                await self.router.repair(leader.local, error)
                failures += 1
            except RequestRefused as refused:
                if not failures:
                    logger.warning(
                        "group %d: dead letters of subscription %s wait: %s",
                        leader.local.group_id,
                        leader.queue.subscription_id,
                        refused,
                    )
                failures += 1
            if failures:
                await asyncio.sleep(retry_after_s(failures))
            # An operator can remove an exchange to free a queue whose dead letters are stuck.
            if failures >= _STUCK_FAILURES:
                leader.dead_letters.forget_former_exchange()

    async def _move_batch(self, leader: QueueLeader) -> _Moved | None:
        """Moves one batch, if there is any. Raises RequestRefused."""
        settings, queue, target = leader.dead_letters.settings_for_next(), leader.queue, None
        is_routed = settings.rules is not None and settings.rules.dead_letter_exchange is not None
        if is_routed or settings.dead_letter_topic:
            self._refuse_if_inert(leader)
        if settings.dead_letter_topic and not is_routed:
            target = await self.router.topic(settings.dead_letter_topic, None, Deadline(_ASK_S))
        # The row is read after the lookup, during which its records may have been trimmed.
        row = next(iter(queue.dead_letters.values()), None)
        if row is None:
            return None
        if target is None and not is_routed:
            below = min(queue.next_dead_letter, row.first_number + DEAD_LETTERS_MAX)
            self.counters.plain_dead_letters += below - row.first_number
            return _Moved(below, (row.first_number, below))
        source = self.router.catalog.topic(leader.local.topic)
        if source is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic of the dead letters was deleted")
        topic_id = numbered_by(self.router, leader.local, source)
        origin = DeadLetterOrigin(
            topic_id, leader.local.partition, queue.subscription_id, row.first_number
        )
        batch = _next_batch(leader.local, queue)
        if (served := held_for(self.router.catalog, source.name)) is not None:
            return _Moved(await self._to_served_topic(served, origin, batch))
        if target is None:
            return await self._through_exchange(leader, source, origin, batch)
        if subscription := self.router.catalog.subscription_by_id(queue.subscription_id):
            self.admit(subscription.name, source.name, target.name)
        # A repeat is recognized only by the same partition, so added ones are not used.
        partition = TargetPartition(
            target.group_ids[leader.local.partition % target.initial_partitions]
        )
        name = subscription.name if subscription else ""
        records = _with_headers(source.name, leader.local.partition, name, batch)
        below = (await self.store.store(partition, origin, batch_of(records))).next_number
        self.counters.plain_dead_letters += max(0, below - origin.number)
        return _Moved(below)

    async def _to_served_topic(
        self, name: str, origin: DeadLetterOrigin, batch: list[_GivenUp]
    ) -> int:
        """Moves the due records of a holding queue, which arrive as ordinary messages."""
        topic, letters = await self.router.topic(name, None, Deadline(_ASK_S)), []
        for given_up in batch:
            record = Record.FromString(given_up.data)
            record.ClearField("due")
            record.dedup_id = ""
            # In a batch with an origin, a producer's header would pass for the broker's.
            remove_headers(record, lambda header: header == DEATHS_HEADER)
            letters.append(RoutedLetter(record, frozenset(), has_expired=False))
            if len(letters) % _DEATHS_PER_STEP == 0:
                await self.exchanges.spend(_DEATH_US * _DEATHS_PER_STEP)
        await self.exchanges.forward(topic, letters, origin)
        return origin.number + len(letters)

    async def _through_exchange(
        self, leader: QueueLeader, source: Topic, origin: DeadLetterOrigin, batch: list[_GivenUp]
    ) -> _Moved:
        """Adds a death to each record, and routes it through the queue's dead-letter exchange."""
        settings, machine = leader.dead_letters.settings_for_next(), leader.local.store.machine
        rules, names = settings.rules, self.exchanges.names_of(origin.subscription_id)
        subscription = self.router.catalog.subscription_by_id(origin.subscription_id)
        if names is None or subscription is None or not rules or rules.dead_letter_exchange is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
        self._check_restored(names[0], source)
        unnumbered = machine.origins.unnumbered(machine.machine_version, leader.queue)
        letters: list[RoutedLetter] = []
        added_bytes = 0
        for number, (row, offset, data) in enumerate(batch[: unnumbered or None], origin.number):
            added_bytes += len(row.headers)
            if added_bytes > _ADDED_BYTES_MAX and letters:
                break
            record = with_headers(data, row.headers)
            reason = _death_reason(row, settings)
            is_explained = reason == queues_pb2.DEATH_REASON_REJECTED and row.reason != _REJECTED
            place = queues_pb2.DeathOrigin(
                topic=source.name,
                subscription=subscription.name,
                partition=origin.partition,
                offset=offset,
                failed_attempts=row.history.failed_attempts,
                at_ms=row.given_up_at_ms,
                reason=row.reason if is_explained else "",
            )
            key = rules.dead_letter_routing_key
            letters.append(dead_letter(record, names[1], reason, place, key))
            if unnumbered:  # Earlier releases give a letter the same id.
                record.dedup_id = (
                    f"{origin.topic_id}/{origin.partition}/{origin.subscription_id}/{number}"
                )
            if len(letters) % _DEATHS_PER_STEP == 0:
                await self.exchanges.spend(_DEATH_US * _DEATHS_PER_STEP)
        plan = RoutePlan(self.router.catalog, names[0], rules.dead_letter_exchange, letters)
        plan.is_upgraded = machine.machine_version >= features.ROUTED_LETTERS
        plan.uses_publisher = unnumbered > 0
        await self.exchanges.route(plan, origin)
        discarded = ranges_of(origin.number, run_bits(0, len(letters)) & ~plan.stored)
        return _Moved(origin.number + len(letters), tuple(chain.from_iterable(discarded)))

    def _refuse_if_inert(self, leader: QueueLeader) -> None:
        topic = self.router.catalog.topic(leader.local.topic)
        if topic is not None and is_inert(topic):
            leader.dead_letters.forget_former_exchange()  # It may be removed before the activation.
            text = f"{topic.name} is an inert copy; see `quorumq topic activate`"
            raise RequestRefused("OPERATION_CONFLICT", text)

    def _check_restored(self, namespace: str, source: Topic) -> None:
        """Raises RequestRefused while a restore is still revealing its topics, because a hidden
        queue is on no route."""
        if source.restored_by and hidden_shared_count(self.router.catalog, source):
            raise RequestRefused("OPERATION_CONFLICT", "some queues are not restored yet")
        for other in self.router.catalog.topics_in(namespace) if source.restored_by else ():
            if other.is_hidden and restore_of(other) == restore_of(source):
                raise RequestRefused("OPERATION_CONFLICT", f"{other.name} is not restored yet")


def _with_headers(topic: str, partition: int, queue: str, batch: list[_GivenUp]) -> list[bytes]:
    """Returns as many records as one command holds, as the dead-letter topic stores them."""
    found: list[bytes] = []
    size, last_row, common = 0, None, b""
    for row, offset, data in batch:
        if row is not last_row:
            last_row, common = row, _headers(topic, partition, queue, row) + row.headers
        record = without_oldest_deaths(data) + common + encoded([("offset", offset)])
        size += len(record)
        if found and size > BATCH_BYTES:
            break
        found.append(record)
    return found


def _headers(topic: str, partition: int, queue: str, row: DeadLetters) -> bytes:
    """Returns the headers that all records of the row share."""
    return encoded(
        [
            ("reason", row.reason),
            ("topic", topic),
            ("partition", partition),
            ("subscription", queue),
            ("attempts", row.history.failed_attempts),
            ("first-at-ms", row.history.failed_at_ms or row.given_up_at_ms),
            ("last-at-ms", row.given_up_at_ms),
            *(("history", _attempt_text(attempt)) for attempt in row.history.attempts),
        ]
    )


def _death_reason(row: DeadLetters, settings: QueueSettings) -> queues_pb2.DeathReason:
    if row.reason == EXPIRED:
        return queues_pb2.DEATH_REASON_EXPIRED
    if row.reason == MAXLEN:
        return queues_pb2.DEATH_REASON_MAXLEN
    if row.reason != _REJECTED and 0 < settings.failed_attempts_max <= row.history.failed_attempts:
        return queues_pb2.DEATH_REASON_DELIVERY_LIMIT
    return queues_pb2.DEATH_REASON_REJECTED


def _attempt_text(attempt: FailedAttempt) -> str:
    at = datetime.fromtimestamp(attempt.at_ms / 1000, tz=UTC)
    return f"{at.isoformat(timespec='milliseconds').replace('+00:00', 'Z')} {attempt.reason}"


def _next_batch(local: LocalReplica, queue: Queue) -> list[_GivenUp]:
    """Returns the dead letters with the next numbers. Raises CorruptRow, CorruptEntry."""
    found: list[_GivenUp] = []
    size = 0
    for given_up in until_miss(_stored_records(local, queue)):
        size += len(given_up.data)
        if found and (size > BATCH_BYTES or len(found) == BATCH_RECORDS):
            break
        found.append(given_up)
    return found


def _stored_records(local: LocalReplica, queue: Queue) -> Iterator[_GivenUp]:
    """Yields the dead letters with the next numbers, each with its row and offset, until it has
    read enough. Raises CorruptRow, CorruptEntry."""
    batch_count = read_bytes = 0
    stored: StoredBatch | None = None
    bodies: Sequence[bytes] = ()
    next_number = next(iter(queue.dead_letters.values())).first_number
    for row in queue.dead_letters.values():
        if row.first_number != next_number:
            break  # The rows between are gone, and a command needs consecutive numbers.
        next_number += row.bits.bit_count()
        for first, last in runs(row.base_offset, row.bits):
            for offset in range(first, last + 1):
                # Records that expired together may lie in several batches.
                if stored is None or not 0 <= offset - stored.row.base_offset < len(bodies):
                    if batch_count == _BATCHES_READ_MAX or read_bytes >= _READ_BYTES_MAX:
                        return
                    (stored,) = local.store.read(offset, bytes_max=0)
                    bodies = records_of(stored.batch)
                    batch_count += 1
                    read_bytes += sum(map(len, bodies)) + _RECORD_COST_BYTES * len(bodies)
                yield _GivenUp(row, offset, bodies[offset - stored.row.base_offset])
