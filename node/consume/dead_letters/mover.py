"""Records that a queue gave up, on their way to its dead-letter topic: each arrives once
(house §4.9).

That they are given up is in the source's log before anything else happens, with a number each. The
topic's partition remembers the last number of each source, and the source settles them when they
are stored there. So whoever leads by then goes on, and a repeat is known as one. Dead letters of a
partition go to one partition of the topic, in order.

A declared queue publishes them through its dead-letter exchange instead. There, the number is part
of a dedup id.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial

from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.consume.dead_letters.exchange_router import DeadLetterRouter, dead_letter
from node.consume.dead_letters.letters import (
    LIMITS,
    batch_of,
    encoded,
    numbered_by,
    store_once,
    with_room,
)
from node.consume.queue.leader.dispatcher import Dispatcher
from node.consume.queue.leader.queue_leader import EXPIRED, MAXLEN, QueueLeader
from node.metadata.model import Topic
from node.metadata.partition_router import PartitionRouter
from node.metadata.subscription_settings import QueueSettings
from node.observability.counters import NodeCounters
from node.partition.commands import DEAD_LETTERS_MAX, DeadLetterOrigin
from node.partition.offset_bits import runs
from node.partition.queue import Queue
from node.partition.queue_rows import DeadLetters, FailedAttempt
from node.records.batches import records_of
from node.records.ingest import BYTES_LIMIT, SCHEDULED, ingest
from node.replica.local import LocalReplica
from node.replica.store import StoredBatch
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused
from node.storage.disk_watch import DiskRoom
from node.v1 import consume_pb2 as pb
from quorumq.v1 import queues_pb2
from quorumq.v1.records_pb2 import Record

logger = logging.getLogger(__name__)

# What one command of the dead-letter topic holds; one record in any case.
_BATCH_BYTES, _BATCH_RECORDS = 256 << 10, 1_000
_BATCHES_READ_MAX, _READ_BYTES_MAX = 256, 4 << 20  # for it
_RECORD_COST_BYTES = 64  # decoding takes time even for an empty record
_RETRY_S, _RETRY_S_MAX = 0.1, 10.0
_ASK_S = 10.0
_REJECTED = "rejected"  # the reason that protocol adapters give


class DeadLetterMover:
    """One per node, for the queues that it leads."""

    exchanges: DeadLetterRouter  # The composition root sets this.

    def __init__(
        self, router: PartitionRouter, tasks: TaskGroup, disk: DiskRoom, counters: NodeCounters
    ) -> None:
        self._counters = counters
        self._router = router
        self._disk = disk
        self._tasks = tasks
        self._moving: dict[QueueLeader, None] = {}
        self._operation = router.offer(
            "queue.dead_letters",
            pb.DeadLettersRequest,
            pb.DeadLettersResponse,
            self._store_here,
            changes=True,
        )

    def move(self, dispatcher: Dispatcher, leader: QueueLeader) -> None:
        """Until none are left, or this node leads no more."""
        if leader not in self._moving:
            self._moving[leader] = None
            name = f"dead letters of {leader.queue.subscription_id}"
            self._tasks.start(self._move_all(dispatcher, leader), name=name)

    async def _move_all(self, dispatcher: Dispatcher, leader: QueueLeader) -> None:
        failures = 0
        try:
            while leader.queue.dead_letters and not leader.has_ended:
                try:
                    below = await self._moved(dispatcher.local, leader)
                    if below and not leader.has_ended:
                        await leader.dead_lettered(below)
                    failures = 0
                except (CorruptRow, CorruptEntry) as error:
                    await self._router.repair(dispatcher.local, error)
                    failures += 1
                except RequestRefused as refused:
                    if not failures:
                        logger.warning(
                            "group %d: dead letters of subscription %s wait: %s",
                            dispatcher.local.group_id,
                            leader.queue.subscription_id,
                            refused,
                        )
                    failures += 1
                if failures:
                    await asyncio.sleep(retry_after_s(failures))
        finally:
            del self._moving[leader]

    async def _moved(self, local: LocalReplica, leader: QueueLeader) -> int:
        """Below which number all are stored now, 0 if there are none. Raises RequestRefused."""
        settings, deadline, target = leader.settings(), Deadline(_ASK_S), None
        if settings.rules is not None and settings.rules.dead_letter_exchange is not None:
            return await self._routed(local, leader, settings)
        if settings.dead_letter_topic:
            target = await self._router.topic(settings.dead_letter_topic, None, deadline)
        # Only now: while the topic was looked for, its records may have been trimmed.
        row = next(iter(leader.queue.dead_letters.values()), None)
        if row is None:
            return 0
        if target is None:
            below = min(leader.queue.next_dead_letter, row.first_number + DEAD_LETTERS_MAX)
            self._counters.plain_dead_letters += below - row.first_number
            return below  # discard
        source = self._router.catalog.topic(local.topic)
        if source is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic of the dead letters was deleted")
        headers = partial(self._headers, leader, source, local)
        records = _first_records(local, leader.queue, headers)
        request = pb.DeadLettersRequest(
            topic_id=numbered_by(self._router, local, source),
            partition=local.partition,
            subscription_id=leader.queue.subscription_id,
            first_number=row.first_number,
            batch=batch_of(records),
        )
        # A repeat is recognized only by the same partition, so added ones are not used.
        group_id = target.group_ids[local.partition % target.initial_partitions]
        below = (await self._router.ask(group_id, self._operation, request, deadline)).next_number
        self._counters.plain_dead_letters += max(0, below - request.first_number)
        return below

    async def _routed(
        self, local: LocalReplica, leader: QueueLeader, settings: QueueSettings
    ) -> int:
        """Does the work of `_moved` for a queue with a dead-letter exchange."""
        rules, subscription_id = settings.rules, leader.queue.subscription_id
        assert rules is not None
        assert rules.dead_letter_exchange is not None
        source = self._router.catalog.topic(local.topic)
        names = self.exchanges.names_of(subscription_id)
        if source is None or names is None:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the queue was deleted")
        namespace, name = names
        for other in self._router.catalog.topics_in(namespace) if source.restored_by else ():
            # A restore reveals its topics one by one, and a hidden queue is on no route.
            if other.is_hidden and _restore_of(other) == _restore_of(source):
                raise RequestRefused("OPERATION_CONFLICT", f"{other.name} is not restored yet")
        origin = f"{numbered_by(self._router, local, source)}/{local.partition}/{subscription_id}"
        number = next(iter(leader.queue.dead_letters.values())).first_number
        letters, size = [], 0
        for row, _, data in _stored_records(local, leader.queue):
            record, key = Record.FromString(data), rules.dead_letter_routing_key
            reason = _death_reason(row, settings)
            letters.append(dead_letter(record, name, reason, row.given_up_at_ms, key))
            record.dedup_id = f"{origin}/{number}"
            number, size = number + 1, size + len(data)
            if size > _BATCH_BYTES or len(letters) == _BATCH_RECORDS:
                break
        await self.exchanges.route(namespace, rules.dead_letter_exchange, letters)
        return number

    async def _store_here(
        self, local: LocalReplica, request: pb.DeadLettersRequest
    ) -> pb.DeadLettersResponse:
        """On the leader of the dead-letter topic's partition."""
        await self._router.ensure_machine_version(local, 2)
        append, _ = ingest(request.batch, LIMITS, has_producer=False)
        # Who looks after dead letters gets them at once and all, also what came too late elsewhere.
        append.features, append.columns = append.features & ~SCHEDULED, b""
        append.origin = DeadLetterOrigin(
            request.topic_id, request.partition, request.subscription_id, request.first_number
        )
        return await store_once(self._router, local, append, self._disk)

    def _headers(
        self, leader: QueueLeader, source: Topic, local: LocalReplica, row: DeadLetters
    ) -> bytes:
        """The same for all records of the row."""
        subscription = self._router.catalog.subscription_by_id(leader.queue.subscription_id)
        return encoded(
            [
                ("reason", row.reason),
                ("topic", source.name),
                ("partition", local.partition),
                ("subscription", "" if subscription is None else subscription.name),
                ("attempts", row.history.failed_attempts),
                ("first-at-ms", row.history.failed_at_ms or row.given_up_at_ms),
                ("last-at-ms", row.given_up_at_ms),
                *(("history", _told(attempt)) for attempt in row.history.attempts),
            ]
        )


