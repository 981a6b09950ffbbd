"""Reads a partition from this node's replica.

Applied entries are committed, so they are a prefix of the log of every future leader. Reading them
needs no check of leadership, and is unaffected by elections.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from cluster.buffers import Buffer
from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.background.timing import backoff_s
from node.base.records.batches import open_batch, pieces
from node.base.records.compression import COMPRESSED, as_sent, decompressed_bytes
from node.base.records.parts import BatchPart
from node.log.read.request import MESSAGE_BYTES_MAX, ReceiveLimits, record_skipped
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import inclusive_ranges, lowest, range_bits
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes, row_columns, row_features
from node.store.storage.record_index import RecordRow
from node.v1 import wire_pb2 as wire
from node.v1.command_pb2 import Columns

# A partition sends this much, and at least one batch, before the next one has its turn.
TURN_BYTES = 256 << 10
# This covers the fields of a response besides its batch.
_ENVELOPE_BYTES = 256
_PAUSE_S = 0.02
_PAUSE_S_MAX = 0.5
_UNLIMITED = ReceiveLimits(MESSAGE_BYTES_MAX, accepts_zstd=False)


@dataclass(slots=True, eq=False)
class Cursor:
    """Tracks a Read in one partition."""

    partition: int
    group_id: int
    next_offset: int = 0  # Everything below it has been sent.
    until: int | None = None  # The Read ends before this offset.
    known_end: int = 0  # The partition is known to reach this offset.
    includes_uncommitted: bool = False  # It also reads the records of open transactions.
    addressee: str = ""  # It also reads the records that are for this subscription id alone.
    has_ended: bool = False
    behind_since: float | None = None  # Since then only other replicas may have its next record.
    failures: int = 0  # consecutive failures to reach another node, since `failing_since`
    failing_since: float | None = None
    is_error_reported: bool = False

    @property
    def pause_s(self) -> float:
        """The delay before the next attempt."""
        return backoff_s(self.failures + 1, _PAUSE_S, _PAUSE_S_MAX)


class LocalSource:
    """Reads the records at a cursor, by default uncompressed and in the largest messages."""

    def __init__(
        self, cursor: Cursor, local: LocalReplica, topic_id: str, limits: ReceiveLimits = _UNLIMITED
    ) -> None:
        self.cursor = cursor
        self.local = local
        self.has_more = True
        self._topic_id = topic_id
        self._limits = limits
        self._ready: Callable[[LocalSource], None] = lambda _source: None

    @property
    def is_offloaded(self) -> bool:
        """Whether the next record is only in the remote store."""
        return self.cursor.next_offset < self.local.store.machine.local_offset

    def listen(self, ready: Callable[[LocalSource], None]) -> None:
        """Calls `ready` whenever there may be more records, until `close` is called."""
        self._ready = ready
        self.local.store.listeners.append(self._store_changed)

    def close(self) -> None:
        self.local.store.listeners.remove(self._store_changed)

    def _store_changed(self) -> None:
        self._ready(self)

    def take(
        self, *, records_max: int | None = None, bytes_max: int | None = None
    ) -> list[wire.ReadResponse]:
        """Returns the responses for one turn, and advances the cursor. See `take_parts`."""
        cursor = self.cursor
        responses: list[wire.ReadResponse] = []
        for part in self.take_parts(self._limits.needs_conversion, records_max, bytes_max):
            responses += self._responses(part)
        if cursor.until is not None and cursor.next_offset >= cursor.until:
            ended = wire.EndOfPartition(partition=cursor.partition, next_offset=cursor.next_offset)
            responses.append(wire.ReadResponse(end_of_partition=ended))
        return responses

    def take_parts(
        self,
        needs_conversion: Callable[[int], bool],
        records_max: int | None = None,
        bytes_max: int | None = None,
    ) -> list[BatchPart]:
        """Returns the next batches as they are stored, and advances the cursor.

        There is at least one, and together they stay within TURN_BYTES and `bytes_max`. A batch
        counts as decompressed if it has to be cut, or if `needs_conversion` is true for its
        features. Raises CorruptEntry or CorruptRow only when all records before the unreadable
        batch have been returned.
        """
        cursor = self.cursor
        machine = self.local.store.machine
        # This replica filters the aborted records, so only its own stable offset is safe.
        readable = machine.visible_end if cursor.includes_uncommitted else machine.stable_offset
        begin = machine.live_offset(cursor.next_offset)
        end = readable if cursor.until is None else min(readable, cursor.until)
        room_bytes = TURN_BYTES if bytes_max is None else min(TURN_BYTES, bytes_max)
        parts: list[BatchPart] = []
        position = begin
        try:
            for row in self.local.store.live_rows(begin) if begin < end else ():
                if row.base_offset >= end or (position > begin and row_bytes(row) > room_bytes):
                    break
                row_end = min(row.next_offset, end)
                wanted = self._visible(row, max(position, row.base_offset), row_end)
                if records_max is not None and wanted.bit_count() >= records_max:
                    wanted = lowest(wanted, records_max)
                    row_end = end = row.base_offset + wanted.bit_length()
                if wanted:
                    part = self._part(row, wanted)
                    work_bytes = self._work_bytes(part, needs_conversion)
                    if parts and work_bytes > room_bytes:
                        break
                    parts.append(part)
                    room_bytes -= work_bytes
                    if records_max is not None:
                        records_max -= wanted.bit_count()
                # The fixed cost keeps thousands of small batches from stalling the node.
                room_bytes -= _ENVELOPE_BYTES
                position = row_end
        except CorruptEntry, CorruptRow:
            if position == begin:
                raise
        # A replica that is being deleted has no rows, although its state machine reports records.
        has_advanced = position > begin
        cursor.next_offset = machine.live_offset(position)
        self.has_more = has_advanced and cursor.next_offset < readable
        return parts

    def _visible(self, row: RecordRow, first: int, end: int) -> int:
        """Returns a bit for each offset delta that this reader gets, from `first` up to `end`."""
        if row_features(row) & ADDRESSED and not self._is_addressee(row):
            return 0
        machine = self.local.store.machine
        bits = range_bits(first - row.base_offset, end - first)
        bits &= ~machine.compacted.bits(row.base_offset, row.record_count)
        if machine.redrives.is_used:
            bits &= machine.redrives.present(row.base_offset, row.record_count)
        return bits

    def _is_addressee(self, row: RecordRow) -> bool:
        """Returns whether a batch for a single subscription is meant for this reader."""
        if not self.cursor.addressee:
            return False
        stored_id = Columns.FromString(row_columns(row)).subscription_id
        return self.local.store.machine.mirror.addressee(stored_id) == self.cursor.addressee

    def _part(self, row: RecordRow, wanted: int) -> BatchPart:
        return BatchPart(
            row.base_offset,
            row.next_offset,
            row.append_time_ms,
            self.local.store.batch_view(row),
            omitted=range_bits(0, row.record_count) ^ wanted,
            features=row_features(row),
        )

    def _work_bytes(self, part: BatchPart, needs_conversion: Callable[[int], bool]) -> int:
        """Returns the bytes that sending a part processes, which may be thousands of times its
        stored size."""
        is_expanded = part.features & COMPRESSED and (
            needs_conversion(part.features) or not (part.is_whole and self._fits(part.batch))
        )
        return decompressed_bytes(part.batch) if is_expanded else len(part.batch)

    def _fits(self, batch: Buffer) -> bool:
        return len(batch) + _ENVELOPE_BYTES <= self._limits.message_bytes_max

    def _responses(self, part: BatchPart) -> list[wire.ReadResponse]:
        """Returns the wanted records of a part, in an encoding that the client knows."""
        store = self.local.store
        if part.is_whole:
            if self._limits.needs_conversion(part.features):
                converted = as_sent(
                    bytes(part.batch),
                    accepts_zstd=self._limits.accepts_zstd,
                    is_near_end=store.is_near_end(part.append_time_ms),
                )
                part = part._replace(batch=converted)
            return self._deliveries(part, part.base_offset, part.next_offset)
        if (plain := part.expanded()) is None:
            return []
        first = plain.base_offset
        if not store.machine.redrives.is_used:
            return self._deliveries(plain, first, plain.next_offset)
        present = store.machine.redrives.present(first, plain.next_offset - first)
        responses: list[wire.ReadResponse] = []
        for begin, last in inclusive_ranges(first, present):
            responses += self._deliveries(plain, begin, last + 1)
        return responses

    def _deliveries(self, part: BatchPart, first: int, end: int) -> list[wire.ReadResponse]:
        """Returns the batch unchanged if possible, and otherwise cuts it."""
        response = wire.ReadResponse()
        delivery = response.delivery  # Filling it in place avoids a copy of the batch.
        delivery.partition = self.cursor.partition
        delivery.base_offset = part.base_offset
        delivery.next_offset = part.next_offset
        delivery.append_time_ms = part.append_time_ms
        delivery.leader_epoch = self.local.group.term
        delivery.topic_id = self._topic_id
        delivery.batch = bytes(part.batch)
        if first == part.base_offset and end == part.next_offset and self._fits(part.batch):
            return [response]
        return list(cut_delivery(delivery, first=first, end=end, limits=self._limits))


def check_cached(local: LocalReplica, offset: int) -> None:
    """Raises NotCached if the next batch from the offset on has yet to be fetched."""
    store = local.store
    offset = store.machine.live_offset(offset)
    end = store.machine.local_offset
    if offset < end:
        store.read(offset, bytes_max=0, end_offset=end)


def local_voter(router: PartitionRouter, group_id: int) -> LocalReplica | None:
    """Returns the group's replica on this node if it is a voter and has not failed."""
    local = router.local(group_id)
    if local is None or local.group.failure is not None:
        return None
    return local if local.group.configuration.is_voter(local.group.replica_id) else None


