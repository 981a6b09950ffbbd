"""A partition of a Read, from this node's own replica.

What a replica has applied is committed, so it is a true prefix of what any leader has (house
§4.17): reading it needs nobody's permission, and no change of leader disturbs it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from cluster.interfaces import CorruptEntry, CorruptRow
from node.partition.commands import ADDRESSED
from node.partition.offset_bits import runs
from node.read.request import Taken, record_skipped
from node.records.batches import pieces
from node.records.compression import COMPRESSED, decompressed
from node.records.ingest import BYTES_LIMIT
from node.records.sparse import is_dense, places_of, surviving
from node.replica.local import LocalReplica
from node.replica.store import row_bytes, row_features
from node.storage.record_index import RecordRow
from node.v1 import wire_pb2 as wire

# What a partition gives before it is the next one's turn; one batch in any case.
TURN_BYTES = 256 << 10
# A response around the batch: numbers, the topic's identity, tags and lengths.
_ENVELOPE_BYTES = 256
_PAUSE_S, _PAUSE_S_MAX = 0.02, 0.5


@dataclass(slots=True, eq=False)
class Cursor:
    """Where a Read stands in one partition. Everything below `next_offset` was handed over; nothing
    at or above `until` is wanted; the partition is known to have what lies below `known_end`.

    `behind_since`: since when the replica here has nothing for it though others may. `failures` in
    a row, since `failing_since`, of getting it elsewhere."""

    partition: int
    group_id: int
    next_offset: int = 0
    until: int | None = None
    known_end: int = 0
    has_ended: bool = False
    behind_since: float | None = None
    failures: int = 0
    failing_since: float | None = None
    is_trouble_told: bool = False

    @property
    def pause_s(self) -> float:
        """Before it is tried again."""
        return min(_PAUSE_S * 2.0 ** min(self.failures, 10), _PAUSE_S_MAX)


class LocalSource:
    """`ready(self)` is called when there may be more to take."""

    def __init__(
        self,
        cursor: Cursor,
        local: LocalReplica,
        *,
        topic_id: str,
        taken: Taken,
        ready: Callable[[LocalSource], None],
    ) -> None:
        self.cursor = cursor
        self.local = local
        self.has_more = True
        self._topic_id = topic_id
        self._taken = taken
        self._ready = ready
        local.store.listeners.append(self._moved)

    def close(self) -> None:
        self.local.store.listeners.remove(self._moved)

    def take(self) -> list[wire.ReadResponse]:
        """About TURN_BYTES as they are sent, or what there is; moves the cursor. Raises
        CorruptEntry, CorruptRow, when all before it is taken."""
        cursor, machine = self.cursor, self.local.store.machine
        begin, until = machine.live_offset(cursor.next_offset), cursor.until
        end = machine.next_offset if until is None else min(machine.next_offset, until)
        responses: list[wire.ReadResponse] = []
        at, size = begin, 0
        try:
            for row in self.local.store.live_rows(begin) if begin < end else ():
                if row.base_offset >= end or (size and size + row_bytes(row) > TURN_BYTES):
                    break
                batch = self._batch(row)
                first = max(at, row.base_offset)
                at = min(row.next_offset, end)
                # Each batch counts by itself, too: thousands of small ones would hold up the node.
                size += _ENVELOPE_BYTES + len(batch)
                if not row_features(row) & ADDRESSED:  # else it came back to one subscription
                    responses += self._responses(row, batch, first, at)
        except (CorruptEntry, CorruptRow):
            if at == begin:
                raise
        # Without anything found there is no more, whatever the machine says: the replica may be
        # being deleted.
        has_found = at > begin
        at = machine.live_offset(at)
        cursor.next_offset = at
        if until is not None and at >= until:
            told = wire.EndOfPartition(partition=cursor.partition, next_offset=at)
            responses.append(wire.ReadResponse(end_of_partition=told))
        self.has_more = has_found and at < machine.next_offset
        return responses

    def _batch(self, row: RecordRow) -> bytes:
        """As the reader takes it. It may be thousands of times as large as what is stored."""
        batch = self.local.store.batch(row)
        if row_features(row) & COMPRESSED and not self._taken.accepts_zstd:
            return decompressed(batch)
        return batch

    def _responses(
        self, row: RecordRow, batch: bytes, first: int, end: int
    ) -> list[wire.ReadResponse]:
        """Of the batch's records first <= offset < end, without those that readers do not get."""
        machine = self.local.store.machine
        redrives, removed = (
            machine.redrives,
            machine.compacted.bits(row.base_offset, row.record_count),
        )
        if removed or not is_dense(batch, row.record_count):
            place, batch = surviving(batch, removed)
            if place is None:
                return []
            row = row._replace(
                base_offset=row.base_offset + place, record_count=places_of(batch)[-1] + 1
            )
            first, end = max(first, row.base_offset), min(end, row.next_offset)
            if first >= end:
                return []
        if not redrives.is_used:
            return self._deliveries(row, batch, first, end)
        responses: list[wire.ReadResponse] = []
        for begin, last in runs(first, redrives.present(first, end - first)):
            responses += self._deliveries(row, batch, begin, last + 1)
        return responses

    def _deliveries(
        self, row: RecordRow, batch: bytes, first: int, end: int
    ) -> list[wire.ReadResponse]:
        """Mostly that is the batch as it is."""
        response = wire.ReadResponse()
        delivery = response.delivery  # in place: a message that is put into another one is copied
        delivery.partition = self.cursor.partition
        delivery.base_offset = row.base_offset
        delivery.next_offset = row.next_offset
        delivery.append_time_ms = row.append_time_ms
        delivery.batch = batch
        delivery.leader_epoch = self.local.group.term
        delivery.topic_id = self._topic_id
        is_whole = end - first == row.record_count
        if is_whole and len(batch) + _ENVELOPE_BYTES <= self._taken.message_bytes_max:
            return [response]
        return list(cut_delivery(delivery, first=first, end=end, taken=self._taken))

    def _moved(self) -> None:
        self._ready(self)


def cut_delivery(
    delivery: wire.Delivery, *, first: int, end: int, taken: Taken
) -> Iterator[wire.ReadResponse]:
    """The records first <= offset < end of a delivery, not compressed, in messages that fit; what
    can not fit is skipped."""
    base_offset = delivery.base_offset
    for piece in pieces(
        delivery.batch,
        first=first - base_offset,
        last=end - base_offset - 1,
        bytes_max=taken.message_bytes_max - _ENVELOPE_BYTES,
        uncompressed_bytes_max=BYTES_LIMIT,
    ):
        offset = base_offset + piece.first
        if piece.batch is None:
            skipped = record_skipped(taken, delivery.partition, offset)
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