def _restore_of(topic: Topic) -> str:
    """Returns the topic's restore mark without its last word, which is its original id."""
    return topic.restored_by.rpartition(" ")[0]


def _death_reason(row: DeadLetters, settings: QueueSettings) -> queues_pb2.DeathReason:
    if row.reason == EXPIRED:
        return queues_pb2.DEATH_REASON_EXPIRED
    if row.reason == MAXLEN:
        return queues_pb2.DEATH_REASON_MAXLEN
    if row.reason != _REJECTED and 0 < settings.failed_attempts_max <= row.history.failed_attempts:
        return queues_pb2.DEATH_REASON_DELIVERY_LIMIT
    return queues_pb2.DEATH_REASON_REJECTED


def _told(attempt: FailedAttempt) -> str:
    at = datetime.fromtimestamp(attempt.at_ms / 1000, tz=UTC)
    return f"{at.isoformat(timespec='milliseconds').replace('+00:00', 'Z')} {attempt.reason}"


def retry_after_s(failures: int) -> float:
    """A topic may be missing for months."""
    return min(_RETRY_S * 2.0 ** min(failures, 10), _RETRY_S_MAX)


def _first_records(
    local: LocalReplica, queue: Queue, headers: Callable[[DeadLetters], bytes]
) -> list[bytes]:
    """Those with the next numbers, as they are stored in the dead-letter topic. Whoever gives up
    record by record leaves a row for each. Raises CorruptRow, CorruptEntry."""
    found: list[bytes] = []
    size, last_row, common = 0, None, b""
    for row, offset, data in _stored_records(local, queue):
        if row is not last_row:
            last_row, common = row, headers(row) + row.headers
        record = with_room(data) + common + encoded([("offset", offset)])
        size += len(record)
        if found and (size > _BATCH_BYTES or len(found) == _BATCH_RECORDS):
            break
        found.append(record)
    return found


