"""Reads single records from a local replica."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from node.base.records.batches import records_of
from node.log.read.local import Cursor, LocalSource
from node.store.replica.local import LocalReplica
from quorumq.v1.records_pb2 import Record


class LogRecord(NamedTuple):
    offset: int
    record: Record
    expires_at_ms: int  # 0 means never.


def read_records(local: LocalReplica, offset: int) -> tuple[Iterator[LogRecord], int]:
    """Returns some committed records from the offset on, and the offset that follows them.

    They are parsed as the caller iterates. Raises CorruptEntry, CorruptRow and NotCached.
    """
    cursor = Cursor(local.partition, local.group_id, offset)
    responses = LocalSource(cursor, local, topic_id="").take()

    def parsed() -> Iterator[LogRecord]:
        for delivery in (one.delivery for one in responses if one.HasField("delivery")):
            for at, data in enumerate(records_of(delivery.batch), delivery.base_offset):
                if data:
                    record = Record.FromString(data)
                    by_ttl_ms = record.ttl_ms and delivery.append_time_ms + record.ttl_ms
                    yield LogRecord(at, record, record.expires_at_ms or by_ttl_ms)

    return parsed(), cursor.next_offset