def cut_delivery(
    delivery: wire.Delivery,
    *,
    first: int,
    end: int,
    limits: ReceiveLimits,
    opened: wire.OpaqueRecordBatch | None = None,
) -> Iterator[wire.ReadResponse]:
    """Yields the records from `first` up to, but excluding, `end`, uncompressed and in messages
    that fit the limits. A record that cannot fit is reported as skipped. A caller that
    cuts the delivery repeatedly passes its `opened` batch."""
    base_offset = delivery.base_offset
    for piece in pieces(
        opened or open_batch(delivery.batch),
        first=first - base_offset,
        last=end - base_offset - 1,
        bytes_max=limits.message_bytes_max - _ENVELOPE_BYTES,
    ):
        offset = base_offset + piece.first
        if piece.batch is None:
            skipped = record_skipped(limits, delivery.partition, offset)
            yield wire.ReadResponse(record_skipped=skipped)
        else:
            yield wire.ReadResponse(
                delivery=wire.Delivery(
                    partition=delivery.partition,
                    base_offset=offset,
                    next_offset=base_offset + piece.last + 1,
                    append_time_ms=delivery.append_time_ms,
                    batch=piece.batch,
                    leader_epoch=delivery.leader_epoch,
                    topic_id=delivery.topic_id,
                )
            )
