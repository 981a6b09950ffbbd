"""Turns the fetched batches of a partition into stored ones with the same offsets.

Small batches are merged, because each stored batch costs a replicated command. Transaction markers,
aborted records and compacted records become gaps: offsets of a stored batch that have no record.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any

from node.api.mirrors.log_sink import CopiedBatch
from node.protocols.kafka.batches.batch_decoder import (
    FetchedBatchDecoder,
    stored_batch,
)
from node.protocols.kafka.batches.batch_format import (
    CODEC_MASK,
    CONTROL,
    LOG_APPEND_TIME,
    TRANSACTIONAL,
    fetched_batches,
)
from node.protocols.kafka.batches.record_details import with_batch_codec
from node.v1.wire_pb2 import OpaqueRecordList

DECOMPRESSED_BYTES_MAX = 64 << 20  # of one batch of the source
_MERGED_BYTES = 128 << 10  # Merging stops at this size of records.
_MERGED_MS = 1_000  # All records of a stored batch have one append time.
_SPAN_MAX = 16_384  # offsets in a stored batch with records
_GAP_MAX = 1 << 22  # offsets in a stored batch without records
_SMALL_BYTES = 2_048
_BATCHES_PER_STEP = 128
_Steps = Iterator[tuple[list[int], list[bytes]]]  # offset deltas and their records


class BatchConverter:
    """Converts one response. `batches` has the result so far, each with its leader epoch.

    The caller runs `steps` and then `flush`. A record passes through up to three stages:
    1. `_small` holds small uncompressed batches undecoded, as decoding many at once is cheaper;
    2. `_records` holds the decoded records of the unfinished batch, which begins at `_base`;
    3. `flush` moves that batch to `batches`.

    The caller may pause wherever a generator yields.
    """

    def __init__(self, position: int) -> None:
        self.batches: list[tuple[int, CopiedBatch]] = []
        self._base = position  # `batches` ends here.
        self._end = position  # All offsets below it are decoded or skipped; at least `_base`.
        # The unfinished batch. Its records share a codec, a leader epoch and a type of timestamp.
        self._offsets: list[int] = []  # one for each of `_records`
        self._records: list[bytes] = []
        self._size = 0
        self._codec = 0
        self._first_ms = 0  # the time of its first source batch
        self._last_ms = 0  # the highest such time, which becomes its append time
        self._epoch = -1
        self._has_append_times = False
        # The undecoded batches, which follow `_end`.
        self._small: list[bytes] = []
        self._listed_end = 0  # `_end` once `_small` has been decoded
        self._small_first_ms = 0
        self._small_last_ms = 0

    def steps(self, data: bytes, aborted: Iterable[Any]) -> Iterator[object]:
        """Converts `data` except for the `aborted` transactions. Raises KafkaRefused at a bad
        batch, but keeps the earlier records."""
        # A stack of the aborted transactions that have not begun yet, with the earliest on top.
        upcoming = sorted(((txn.first_offset, txn.producer_id) for txn in aborted), reverse=True)
        aborting: set[int] = set()  # producers whose current transaction is aborted
        for number, (base_offset, epoch, header, batch) in enumerate(fetched_batches(data), 1):
            end = base_offset + header.last_offset_delta + 1
            while upcoming and upcoming[-1][0] < end:
                _, producer_id = upcoming.pop()
                aborting.add(producer_id)
            is_marker = header.attributes & CONTROL  # It ends its producer's transaction.
            has_append_times = bool(header.attributes & LOG_APPEND_TIME)
            if is_marker:  # It is not stored, so its type of timestamp must not end a batch.
                has_append_times = self._has_append_times
            if epoch != self._epoch or has_append_times != self._has_append_times:
                yield from self._decode_small()
                yield from self.flush()
                self._epoch = epoch
                self._has_append_times = has_append_times
            is_aborted = header.attributes & TRANSACTIONAL and header.producer_id in aborting
            if is_marker:
                aborting.discard(header.producer_id)
            elif header.record_count > 0 and not is_aborted:
                time_ms = header.max_timestamp_ms
                codec = header.attributes & CODEC_MASK
                if len(batch) < _SMALL_BYTES and not codec:
                    # The batches that are decoded together get one time.
                    if abs(time_ms - self._small_first_ms) > _MERGED_MS // 2:
                        yield from self._decode_small()
                    if not self._small:
                        self._small_first_ms = self._small_last_ms = time_ms
                    self._small.append(batch)
                    self._small_last_ms = max(self._small_last_ms, time_ms)
                else:
                    yield from self._decode_small()  # Their records come first.
                    steps = FetchedBatchDecoder(batch, header).record_steps(DECOMPRESSED_BYTES_MAX)
                    yield from self._add_all(steps, base_offset, codec, time_ms)
            self._listed_end = end
            if number % _BATCHES_PER_STEP == 0:
                yield from self._decode_small()
                yield None
        yield from self._decode_small()

    def _decode_small(self) -> Iterator[object]:
        """Decodes the listed small batches, and adds their records."""
        if self._small:
            small, self._small = self._small, []
            steps = FetchedBatchDecoder().small_batch_steps(small)
            yield from self._add_all(steps, base_offset=0, codec=0, time_ms=self._small_last_ms)
        self._end = max(self._end, self._listed_end)

    def flush(self) -> Iterator[object]:
        """Completes the batches for all that has been read."""
        if self._records:
            if self._codec:  # The first record carries the codec in which consumers get the batch.
                self._records[0] = with_batch_codec(self._records[0], self._codec)
            serialized = OpaqueRecordList(records=self._records).SerializeToString()
            batch = yield from stored_batch([serialized], len(self._records), self._codec)
            end = min(self._end, self._base + _SPAN_MAX)
            times = self._last_ms, self._has_append_times
            self._emit(CopiedBatch(self._base, end, self._offsets, batch, *times))
            self._offsets = []
            self._records = []
            self._size = 0
            yield None
        while self._base < self._end:  # The remaining offsets become batches without records.
            self._emit(CopiedBatch(self._base, min(self._end, self._base + _GAP_MAX)))
            yield None

    def _emit(self, batch: CopiedBatch) -> None:
        self.batches.append((self._epoch, batch))
        self._base = batch.next_offset

    def _add_all(
        self, steps: _Steps, base_offset: int, codec: int, time_ms: int
    ) -> Iterator[object]:
        """Adds decoded records, and begins a new batch if the codec, time or size requires it."""
        if self._records and (codec != self._codec or time_ms > self._first_ms + _MERGED_MS):
            yield from self.flush()
        self._codec = codec
        for deltas, records in steps:
            yield None
            if not records:  # The step has only decompressed.
                continue
            size = sum(map(len, records))
            if self._records and self._size + size > _MERGED_BYTES:
                yield from self.flush()
            yield from self._add([base_offset + delta for delta in deltas], records, time_ms)
            self._size += size

    def _add(self, offsets: list[int], records: list[bytes], time_ms: int) -> Iterator[object]:
        """Adds records, and begins a new batch whenever one would span too many offsets."""
        at = bisect_left(offsets, self._end)  # A fetch may begin within a batch.
        while at < len(offsets):
            if offsets[at] >= self._base + _SPAN_MAX:
                self._end = offsets[at]
                yield from self.flush()
            if not self._records:
                self._first_ms = self._last_ms = time_ms
            stop = bisect_left(offsets, self._base + _SPAN_MAX, at)
            self._offsets += offsets[at:stop]
            self._records += records[at:stop]
            self._end = offsets[stop - 1] + 1
            self._last_ms = max(self._last_ms, time_ms)
            at = stop
