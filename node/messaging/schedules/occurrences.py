"""Builds the records that a schedule publishes."""

from __future__ import annotations

from copy import deepcopy

from node.base.records.batches import batch_of
from node.base.records.ingest import ingest
from node.base.rpc.errors import RequestRefused, bad_request
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import escape
from node.store.metadata.topics.topic_settings import settings_of
from node.v1.schedules_pb2 import StoredSchedule
from quorumq.v1 import records_pb2 as pb

ID_BYTES_MAX = 255

ID_HEADER = "schedule-id"
NUMBER_HEADER = "schedule-occurrence"
DUE_HEADER = "schedule-due-at"
# The rest of a catalog object holds the timing, the creator and the progress.
RECORD_BYTES_MAX = 60 << 10
_BATCH_RECORDS_MAX = 500
_BATCH_BYTES_MAX = 256 << 10
_ADDED_BYTES_MAX = 400


def stored_record(record: pb.Record) -> bytes:
    """Returns what a schedule keeps of a record. Raises RequestRefused."""
    for field in ("dedup_id", "deliver_at_ms", "expires_at_ms"):
        if getattr(record, field):
            raise bad_request(f"record.{field}", "cannot be the same for every occurrence")
    kept = deepcopy(record)
    # The record may itself be an occurrence of another schedule.
    del kept.headers[:]
    added = ID_HEADER, NUMBER_HEADER, DUE_HEADER
    kept.headers.extend(header for header in record.headers if header.name not in added)
    if (size := kept.ByteSize()) > RECORD_BYTES_MAX:
        text = f"the record has {size} bytes, and a schedule can hold {RECORD_BYTES_MAX}"
        limit = "schedule_record_bytes", RECORD_BYTES_MAX
        raise RequestRefused("RECORD_TOO_LARGE", text, limit=limit)
    return kept.SerializeToString(deterministic=True)


def occurrence(stored: StoredSchedule, number: int, due_at_ms: int) -> bytes:
    """Returns a serialized record. Protobuf appends the headers of its second part to the first."""
    headers = (
        pb.Header(name=ID_HEADER, value=stored.schedule_id.encode(), type=pb.HEADER_TYPE_STRING),
        pb.Header(name=NUMBER_HEADER, value=number.to_bytes(8), type=pb.HEADER_TYPE_INT64),
        pb.Header(name=DUE_HEADER, value=due_at_ms.to_bytes(8), type=pb.HEADER_TYPE_TIMESTAMP_MS),
    )
    return stored.record + pb.Record(headers=headers).SerializeToString()


def check_accepted(stored: StoredSchedule, topic: Topic) -> None:
    """Raises BatchRefused if the topic's present settings refuse the occurrences."""
    ingest(batch_of([occurrence(stored, 1, 1)]), settings_of(topic).limits, has_producer=False)


def batch_count_max(stored: StoredSchedule, topic: Topic) -> int:
    """Returns how many occurrences one transaction may store."""
    bytes_max = min(_BATCH_BYTES_MAX, settings_of(topic).limits.batch_bytes_max)
    return max(1, min(_BATCH_RECORDS_MAX, bytes_max // (len(stored.record) + _ADDED_BYTES_MAX)))


def schedule_key(namespace: str, schedule_id: str) -> str:
    """Returns the name of a schedule's catalog object. Raises RequestRefused for a bad id."""
    if not 1 <= len(schedule_id.encode()) <= ID_BYTES_MAX:
        raise bad_request("schedule_id", f"must have 1 to {ID_BYTES_MAX} bytes")
    return f"{namespace}/{escape(schedule_id)}"
