"""Validates a produced Kafka batch that can be stored as it arrived.

Consumers receive the producer's bytes, so these must pass Kafka's own reader, and not only the
lenient one that is used here. Every number must therefore have its shortest encoding, which the
total size of the records proves. This module refuses nothing. Any other batch is transcoded, which
normalizes or refuses it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from node.api.records import HEADERS_MAX, NUMBER_MAX, BatchLimits, Ingested, is_inert_name
from node.base.records.kafka_batches import (
    ITEMS_MAX,
    LIST_BYTES_MAX,
    kafka_append,
    list_bytes_bound,
)
from node.protocols.kafka.batches.batch_format import (
    CODEC_MASK,
    HEADER_BYTES,
    LOG_APPEND_TIME,
    MAGIC,
    KafkaBatchHeader,
    framed,
)


class UnchangedBatchCheck:
    """Checks the records of one batch, chunk by chunk. Uncompressed, they have `body_bytes`."""

    def __init__(self, header: KafkaBatchHeader, body_bytes: int, limits: BatchLimits) -> None:
        self.earliest_ms = NUMBER_MAX
        self.latest_ms = 0
        self.item_count = 0  # the records and headers so far
        self._header = header
        self._body_bytes = body_bytes
        self._limits = limits
        self._record_count = 0
        self._shortest_bytes = 0
        # It only measures records. Their timestamps count from that of the one that it is given.
        self._builder = DefaultRecordBatchBuilder(MAGIC, 0, 0, -1, -1, -1, 0)
        self._builder.append(0, header.base_timestamp_ms, None, None, [])

    def add(self, reader: Iterable[Any]) -> bool:
        """Reads the next records, and returns False if the batch has to be transcoded."""
        size_of = self._builder.size_in_bytes
        requires_keys = self._limits.requires_keys
        times_ms = set()
        names = set()
        offset = self._record_count
        header_count = 0
        size = 0
        # One pass over each record lets the next one reuse its memory.
        for record in reader:
            key = record.key
            timestamp_ms = record.timestamp
            headers = record.headers
            if record.offset != offset or timestamp_ms is None or (requires_keys and key is None):
                return False
            if headers:
                header_count += len(headers)
                if len(headers) > HEADERS_MAX or header_count > ITEMS_MAX:
                    return False
                for name, _ in headers:
                    names.add(name)
            times_ms.add(timestamp_ms)
            size += size_of(offset, timestamp_ms, key, record.value, headers)
            offset += 1
        self.item_count += offset - self._record_count + header_count
        self._record_count = offset
        self._shortest_bytes += size
        self.earliest_ms = min((self.earliest_ms, *times_ms))
        self.latest_ms = max((self.latest_ms, *times_ms))
        has_ordinary_times = self.earliest_ms >= 0 and self.latest_ms <= NUMBER_MAX
        return (
            has_ordinary_times and self.item_count <= ITEMS_MAX and all(map(is_inert_name, names))
        )

    def result(self, data: bytes, *, record_bytes_max: int, keeps_times: bool) -> Ingested | None:
        """Returns the command that stores the batch `data`, or None if it has to be transcoded."""
        records = self._record_count
        headers = self.item_count - records
        list_bytes = list_bytes_bound(self._body_bytes, records, headers)
        if list_bytes > min(self._limits.batch_bytes_max, LIST_BYTES_MAX):
            return None
        if list_bytes_bound(self._body_bytes, 1, headers) > record_bytes_max:
            return None
        base_ms = self._header.base_timestamp_ms
        if self._shortest_bytes != self._body_bytes or not 0 <= base_ms <= NUMBER_MAX:
            return None
        # The partition keeps track of producers and transactions, so consumers see neither.
        attributes = self._header.attributes & CODEC_MASK | (0 if keeps_times else LOG_APPEND_TIME)
        header = KafkaBatchHeader(
            attributes, records - 1, base_ms, self.latest_ms, record_count=records
        )
        append = kafka_append(
            framed(0, header, memoryview(data)[HEADER_BYTES:]), records, list_bytes
        )
        if keeps_times:
            append.created_count = records
            append.created_min_ms = self.earliest_ms
            append.created_max_ms = self.latest_ms
        return append, ()
