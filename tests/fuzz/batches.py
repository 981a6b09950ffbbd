"""Fuzzes the validation and splitting of produced batches.

A node validates a batch through views of its own and stores the original bytes. The oracle is the
public `RecordBatch` message: what a consumer parses must agree with what the node concluded.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence

import zstandard

from node.base.records import batches
from node.base.records.compression import decompressed
from node.base.records.ingest import (
    ADAPTED_PRIORITY_MAX,
    DELAY_HEADER,
    FEATURES,
    NUMBER_MAX,
    PRIORITY_MAX,
    BatchLimits,
    BatchRefused,
    ingest,
    parse,
)
from node.base.work.steps import completed
from node.partition.append_parts import dedup_ranges
from node.partition.commands import Append, Reason
from node.v1 import command_pb2
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2 as pb
from tests.fuzz.target import FuzzTarget

_LIMITS = BatchLimits(record_bytes_max=1_000, batch_bytes_max=2_000)
_BYTES_MAX = _LIMITS.batch_bytes_max
_TIMES = ("deliver_at_ms", "delay_ms", "expires_at_ms", "ttl_ms")


def check_batch(data: bytes) -> bool:
    """The input is a RecordBatch, produced both with and without a partition."""
    shares = _split(data)
    accepted_shares = [_check_ingest(bytes(share.batch)) for share in shares]
    records = _check_ingest(data)
    if records is None:
        if shares and None not in accepted_shares:
            assert _refusal(data).reason is Reason.BATCH_TOO_LARGE, "splitting hid a defect"
        return False
    placed: dict[int, pb.Record] = {}
    for share, accepted in zip(shares, accepted_shares, strict=True):
        if accepted is None:
            # One record permits the higher priorities or longer delays in its whole batch.
            is_wide = _is_adapted(data) or DELAY_HEADER.encode() in decompressed(data)
            assert is_wide, "a valid share was refused"
            message = _refusal(bytes(share.batch)).message
            assert re.match(r"(priority|delay_ms|ttl_ms) is not within", message)
            return True
        placed |= dict(zip(share.request_indexes, accepted, strict=True))
    assert placed == dict(enumerate(records))
    return True


def _is_adapted(data: bytes) -> bool:
    """Any producer may set `protocol_data`, so a value counts even if a later one replaces it."""
    return any(wire.MergedRecordBatch.FromString(decompressed(data)).records.records.protocol_data)


def _refusal(data: bytes) -> BatchRefused:
    try:
        ingest(data, _LIMITS, has_producer=True)
    except BatchRefused as error:
        return error
    raise AssertionError("the batch was accepted this time")


def _split(data: bytes) -> list[batches.PartitionShare]:
    try:
        return completed(
            batches.split_by_partition(
                data,
                partition_of=lambda key: zlib.crc32(key) % 3,
                keyless_partition=0,
                uncompressed_bytes_max=_BYTES_MAX,
            )
        )
    except BatchRefused:
        return []


def _check_ingest(data: bytes) -> list[pb.Record] | None:
    """Returns the records, or None if the batch is refused."""
    try:
        append, dedup_ids = ingest(data, _LIMITS, has_producer=True)
    except BatchRefused:
        return None
    records = _records(data)
    assert append.record_count == len(records) > 0
    assert [record.dedup_id.encode() for record in records] == (dedup_ids or [b""] * len(records))
    is_adapted = _is_adapted(data)
    for record in records:
        assert record.priority <= (ADAPTED_PRIORITY_MAX if is_adapted else PRIORITY_MAX)
        _check_record(record, append)
    _check_columns(append, records)
    _check_cuts(data, records)
    parts = completed(batches.divide(data, list(dedup_ranges(dedup_ids or [b""] * len(records)))))
    assert [record for part in parts for record in _records(part)] == records
    return records


def _records(batch: bytes) -> list[pb.Record]:
    return list(pb.RecordBatch.FromString(decompressed(batch)).records.records)


def _check_record(record: pb.Record, append: Append) -> None:
    assert record.ByteSize() <= 2 * _LIMITS.record_bytes_max  # negative numbers grow when encoded
    if record.HasField("timestamp_ms"):
        assert 0 <= append.created_min_ms <= record.timestamp_ms <= append.created_max_ms
    assert all(0 <= getattr(record, name) <= NUMBER_MAX for name in _TIMES)
    assert not record.subject or append.features & FEATURES["subject"]
    for header in record.headers:
        assert header.name
        assert not header.name.startswith("quorumq-")
        assert header.type in pb.HeaderType.values()


def _check_columns(append: Append, records: Sequence[pb.Record]) -> None:
    """Queues schedule by the columns alone, so these must describe exactly the records."""
    columns = command_pb2.Columns.FromString(append.columns)
    zeros = [0] * len(records)
    assert list(columns.priorities or zeros) == [record.priority for record in records]
    for name in _TIMES:
        assert list(getattr(columns, name) or zeros) == [getattr(one, name) for one in records]


def _check_cuts(data: bytes, records: list[pb.Record]) -> None:
    last = len(records) - 1
    for piece in batches.pieces(batches.open_batch(data), first=0, last=last, bytes_max=400):
        if piece.batch is not None:
            assert len(piece.batch) <= 400
            assert _records(piece.batch) == records[piece.first : piece.last + 1]
    cutter = batches.BatchCutter(data)
    assert _records(cutter.select(range(0, last + 1, 2))) == records[::2]
    created = [one.timestamp_ms if one.HasField("timestamp_ms") else 0 for one in records]
    first = batches.first_created(data, 5, append_time_ms=0)
    assert first == next((place for place, ms in enumerate(created) if ms >= 5), None)


def check_compressed_batch(data: bytes) -> bool:
    """The input is a RecordBatch whose records are compressed here.

    Mutating a zstd frame, as the other target does, rarely gets past the decompressor.
    """
    try:
        plain = parse(wire.OpaqueRecordBatch, data)
    except BatchRefused:
        return False
    body = plain.records.SerializeToString()
    plain.compressed = zstandard.ZstdCompressor(write_content_size=len(body) % 2 == 0).compress(
        body
    )
    plain.codec, plain.uncompressed_bytes = pb.CODEC_ZSTD, len(body)
    return check_batch(plain.SerializeToString())


def _plain_batches() -> list[pb.RecordBatch]:
    headers = [
        pb.Header(name="type", value=b"order", type=pb.HEADER_TYPE_STRING),
        pb.Header(name="flag"),
    ]
    lists = (
        [pb.Record()],
        [pb.Record(key=bytes((key,)), value=b"v", timestamp_ms=3 * key) for key in range(4)],
        [pb.Record(subject="a.b", headers=headers), pb.Record(value=bytes(500))],
        [pb.Record(dedup_id="one"), pb.Record(), pb.Record(), pb.Record(key=b"", dedup_id="two")],
        [pb.Record(priority=3, delay_ms=5, ttl_ms=7), pb.Record(deliver_at_ms=9, expires_at_ms=11)],
        [pb.Record(protocol_data=b"adapted"), pb.Record(key=b"k", priority=200)],
    )
    made = [pb.RecordBatch(record_count=len(one), records={"records": one}) for one in lists]
    made[1].key_hashes.extend((1, 2, 3, 4))
    made[3].producer_state = b"state"
    return made


def _plain_seeds() -> list[bytes]:
    return [batch.SerializeToString() for batch in _plain_batches()]


def _batch_seeds() -> list[bytes]:
    seeds = _plain_seeds()
    for batch in _plain_batches():
        body = batch.records.SerializeToString()
        batch.compressed = zstandard.compress(body)
        batch.codec, batch.uncompressed_bytes = pb.CODEC_ZSTD, len(body)
        seeds.append(batch.SerializeToString())
    return seeds


BATCH = FuzzTarget(check_batch, _batch_seeds, words=[b"quorumq-"], is_protobuf=True)
COMPRESSED_BATCH = FuzzTarget(
    check_compressed_batch, _plain_seeds, words=[b"quorumq-"], is_protobuf=True
)