def _stored_records(local: LocalReplica, queue: Queue) -> Iterator[tuple[DeadLetters, int, bytes]]:
    """Yields the dead letters with the next numbers, each with its row and offset, until it has
    read enough. Raises CorruptRow, CorruptEntry."""
    batch_count = read_bytes = 0
    stored: StoredBatch | None = None
    bodies: Sequence[bytes] = ()
    next_number = next(iter(queue.dead_letters.values())).first_number
    for row in queue.dead_letters.values():
        if row.first_number != next_number:
            break  # those between are gone, and a command has numbers without gap
        next_number += row.bits.bit_count()
        for first, last in runs(row.base_offset, row.bits):
            for offset in range(first, last + 1):
                # What expired together may lie in several batches.
                if stored is None or not 0 <= offset - stored.row.base_offset < len(bodies):
                    if batch_count == _BATCHES_READ_MAX or read_bytes >= _READ_BYTES_MAX:
                        return
                    (stored,) = local.store.read(offset, bytes_max=0)
                    bodies = records_of(stored.batch, uncompressed_bytes_max=BYTES_LIMIT)
                    batch_count += 1
                    read_bytes += sum(map(len, bodies)) + _RECORD_COST_BYTES * len(bodies)
                yield row, offset, bodies[offset - stored.row.base_offset]
