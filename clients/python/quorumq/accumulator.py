"""Records into batches: which partition and batch a record belongs to, when a batch is full or has
lingered long enough, and how much of the buffer is taken.

`Producer.send` works on the attributes directly: a call costs as much as all it would do here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from quorumq.arguments import (
    wrong_type,
)
from quorumq.batching import DEDUP_RECORDS_MAX, Batch, PartitionQueue
from quorumq.connection import Connection, TopicRoute
from quorumq.delivery import Delivery
from quorumq.errors import FeatureNotEnabled, InvalidRequest, PartitionNotFound, RecordTooLarge
from quorumq.opening import OpenedProducer
from quorumq.partitioner import KAFKA_PARTITIONERS, hashed_bytes, partition_of
from quorumq.records import RecordOptions
from quorumq.v1.admin_pb2 import KEY_HASH_UNKNOWN, KeyHash
from quorumq.v1.records_pb2 import Record
from quorumq.wire import record_size

SCHEDULING_LEVEL = 2  # the least feature_level of a topic that takes more options than a subject
NO_ROOM = -(1 << 62)  # of a producer that takes nothing any more: no batch done makes up for it


class Accumulator:
    """The batches of a producer that are not yet resolved. The caller that adds a record of `size`
    bytes to a batch also counts it: batch.size, batch.count, room. `on_resolved` is told of each
    batch when its room is free again."""

    def __init__(
        self,
        connection: Connection,
        route: TopicRoute,
        delivery: Delivery,
        opened: OpenedProducer,
        *,
        linger_s: float,
        batch_bytes_max: int,
        buffer_bytes_max: int,
        compress: bool,
        default_key_hash: KeyHash,
        on_resolved: Callable[[Batch], None],
    ) -> None:
        self.queues: list[PartitionQueue] = []
        self.sticky: Batch | None = None  # takes the records without key
        self.room = buffer_bytes_max  # bytes left in the buffer
        self.batches: dict[Batch, None] = {}  # not resolved, in order of opening
        self._connection = connection
        self._route = route
        self._default_key_hash = default_key_hash  # for keys, while the topic sets no hash
        self._adopt_routing()
        self._delivery = delivery
        self._opened = opened
        self._bytes_max = batch_bytes_max
        self._on_resolved = on_resolved
        self._learn_limits()
        self._linger_s = linger_s
        self._compress = compress
        self._by_id: dict[int, PartitionQueue] = {}  # queues of records with dedup ids
        self._sticky_turn = connection.rng.randrange(route.partition_count)
        self._lingering: list[PartitionQueue] = []
        self._linger: asyncio.Handle | None = None
        self._add_queues()

    def reroute(self) -> None:
        """Adopts the topic's latest slot map, and redistributes all batches by it. None of them may
        be in flight or in doubt."""
        queues = [*self.queues, *self._by_id.values()]
        batches = [batch for queue in queues for batch in queue.take_all(compress=self._compress)]
        self._adopt_routing()
        self._add_queues()
        # Queues expire their batches from the front. A stable sort keeps the order of each key.
        for batch in sorted(batches, key=lambda batch: batch.created_at):
            if batch.error is not None:  # It timed out in doubt, and is now known not to be stored.
                batch.failed(batch.error)
                continue
            queue_of = partial(self._queue_by_hash, batch.queue in self._by_id.values())
            for piece in batch.reroute(queue_of, compress=self._compress):
                piece.queue.sealed.append(piece)
                self._delivery.offer(piece.queue)

    def _adopt_routing(self) -> None:
        route = self._route
        self.slot_map = route.slot_map
        self._partition_count = route.partition_count
        self._partitioner = KAFKA_PARTITIONERS.get(route.key_hash)
        self._key_partitioner = KAFKA_PARTITIONERS.get(route.key_hash or self._default_key_hash)
        self.uses_slot_map = self._key_partitioner is None

    def partition_of(self, hashed: bytes, *, is_key: bool = True) -> int:
        """Returns the partition of a key, or else of a message group or a dedup id."""
        partitioner = self._key_partitioner if is_key else self._partitioner
        if partitioner is None:
            return partition_of(hashed, self.slot_map)
        return partitioner(hashed, self._partition_count)

    async def look_for(self, partition: int) -> None:
        """Fetches the metadata if the partition is unknown. The queues of new partitions take
        records at once, and Delivery holds them back until it has switched to the new slot map."""
        if partition >= len(self.queues):
            await self._connection.refresh(self._route)
            self._add_queues()

    def _queue_by_hash(self, has_id: bool, hashed: bytes, is_key: bool) -> PartitionQueue:
        partition = self.partition_of(hashed, is_key=is_key)
        return self.queue_by_id(partition, None, "") if has_id else self.queues[partition]

    def _add_queues(self) -> None:
        for partition in range(len(self.queues), self._route.partition_count):
            self.queues.append(self._opened.queue(self._route, partition))
            self._delivery.add_queue(self.queues[partition])

    def check(self, options: RecordOptions | None, *, is_hashed_tombstone: bool) -> None:
        """Raises QuorumqError for a record that the topic cannot take."""
        if options is not None:
            self._check_options(options)
        if is_hashed_tombstone:
            self._check_tombstone()

    def _check_options(self, options: RecordOptions) -> None:
        """Raises FeatureNotEnabled: nodes would refuse the whole batch."""
        route = self._route
        is_scheduled = any(options[1:-1])  # all but the subject and the protocol data
        if 0 < route.feature_level < SCHEDULING_LEVEL and is_scheduled:
            self._connection.refresh_soon(route)  # it may have been raised by now
            raise FeatureNotEnabled(
                f"topic {route.name} has feature_level {route.feature_level}: priorities, delays"
                f" and times to live need {SCHEDULING_LEVEL}"
            )

    def _check_tombstone(self) -> None:
        """Raises InvalidRequest if a tombstone could miss the partition that holds its key."""
        route = self._route
        if (route.key_hash or self._default_key_hash) == KEY_HASH_UNKNOWN:
            self._connection.refresh_soon(route)  # It may have been set by now.
            raise InvalidRequest(
                f"a tombstone could miss its key, because the stored keys of topic {route.name}"
                " do not tell their hash; set the topic's key_hash, or name the partition"
            )

    def queue(self, partition: int) -> PartitionQueue:
        try:
            if 0 <= partition < len(self.queues):
                return self.queues[partition]
        except TypeError:
            raise wrong_type("partition", "int or None", partition) from None
        self._connection.refresh_soon(self._route)  # It may have been added by now.
        raise PartitionNotFound(f"topic {self._route.name} has no partition {partition}")

    def queue_by_id(
        self, partition: int | None, key: bytes | None, dedup_id: str
    ) -> PartitionQueue:
        """Records with dedup ids travel without the producer's identity: their ids are enough, and
        some of a batch may be repeats while others are not."""
        if partition is None:
            hashed = dedup_id.encode() if key is None else key
            partition = self.partition_of(hashed, is_key=key is not None)
        self.queue(partition)
        queue = self._by_id.get(partition)
        if queue is None:
            queue = self._by_id[partition] = PartitionQueue(
                self._route.name,
                self._route.topic_id,
                partition,
                identity=None,
                next_sequence=0,
                repeatable=True,
                records_max=DEDUP_RECORDS_MAX,
            )
            self._delivery.add_queue(queue)
        return queue

    def queue_by_group(self, record: Record) -> PartitionQueue:
        """Returns the queue for a record without a key, which need not have a message group."""
        if (hashed := hashed_bytes(record)) is None:
            sticky = self.sticky
            return (sticky if sticky and sticky.is_open else self.next_sticky()).queue
        return self._queue_by_hash(bool(record.dedup_id), hashed, False)

    def begin(self, queue: PartitionQueue) -> Batch:
        """A new open batch; the queue must have none."""
        loop = asyncio.get_running_loop()
        self._learn_limits()
        batch = queue.open = Batch(queue, loop.time())
        batch.waiters.append(partial(self._resolved, batch))
        self.batches[batch] = None
        self._lingering.append(queue)
        if self._linger is None:
            if self._linger_s:
                self._linger = loop.call_later(self._linger_s, self._linger_ended)
            else:
                self._linger = loop.call_soon(self._linger_ended)
        return batch

    def next_sticky(self) -> Batch:
        """Records without key fill one batch after the other, each for the partition with the
        fewest batches under way, in turn: large batches, and around what is stuck."""
        count = len(self.queues)
        chosen, least = self._sticky_turn, -1
        for step in range(count):
            turn = (self._sticky_turn + step) % count
            queue = self.queues[turn]
            under_way = len(queue.outstanding) + len(queue.sealed)
            if least < 0 or under_way < least:
                chosen, least = turn, under_way
            if under_way == 0:
                break
        self._sticky_turn = (chosen + 1) % count
        queue = self.queues[chosen]
        self.sticky = queue.open or self.begin(queue)
        return self.sticky

    def next_batch(self, batch: Batch, size: int, *, is_sticky: bool = False) -> Batch:
        """Where a record goes that may not fit `batch`. Raises RecordTooLarge."""
        route = self._route
        record_bytes = record_size(size)
        if record_bytes > min(route.record_bytes_max, route.batch_bytes_max):
            if batch.count == 0:
                self._drop_empty(batch)
            self._connection.refresh_soon(route)  # the topic may take larger ones by now
            raise RecordTooLarge(
                f"the record has {record_bytes} bytes, topic {route.name} allows "
                f"{min(route.record_bytes_max, route.batch_bytes_max)}"
            )
        while batch.count and (
            batch.count >= batch.queue.records_max or batch.size + size > self.batch_bytes_max
        ):
            queue = batch.queue
            queue.seal_open(compress=self._compress)
            self._delivery.offer(queue)
            # The next sticky one may have records already, and as little room.
            batch = self.next_sticky() if is_sticky else self.begin(queue)
        return batch

    def send_all(self) -> None:
        """The linger is over: whatever is there is to be sent."""
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        for queue in self._take_due():
            self._delivery.offer(queue)

    def _linger_ended(self) -> None:
        self._linger = None
        self._delivery.send_now(self._take_due())

    def _take_due(self) -> list[PartitionQueue]:
        lingering, self._lingering = self._lingering, []
        for queue in lingering:
            if queue.open is not None:
                queue.due = True
        return lingering

    def stop(self) -> None:
        """Take no more records, for good. What is there is sent."""
        self.room = NO_ROOM
        self.send_all()

    def _resolved(self, batch: Batch) -> None:
        """Its records were told that they are stored, or given up. What is given up in doubt is
        still to be sent: the window bounds that, and keeping its room would hold up the others."""
        del self.batches[batch]
        self.room += batch.size
        self._on_resolved(batch)

    def _learn_limits(self) -> None:
        """The topic's, which may change."""
        self.batch_bytes_max = min(self._bytes_max, self._route.batch_bytes_max)
        # A record framed in a batch is up to 6 bytes larger: who comes close is looked at twice.
        self.record_size_max = min(self._route.record_bytes_max, self.batch_bytes_max)

    def _drop_empty(self, batch: Batch) -> None:
        batch.queue.open = None
        batch.is_open = False
        del self.batches[batch]
