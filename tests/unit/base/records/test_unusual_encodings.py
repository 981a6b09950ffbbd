"""Checks batches that are valid protobuf, but that no generated encoder writes."""

from __future__ import annotations

import zlib

import pytest
import zstandard

from node.base.records.batches import first_created, split_by_partition
from node.base.records.ingest import BatchLimits, BatchRefused, ingest
from node.base.work.steps import completed
from node.partition.commands import Reason
from node.v1 import command_pb2
from node.v1 import wire_pb2 as wire
from quorumq.v1.records_pb2 import Record, RecordBatch, RecordList
from tests.fuzz.protobuf_fields import DELIMITED, VARINT, encode_field

UNKNOWN_FIELD = encode_field(31, VARINT, b"\1")
KEYED = RecordList(records=[Record(key=bytes((key,))) for key in range(8)]).SerializeToString()


def batch_of(*records: bytes) -> bytes:
    listed = wire.OpaqueRecordList(records=records)
    return wire.OpaqueRecordBatch(record_count=len(records), records=listed).SerializeToString()


def packed(name: str, values: bytes) -> bytes:
    return encode_field(Record.DESCRIPTOR.fields_by_name[name].number, DELIMITED, values)


def columns_of(*records: bytes) -> command_pb2.Columns:
    append, _ = ingest(batch_of(*records), BatchLimits(), has_producer=False)
    return command_pb2.Columns.FromString(append.columns)


@pytest.mark.parametrize(
    "name", ["priority", "deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms"]
)
def test_a_packed_list_does_not_shift_the_schedule_of_later_records(name: str) -> None:
    later = Record(**{name: 3}).SerializeToString()
    assert columns_of(packed(name, b"\x09\x09"), later) == columns_of(b"", later)


@pytest.mark.parametrize(
    ("first", "last"),
    [
        (Record(deliver_at_ms=9), Record(delay_ms=5)),
        (Record(deliver_at_ms=9), Record(delay_ms=0)),
        (Record(ttl_ms=9), Record(expires_at_ms=5)),
    ],
)
def test_the_last_member_of_a_oneof_is_the_schedule(first: Record, last: Record) -> None:
    both = first.SerializeToString() + last.SerializeToString()
    assert columns_of(both) == columns_of(last.SerializeToString())


def test_a_packed_list_is_not_a_timestamp() -> None:
    batch = batch_of(packed("timestamp_ms", b"\x09"), Record(timestamp_ms=9).SerializeToString())
    assert first_created(batch, 9, append_time_ms=1) == 1


def keyed_batch(body: bytes = KEYED, **fields: object) -> bytes:
    envelope = RecordBatch(record_count=8, **fields).SerializeToString()
    return envelope if "compressed" in fields else envelope + encode_field(4, DELIMITED, body)


DEFECTIVE = {
    "too few key hashes": keyed_batch(key_hashes=[1]),
    "too many key hashes": keyed_batch(key_hashes=range(9)),
    "too few offset deltas": keyed_batch(offset_deltas=[0]),
    "falling offset deltas": keyed_batch(offset_deltas=range(8, 0, -1)),
    "a codec without compression": keyed_batch(codec=1),
    "an unknown codec": keyed_batch(
        compressed=zstandard.compress(KEYED), codec=2, uncompressed_bytes=len(KEYED)
    ),
    "an unknown field of the batch": keyed_batch() + UNKNOWN_FIELD,
    "an unknown field of the list": keyed_batch(KEYED + UNKNOWN_FIELD),
}


@pytest.mark.parametrize("defect", DEFECTIVE)
def test_a_batch_is_refused_alike_with_and_without_a_partition(defect: str) -> None:
    with pytest.raises(BatchRefused) as whole:
        ingest(DEFECTIVE[defect], BatchLimits(), has_producer=False)
    with pytest.raises(BatchRefused) as split:
        completed(
            split_by_partition(
                DEFECTIVE[defect],
                partition_of=lambda key: zlib.crc32(key) % 2,
                keyless_partition=0,
                uncompressed_bytes_max=1_000,
            )
        )
    assert str(split.value) == str(whole.value)
    assert split.value.reason in (Reason.MALFORMED_BATCH, Reason.FEATURE_NOT_ENABLED)
