"""Converts between opaque batches and single records, for protocols that need the latter."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from node.base.filters.jms_fields import JMS_PROTOCOL
from node.base.records.compression import decompressed
from node.base.records.deaths import DEATHS_HEADER as DEATHS_HEADER
from node.base.records.deaths import deaths_of as deaths_of
from node.base.records.delay_header import stated_delay_ms as stated_delay_ms
from node.base.records.extra_keys import ExtraKeys as ExtraKeys
from node.base.records.extra_keys import add_extra_keys as add_extra_keys
from node.base.records.groups import GROUP_HEADER
from node.base.records.headers import EXTRA_KEYS_HEADER as EXTRA_KEYS_HEADER
from node.base.records.headers import is_broker_header as is_broker_header
from node.base.records.headers import names_sns_topic as names_sns_topic
from node.base.records.ingest import ADAPTED_PRIORITY_MAX as ADAPTED_PRIORITY_MAX
from node.base.records.ingest import CODEC_ZSTD as CODEC_ZSTD
from node.base.records.ingest import DELAY_HEADER as DELAY_HEADER
from node.base.records.ingest import HEADER_NAME_BYTES_MAX as HEADER_NAME_BYTES_MAX
from node.base.records.ingest import HEADERS_MAX as HEADERS_MAX
from node.base.records.ingest import HEADERS_PER_BATCH_MAX as HEADERS_PER_BATCH_MAX
from node.base.records.ingest import NUMBER_MAX as NUMBER_MAX
from node.base.records.ingest import PRIORITY_MAX as PRIORITY_MAX
from node.base.records.ingest import RECORDS_MAX as RECORDS_MAX
from node.base.records.ingest import RESERVED_PREFIX
from node.base.records.ingest import TTL_MS_MAX as TTL_MS_MAX
from node.base.records.ingest import BatchLimits as BatchLimits
from node.base.records.ingest import Ingested as Ingested
from node.base.records.kafka_batches import KAFKA_PROTOCOL
from node.base.records.sparse import offsets_and_size as offsets_and_size
from node.base.records.timestamps import APPEND_TIMED as APPEND_TIMED
from node.base.records.timestamps import marks_of as marks_of
from node.base.records.wire_fields import fields_of as fields_of
from node.messaging.mqtt.message import MQTT_PROTOCOL
from node.messaging.schedules.cron import ACTIVEMQ_PREFIX as ACTIVEMQ_PREFIX
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2 as pb

# A header gets this prefix in a protocol that uses its name for the key or the value.
RENAMED_PREFIX = "header."
REPLY_HEADERS = ("reply-to", "JMSReplyTo")  # For the second, see node/base/filters/jms_fields.py.


class DeliveredRecord(NamedTuple):
    """Holds one record of a delivery. Only queues count attempts; only `receive` has receipts."""

    offset: int
    record: pb.Record
    delivery_count: int = 0
    failed_attempts: int = 0
    receipt: str = ""
    first_delivered_at_ms: int = 0


class WireProtocol(Enum):
    """Gives each protocol the first byte of its `Record.protocol_data`. Values are stored."""

    SQS = b"\x01"
    KAFKA = KAFKA_PROTOCOL
    AMQP = b"\x03"
    REDIS = b"\x04"
    JMS = JMS_PROTOCOL
    MQTT = MQTT_PROTOCOL
    AMQP10 = b"\x07"


def is_ordinary_name(name: str) -> bool:
    """Returns whether the broker accepts a header of this name from a producer."""
    return 0 < len(name.encode()) <= HEADER_NAME_BYTES_MAX and not name.startswith(RESERVED_PREFIX)


def is_inert_name(name: str) -> bool:
    """Returns whether a header of this name is ordinary, and means nothing while it is produced."""
    return is_ordinary_name(name) and name != GROUP_HEADER and name not in REPLY_HEADERS


def protocol_data(protocol: WireProtocol, payload: bytes) -> bytes:
    """Returns the value of `Record.protocol_data` that carries an adapter's payload."""
    return protocol.value + payload


def payload_of(record: pb.Record, protocol: WireProtocol) -> bytes | None:
    """Returns a record's payload for this protocol, or None. Any producer may have written it."""
    data = record.protocol_data
    return data[1:] if data.startswith(protocol.value) else None


def encode_batch(records: Sequence[pb.Record]) -> bytes:
    """Returns the batch that publishes these records."""
    batch = pb.RecordBatch(record_count=len(records), records=pb.RecordList(records=records))
    return batch.SerializeToString()


def decode_delivery(delivery: wire.Delivery) -> list[DeliveredRecord]:
    """Returns the delivered records, omitting those of the batch that are not part of the lease."""
    batch = pb.RecordBatch.FromString(decompressed(delivery.batch))
    records = batch.records.records
    offsets = [delivery.base_offset + delta for delta in batch.offset_deltas or range(len(records))]
    if not delivery.ranges:
        return list(map(DeliveredRecord, offsets, records))
    receipts = iter(delivery.receipts)
    return [
        DeliveredRecord(
            offsets[index],
            records[index],
            leased.delivery_count,
            leased.failed_attempts,
            next(receipts, ""),
            leased.first_delivered_at_ms,
        )
        for leased in delivery.ranges
        for index in range(bisect_left(offsets, leased.first), bisect_right(offsets, leased.last))
    ]
