"""Reads a partition from this node's replica.

Applied entries are committed, so they are a prefix of the log of every future leader. Reading them
needs no check of leadership, and is unaffected by elections.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from cluster.buffers import VIEW_BYTES_MIN, Buffer
from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.background.timing import backoff_s
from node.base.records.batches import pieces
from node.base.records.compression import as_sent, decompressed_bytes
from node.base.records.sparse import is_dense, offset_deltas_of, surviving
from node.base.rpc.large_delivery import LargeDelivery
from node.log.read.request import MESSAGE_BYTES_MAX, ReceiveLimits, record_skipped
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import inclusive_ranges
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

_Taken = wire.ReadResponse | LargeDelivery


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

    def take(self) -> list[wire.ReadResponse]:
        """Returns up to about TURN_BYTES of responses, and advances the cursor. Raises CorruptEntry
        or CorruptRow only when all records before the unreadable batch have been returned."""
        return [
            _joined(taken) if isinstance(taken, LargeDelivery) else taken
            for taken in self.take_uncopied()
        ]

    def take_uncopied(self) -> Sequence[_Taken]:
        """Works like `take`, but leaves each large batch beside its delivery."""
        cursor = self.cursor
        machine = self.local.store.machine
        # This replica filters the aborted records, so only its own stable offset is safe.
        readable = machine.visible_end if cursor.includes_uncommitted else machine.stable_offset
        begin = machine.live_offset(cursor.next_offset)
        until = cursor.until
        end = readable if until is None else min(readable, until)
        responses: list[_Taken] = []
        position = begin
        size = 0
        try:
            for row in self.local.store.live_rows(begin) if begin < end else ():
                if row.base_offset >= end or (size and size + row_bytes(row) > TURN_BYTES):
                    break
                batch, work_bytes = self._batch(row)
                first = max(position, row.base_offset)
                position = min(row.next_offset, end)
                # The fixed cost keeps thousands of small batches from stalling the node.
                size += _ENVELOPE_BYTES + work_bytes
                if not row_features(row) & ADDRESSED or self._is_addressee(row):
                    responses += self._responses(row, batch, first, position)
        except (CorruptEntry, CorruptRow):
            if position == begin:
                raise
        # A replica that is being deleted has no rows, although its state machine reports records.
        has_advanced = position > begin
        position = machine.live_offset(position)
        cursor.next_offset = position
        if until is not None and position >= until:
            ended = wire.EndOfPartition(partition=cursor.partition, next_offset=position)
            responses.append(wire.ReadResponse(end_of_partition=ended))
        self.has_more = has_advanced and position < readable
        return responses

    def _is_addressee(self, row: RecordRow) -> bool:
        """Returns whether a batch for a single subscription is meant for this reader."""
        if not self.cursor.addressee:
            return False
        stored_id = Columns.FromString(row_columns(row)).subscription_id
        return self.local.store.machine.mirror.addressee(stored_id) == self.cursor.addressee

    def _batch(self, row: RecordRow) -> tuple[Buffer, int]:
        """Returns the batch as it is sent, and the bytes that this has processed, which may be
        thousands of times its stored size."""
        batch = self.local.store.batch_view(row)
        if self._limits.needs_conversion(row_features(row)):
            converted = as_sent(bytes(batch), accepts_zstd=self._limits.accepts_zstd)
            return converted, decompressed_bytes(batch)
        return batch, len(batch)

    def _responses(self, row: RecordRow, batch: Buffer, first: int, end: int) -> list[_Taken]:
        """Returns the visible records of the batch from `first` up to, but excluding, `end`."""
        machine = self.local.store.machine
        removed = machine.compacted.bits(row.base_offset, row.record_count)
        if removed or not is_dense(batch, row.record_count):
            # Cut out the removed records, and narrow the row to the span of the remaining ones.
            first_surviving, batch = surviving(bytes(batch), removed)
            if first_surviving is None:
                return []
            row = row._replace(
                base_offset=row.base_offset + first_surviving,
                record_count=offset_deltas_of(batch)[-1] + 1,
            )
            first = max(first, row.base_offset)
            end = min(end, row.next_offset)
            if first >= end:
                return []
        if not machine.redrives.is_used:
            return self._deliveries(row, batch, first, end)
        responses: list[_Taken] = []
        for begin, last in inclusive_ranges(first, machine.redrives.present(first, end - first)):
            responses += self._deliveries(row, batch, begin, last + 1)
        return responses

    def _deliveries(self, row: RecordRow, batch: Buffer, first: int, end: int) -> list[_Taken]:
        """Returns the batch unchanged if possible, and otherwise cuts it."""
        response = wire.ReadResponse()
        delivery = response.delivery  # Filling it in place avoids a copy of the batch.
        delivery.partition = self.cursor.partition
        delivery.base_offset = row.base_offset
        delivery.next_offset = row.next_offset
        delivery.append_time_ms = row.append_time_ms
        delivery.leader_epoch = self.local.group.term
        delivery.topic_id = self._topic_id
        is_whole = end - first == row.record_count
        is_unchanged = is_whole and len(batch) + _ENVELOPE_BYTES <= self._limits.message_bytes_max
        if is_unchanged and len(batch) >= VIEW_BYTES_MIN:
            return [LargeDelivery(delivery, batch)]
        delivery.batch = bytes(batch)
        if is_unchanged:
            return [response]
        return list(cut_delivery(delivery, first=first, end=end, limits=self._limits))


def _joined(large: LargeDelivery) -> wire.ReadResponse:
    response = wire.ReadResponse(delivery=large.delivery)
    response.delivery.batch = bytes(large.batch)
    return response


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
    delivery: wire.Delivery, *, first: int, end: int, limits: ReceiveLimits
) -> Iterator[wire.ReadResponse]:
    """Yields the records from `first` up to, but excluding, `end`, uncompressed and in messages
    that fit the limits. A record that cannot fit is reported as skipped."""
    base_offset = delivery.base_offset
    for piece in pieces(
        delivery.batch,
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
