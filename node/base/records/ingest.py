"""Validates a produced batch once, on the leader, so that replicas can treat it as opaque bytes.

A valid batch is proposed and stored exactly as it arrived. No record is examined on its own unless
a feature needs it: all records are parsed as one merged message (see proto/node/v1/wire.proto),
whose unknown fields are whatever a plain record does not have. Measured for 100-byte records with
key and timestamp: 65 ns per record; parsing into records and comparing sizes took 108 ns, touching
one field of each record in Python 158 ns.

The *envelope* is all of a batch but its records. Here, `text` is an encoded record list, its
*merged* view has each field of all records in one list, and its *opaque* view has the bytes of each
record. A large batch is checked in chunks of records, between which the caller may pause.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import zstandard
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from node.base.records.chunks import QUICK_BYTES, Chunk, chunks_of, envelope_and_records
from node.base.records.groups import GROUP_HEADER_BYTES, GROUPED, JMS_PROTOCOL
from node.base.records.wire_fields import split_field
from node.base.work.steps import Steps, completed
from node.partition import commands as c
from node.v1 import command_pb2 as command
from node.v1 import wire_pb2 as wire
from quorumq.v1 import records_pb2

BYTES_LIMIT = 16_777_216
REQUEST_BYTES_MAX = 20 << 20  # the largest batch that a topic may allow, and what is around it
RECORDS_MAX = 100_000
HEADERS_MAX = 1_000
HEADERS_PER_BATCH_MAX = 300_000  # checking them takes 0.1 s
_FRAMING_BYTES_MAX = 6 * RECORDS_MAX  # tag and length around each record
# Around the records of a batch: also the hash of each key, and what a batch has once.
ENVELOPE_BYTES_MAX = _FRAMING_BYTES_MAX + 4 * RECORDS_MAX + 1_000
# Fields that this node does not know may be there if they are zero or empty.
UNKNOWN_BYTES_MAX = 32 << 10
NUMBER_MAX = (1 << 53) - 1
HEADER_NAME_BYTES_MAX = 200
SUBJECT_BYTES_MAX = 1_000

# Bits of quorumq.v1.Feature, by name.
FEATURES = {
    "subject": 1 << 1,
    "dedup_id": 1 << 2,
    "priority": 1 << 3,
    "delay": 1 << 4,
    "ttl": 1 << 5,
    "transaction": 1 << 7,
    "producer_state": 1 << 8,
    "compression": 1 << 9,
}
# This lists the features that each level of a topic adds, from level 1 on. A released level never
# changes.
FEATURE_LEVELS = (
    ("subject", "dedup_id", "producer_state", "compression"),
    ("priority", "delay", "ttl"),
)


def features_at(feature_level: int) -> int:
    """Returns the feature bits that a topic of this level allows."""
    return sum(FEATURES[name] for added in FEATURE_LEVELS[:feature_level] for name in added)


FEATURES_DELIVERED = features_at(len(FEATURE_LEVELS))
# Records that have one of these are not simply delivered in order.
SCHEDULED = FEATURES["priority"] | FEATURES["delay"] | FEATURES["ttl"]

CODEC_ZSTD = 1
# What a decoder may allocate for its window, whatever a frame's header asks for.
_WINDOW_BYTES_MAX = 1 << 24

PRIORITY_MAX = 9
ADAPTED_PRIORITY_MAX = 255
TTL_MS_MAX = 31_536_000_000
_YEAR_MS = 31_536_000_000
ADAPTED_TIME_MS_MAX = 100 * _YEAR_MS  # the longest TTL or delay from a protocol adapter
DELAY_HEADER = "x-delay"
# When a record is to be delivered: column, feature, greatest value.
_SCHEDULE = (
    ("priority", "priority", PRIORITY_MAX),
    ("deliver_at_ms", "delay", NUMBER_MAX),
    ("delay_ms", "delay", _YEAR_MS),
    ("expires_at_ms", "ttl", NUMBER_MAX),
    ("ttl_ms", "ttl", TTL_MS_MAX),
)
_ONCE_A_RECORD = (
    *("timestamp_ms", "subject", "dedup_id", "protocol_data"),
    *(name for name, _, _ in _SCHEDULE),
)
_HEADER_TYPE_MAX = 6
RESERVED_PREFIX = "quorumq-"
# A header takes five bytes at least: tag and length around it, tag, length and a byte of name.
_HEADER_BYTES_MIN = 5
_QUICK_FIELDS_MAX = 40_000  # A batch with more is checked in steps.

# These describe the batches that `ingest_lone` accepts.
_LONE_PREFIX = b"\x10\x01\x22"  # a record_count of 1, and the tag of the records
_LONE_BYTES_MAX = 4 << 10
_LONE_HEADERS_MAX = 16
_ORDINARY_FIELDS = frozenset(
    records_pb2.Record.DESCRIPTOR.fields_by_name[name]
    for name in ("key", "value", "timestamp_ms", "headers", "subject", "protocol_data")
)


# Returns the opaque view. It is parsed on demand, because usually only its length is needed, and
# two parsed copies of a large batch alive at once make malloc return memory and fetch it again.
Opaque = Callable[[], wire.OpaqueRecordList]
# Holds the command that stores a valid batch, and the dedup ids of its records.
Ingested = tuple[c.Append, Sequence[bytes]]


class BatchRefused(Exception):
    """Reports a batch that was not stored. `feature` names an unsupported feature, if any."""

    def __init__(self, reason: c.Reason, message: str, *, feature: str = "") -> None:
        super().__init__(f"{reason}: {message}")
        self.reason = reason
        self.message = message
        self.feature = feature


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Holds the limits of a topic. Sizes are those of serialized records before compression.

    `features` has the bits of its feature level. `checks_headers` is False for records that a node
    has accepted before, since the broker may have added headers of its own. With
    `exempts_compressed`, only `batch_bytes_max` limits the records of a compressed batch.
    """

    record_bytes_max: int = 1_048_576
    batch_bytes_max: int = 1_048_576
    features: int = FEATURES_DELIVERED
    checks_headers: bool = True
    requires_keys: bool = False
    exempts_compressed: bool = False

    def when_compressed(self) -> BatchLimits:
        """Returns the limits for the records of a compressed batch."""
        if not self.exempts_compressed:
            return self
        return replace(self, record_bytes_max=self.batch_bytes_max)


def ingest(batch: bytes | memoryview, limits: BatchLimits, *, has_producer: bool) -> Ingested:
    """Checks a quorumq.v1.RecordBatch as a producer sent it. Raises BatchRefused.

    Returns the unstamped command that stores it, and the dedup ids for the caller to add: none, or
    one per record, which may be empty. `has_producer` means that the request names a producer.
    """
    return completed(ingest_steps(batch, limits, has_producer=has_producer))


def ingest_lone(batch: bytes | memoryview, limits: BatchLimits) -> Ingested | None:
    """Accepts a valid batch of one ordinary record, for which merged views only add work. All but
    its value must be small, and a large value is neither parsed nor copied.

    Returns None for any other batch, which `ingest_steps` then accepts or refuses.
    """
    size = len(batch)
    if size > limits.record_bytes_max or batch[:3] != _LONE_PREFIX:
        return None
    checked = bytes(batch) if size <= _LONE_BYTES_MAX else _without_value(memoryview(batch))
    if checked is None:
        return None
    try:
        parsed = records_pb2.RecordBatch.FromString(checked)
    except DecodeError:
        return None
    parsed.DiscardUnknownFields()
    records = parsed.records.records
    # Unknown or repeated fields change the encoding. The prefix has the only two fields allowed.
    if parsed.SerializeToString() != checked or len(parsed.ListFields()) != 2 or len(records) != 1:
        return None
    record = records[0]
    if size > _LONE_BYTES_MAX and record.HasField("value"):  # It has a second one.
        return None
    features = _ordinary_features(record, limits)
    if features is None or GROUP_HEADER_BYTES in checked:
        return None
    append = c.Append(c.UNSTAMPED, batch, 1, features=features)
    if record.HasField("timestamp_ms"):
        append.created_count = 1
        append.created_min_ms = append.created_max_ms = record.timestamp_ms
    return append, ()


def _without_value(batch: memoryview) -> bytes | None:
    """Returns a batch of one record without that record's value. Returns None if it is still large,
    or has another layout."""
    record_list, after_list = split_field(batch[2:], records_pb2.RecordBatch.RECORDS_FIELD_NUMBER)
    record, after_record = split_field(record_list, records_pb2.RecordList.RECORDS_FIELD_NUMBER)
    _, after_key = split_field(record, records_pb2.Record.KEY_FIELD_NUMBER)
    value, after_value = split_field(after_key, records_pb2.Record.VALUE_FIELD_NUMBER)
    if after_list or after_record or len(batch) - len(value) > _LONE_BYTES_MAX:
        return None
    key_field = record[: len(record) - len(after_key)]
    stripped = wire.OpaqueRecordBatch(record_count=1)
    stripped.records.records.append(b"".join((key_field, after_value)))
    return stripped.SerializeToString()


def _ordinary_features(record: records_pb2.Record, limits: BatchLimits) -> int | None:
    """Returns the features of a record that is valid, and has no dedup id, schedule or JMS group.
    Returns None for any other."""
    has_key = record.HasField("key")
    features = FEATURES["subject"] if record.subject else 0
    if (
        not _ORDINARY_FIELDS.issuperset(dict(record.ListFields()))
        or features & ~limits.features
        or (limits.requires_keys and not has_key)
        or (has_key and record.protocol_data.startswith(JMS_PROTOCOL))
        or not 0 <= record.timestamp_ms <= NUMBER_MAX
        or len(record.subject.encode()) > SUBJECT_BYTES_MAX
        or len(record.headers) > _LONE_HEADERS_MAX
    ):
        return None
    for header in record.headers[:]:
        if (
            not 0 < len(header.name.encode()) <= HEADER_NAME_BYTES_MAX
            or header.name.startswith(RESERVED_PREFIX)
            or not 0 <= header.type <= _HEADER_TYPE_MAX
        ):
            return None
    return features


def ingest_steps(
    batch: bytes | memoryview, limits: BatchLimits, *, has_producer: bool
) -> Steps[Ingested]:
    """Does what `ingest` does, and yields between the steps of a costly batch."""
    merged, text = yield from _opened(batch)
    features = _check_envelope(merged, limits, has_producer=has_producer)
    count = merged.record_count
    state = merged.producer_state
    append = c.Append(c.UNSTAMPED, batch, count, producer_state=state, features=features)
    if merged.HasField("compressed"):
        limits = limits.when_compressed()
    check = _RecordCheck(append, limits)
    records = merged.records
    opaque = partial(_opaque_records, batch)
    if merged.HasField("compressed"):
        text = yield from _decompressed(merged, limits.batch_bytes_max)
        opaque = partial(parse, wire.OpaqueRecordList, text)
        if max(len(batch), len(text)) <= QUICK_BYTES:
            records = parse(wire.MergedRecordList, text)
    merged.ClearField("body")
    refuse_unknown(merged, "of the batch", len(batch))
    whole = batch if text is None else text
    if max(len(batch), len(whole)) <= QUICK_BYTES and _is_quick(records.records, count):
        for _ in check.add(whole, records, opaque, count):
            pass
        parts = [opaque]
    else:
        del records
        yield
        if text is None:
            _, text = yield from _walking(envelope_and_records(memoryview(batch)))
        parts = []
        for chunk in (yield from _counted_chunks(text, count)):
            parts.append(partial(parse, wire.OpaqueRecordList, chunk.text))
            records = parse(wire.MergedRecordList, chunk.text)
            yield from check.add(chunk.text, records, parts[-1], chunk.record_count)
        yield
    if append.features & SCHEDULED:
        append.columns = yield from _columns(parts, count)
    return append, check.dedup_ids or ()


def is_costly(batch: bytes | memoryview) -> bool:
    """Returns whether a batch needs `check_size` before it is parsed. Raises BatchRefused."""
    if len(batch) > QUICK_BYTES:
        return True
    return parse(wire.BatchSize, batch).uncompressed_bytes > QUICK_BYTES


def check_size(batch: bytes | memoryview, bytes_max: int) -> Steps[None]:
    """Raises BatchRefused unless a batch has so few fields that it can be parsed at once."""
    yield
    merged, text = yield from _opened(batch)
    if merged.HasField("compressed"):
        text = yield from _decompressed(merged, bytes_max)
    headers = 0
    for chunk in () if text is None else (yield from _counted_chunks(text, merged.record_count)):
        content = parse(wire.MergedRecordList, chunk.text).records
        _refuse_repeated(content, chunk.record_count)
        headers += len(content.headers)
        _check_header_count(headers)
        yield


def _opened(
    batch: bytes | memoryview,
) -> Steps[tuple[wire.MergedRecordBatch, bytes | memoryview | None]]:
    """Parses a batch. The records of a large one are left out, and returned in encoded form."""
    if len(batch) <= QUICK_BYTES:
        return parse(wire.MergedRecordBatch, batch), None
    yield
    envelope, text = yield from _walking(envelope_and_records(memoryview(batch)))
    return parse(wire.MergedRecordBatch, envelope), text


def _decompressed(merged: wire.MergedRecordBatch, bytes_max: int) -> Steps[bytes]:
    is_large = merged.uncompressed_bytes > QUICK_BYTES
    if is_large:
        yield  # The caller may let large batches take turns, before their memory is taken.
    text = decompress(merged.compressed, merged.uncompressed_bytes, bytes_max)
    if is_large:
        yield
    return text


def _counted_chunks(text: bytes | memoryview, record_count: int) -> Steps[list[Chunk]]:
    chunks = yield from _walking(chunks_of(memoryview(text)))
    _check_count(record_count, sum(chunk.record_count for chunk in chunks))
    return chunks


def _walking[T](steps: Steps[T]) -> Steps[T]:
    """Runs steps that scan encoded fields, and turns their DecodeError into BatchRefused."""
    try:
        return (yield from steps)
    except DecodeError as error:
        raise _malformed(f"cannot be parsed: {error}") from error


def _is_quick(content: wire.MergedRecords, record_count: int) -> bool:
    """Returns whether the records can be checked without a pause.

    Plain records cost next to nothing, but headers and most other fields cost 1 µs or more each.
    """
    fields = 2 * len(content.headers)  # Each has a name and a value.
    if record_count > _QUICK_FIELDS_MAX // 16:
        fields += 2 * sum(len(getattr(content, name)) for name in _ONCE_A_RECORD[1:])
        if any(getattr(content, name) for name, _, _ in _SCHEDULE) or content.dedup_id:
            fields += record_count
    return fields <= _QUICK_FIELDS_MAX


@dataclass(slots=True)
class _RecordCheck:
    """Checks the records of a batch chunk by chunk, and notes their features and times in
    `append`."""

    append: c.Append
    limits: BatchLimits
    dedup_ids: list[bytes] = field(default_factory=list)
    count: int = 0
    header_count: int = 0
    record_bytes: int = 0

    def add(
        self, text: bytes | memoryview, records: wire.MergedRecordList, opaque: Opaque, count: int
    ) -> Steps[None]:
        """Checks the next `count` records, given in encoded, merged and opaque form."""
        content = records.records
        records.ClearField("records")
        refuse_unknown(records, "of the record list", len(text))
        yield
        self._check_records(opaque, count, len(text))
        if len(text) > UNKNOWN_BYTES_MAX:
            _refuse_repeated(content, count)
        content.ClearField("value")
        if _may_name_groups(content):
            self.append.features |= GROUPED
        timestamps = content.timestamp_ms[:]
        content.ClearField("timestamp_ms")  # what plain records have is not measured below
        content.ClearField("key")
        has_protocol_data = any(content.protocol_data)
        content.ClearField("protocol_data")
        dedup_ids: Sequence[bytes] = ()
        if content.headers or content.ByteSize():  # Plain records have nothing else.
            yield
            refuse_unknown(content, "of a record", len(text))
            yield
            if content.headers and self.limits.checks_headers:
                self.header_count += len(content.headers)
                _check_header_count(self.header_count)
                yield from _check_headers(content, opaque, text)
            dedup_ids = self._check_features(content, opaque, count, has_protocol_data)
        if dedup_ids or self.dedup_ids:
            self.dedup_ids += [b""] * (self.count - len(self.dedup_ids))
            self.dedup_ids += dedup_ids or [b""] * count
        self.count += count
        if timestamps:
            self._note_created(timestamps, count)

    def _check_records(self, opaque: Opaque, count: int, text_bytes: int) -> None:
        """Checks the count, keys and sizes. `text_bytes` usually proves that all records fit."""
        limits = self.limits
        records = opaque().records
        _check_count(count, len(records))
        if limits.requires_keys:
            _check_keys(opaque, self.count)
        if count and (text_bytes > limits.record_bytes_max or count < self.append.record_count):
            sizes = list(map(len, records))
            if max(sizes) > limits.record_bytes_max:
                text = f"a record has {max(sizes)} bytes, {limits.record_bytes_max} are allowed"
                raise BatchRefused(c.Reason.RECORD_TOO_LARGE, text)
            self.record_bytes += sum(sizes)
            is_last = self.count + count == self.append.record_count
            if is_last and self.record_bytes > limits.batch_bytes_max:
                sized = f"{self.record_bytes} bytes, {limits.batch_bytes_max} are allowed"
                raise _too_large(f"the batch has {sized}")

    def _check_features(
        self, content: wire.MergedRecords, opaque: Opaque, count: int, has_protocol_data: bool
    ) -> Sequence[bytes]:
        """Returns the dedup ids, if any record has one."""
        append = self.append
        limits = self.limits
        if any(content.subject):
            _check_text(content.subject, SUBJECT_BYTES_MAX, "subject")
            append.features |= _required("subject", limits)
        if has_ids := any(content.dedup_id):
            _check_text(content.dedup_id, c.DEDUP_ID_BYTES_MAX, "dedup_id")
            append.features |= _required("dedup_id", limits)
        is_adapted = has_protocol_data or not limits.checks_headers
        append.features |= _schedule_features(content, limits, is_adapted=is_adapted)
        if has_ids and count == 1:  # This saves four copies of a large record.
            return [content.dedup_id[-1].encode()]
        return _dedup_ids(opaque) if has_ids else ()

    def _note_created(self, timestamps: list[int], count: int) -> None:
        append = self.append
        if append.created_count:
            timestamps += append.created_min_ms, append.created_max_ms
            append.created_count += min(len(timestamps) - 2, count)
        else:
            append.created_count = min(len(timestamps), count)
        # Producers' clocks mostly rise, and sorting what is sorted costs a third of min and max.
        timestamps.sort()
        append.created_min_ms, append.created_max_ms = timestamps[0], timestamps[-1]
        if timestamps[0] < 0 or timestamps[-1] > NUMBER_MAX:
            raise _malformed(f"timestamp_ms from {timestamps[0]} to {timestamps[-1]}")


def _may_name_groups(content: wire.MergedRecords) -> bool:
    """Examines no single record, and so may return True for records that name none."""
    if content.headers and GROUP_HEADER_BYTES in content.SerializeToString():
        return True
    data = content.protocol_data
    return bool(data and content.key) and any(one[:1] == JMS_PROTOCOL for one in set(data[:]))


def _schedule_features(
    content: wire.MergedRecords, limits: BatchLimits, *, is_adapted: bool
) -> int:
    """Checks priorities, delays and TTLs. Records of protocol adapters have wider ranges."""
    features = 0
    for name, feature, greatest in _SCHEDULE:
        if any(values := getattr(content, name)):
            features |= _required(feature, limits)
            most = ADAPTED_PRIORITY_MAX if is_adapted and name == "priority" else greatest
            if most == _YEAR_MS < max(values) and (is_adapted or _may_name_delays(content)):
                most = ADAPTED_TIME_MS_MAX
            if not 0 <= min(values) <= max(values) <= most:
                raise _malformed(f"{name} is not within 0 to {most}")
    return features


def _may_name_delays(content: wire.MergedRecords) -> bool:
    """Returns whether the records may have passed through a delayed exchange."""
    return bool(content.headers) and DELAY_HEADER.encode() in content.SerializeToString()


def decompress(compressed: bytes, uncompressed_bytes: int, bytes_max: int) -> bytes:
    """Returns the encoded record list of a compressed body. It checks the announced size against
    `bytes_max` first, and never allocates more. Raises BatchRefused."""
    if uncompressed_bytes > bytes_max + _FRAMING_BYTES_MAX:
        raise _too_large(
            f"the batch has {uncompressed_bytes} bytes decompressed, {bytes_max} are allowed",
        )
    try:
        # A frame that tells its size is decompressed to that size, whatever max_output_size says.
        frame_bytes = zstandard.frame_content_size(compressed)
        if frame_bytes not in (-1, uncompressed_bytes):
            raise _malformed(
                f"uncompressed_bytes is {uncompressed_bytes}, the frame says {frame_bytes}"
            )
        body = zstandard.ZstdDecompressor(max_window_size=_WINDOW_BYTES_MAX).decompress(
            compressed, max_output_size=uncompressed_bytes, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise _malformed(f"cannot decompress: {error}") from error
    if len(body) != uncompressed_bytes:
        raise _malformed(f"uncompressed_bytes is {uncompressed_bytes}, the body has {len(body)}")
    return body


def check_layout(batch: wire.MergedRecordBatch | wire.OpaqueRecordBatch) -> None:
    """Checks the codec and the columns of a produced batch. Raises BatchRefused."""
    if batch.HasField("compressed"):
        if batch.codec != CODEC_ZSTD:
            raise _not_enabled(f"codec_{batch.codec}", f"codec {batch.codec} is not known")
    elif batch.codec or batch.uncompressed_bytes:
        raise _malformed("codec or uncompressed_bytes without compressed")
    if len(batch.key_hashes) not in (0, batch.record_count):
        raise _malformed(f"{len(batch.key_hashes)} key_hashes for {batch.record_count} records")
    if batch.offset_deltas:
        raise _malformed("offset_deltas are set by nodes only")


def parse[M: Message](kind: type[M], data: bytes | memoryview) -> M:
    """Raises BatchRefused."""
    try:
        return kind.FromString(data)  # type: ignore[arg-type] # its stub knows no other buffers
    except DecodeError as error:
        raise _malformed(f"cannot be parsed: {error}") from error


def _malformed(message: str) -> BatchRefused:
    return BatchRefused(c.Reason.MALFORMED_BATCH, message)


def _too_large(message: str) -> BatchRefused:
    return BatchRefused(c.Reason.BATCH_TOO_LARGE, message)


def _not_enabled(feature: str, message: str) -> BatchRefused:
    return BatchRefused(c.Reason.FEATURE_NOT_ENABLED, message, feature=feature)


def _required(feature: str, limits: BatchLimits) -> int:
    """Returns the bit of a feature, or raises BatchRefused if the topic lacks it."""
    bit = FEATURES[feature]
    if not limits.features & bit:
        raise _not_enabled(feature, f"{feature} is not enabled for this topic")
    return bit


def _check_envelope(
    batch: wire.MergedRecordBatch, limits: BatchLimits, *, has_producer: bool
) -> int:
    """Checks all but the records, and returns the features that the envelope declares or uses."""
    if batch.format != 0:
        raise _not_enabled(f"format_{batch.format}", f"batch format {batch.format} is not known")
    features = batch.features
    for bit in range(features.bit_length()):
        if features >> bit & 1 and not limits.features >> bit & 1:
            name = next((n for n, value in FEATURES.items() if value == 1 << bit), f"bit_{bit}")
            raise _not_enabled(name, f"{name} is not enabled for this topic")
    body = batch.WhichOneof("body")
    if body is None or batch.record_count == 0:
        raise BatchRefused(c.Reason.EMPTY_BATCH, "the batch holds no record")
    if batch.record_count > RECORDS_MAX:
        raise _too_large(f"{batch.record_count} records in a batch, {RECORDS_MAX} are allowed")
    if body == "compressed":
        features |= _required("compression", limits)
    check_layout(batch)
    if batch.producer_state:
        features |= _required("producer_state", limits)
        if len(batch.producer_state) > c.PRODUCER_STATE_BYTES_MAX:
            raise _malformed(f"producer_state has {len(batch.producer_state)} bytes")
        if not has_producer:
            raise BatchRefused(c.Reason.BAD_REQUEST, "producer_state without producer identity")
    return features


def refuse_unknown(message: Message, where: str, text_bytes: int) -> None:
    """Raises BatchRefused if the message has a field with a value that this node does not know.

    `text_bytes` is the size of the data from which it was parsed. Listing the unknown fields costs
    1 µs and 100 bytes each, and there may be millions, so their total size is checked first.
    """
    if text_bytes > UNKNOWN_BYTES_MAX:
        data = message.SerializeToString()
        if len(data) > UNKNOWN_BYTES_MAX:
            message.DiscardUnknownFields()
            unknown_bytes = len(data) - message.ByteSize()
            if unknown_bytes > UNKNOWN_BYTES_MAX:
                raise _malformed(
                    f"{unknown_bytes} bytes are in fields {where} that this node does not know,"
                    f" {UNKNOWN_BYTES_MAX} are allowed: what was sent is no RecordBatch, or of a"
                    " newer version"
                )
            if unknown_bytes:
                message.ParseFromString(data)
    unknown = UnknownFieldSet(message)
    for index in range(len(unknown)):
        found = unknown[index]
        if not found.data:
            continue  # some encoders write out what is zero or empty: the same as absent
        number = found.field_number
        raise _not_enabled(f"field_{number}", f"field {number} {where} is not supported")


def _refuse_repeated(content: wire.MergedRecords, record_count: int) -> None:
    """A parser takes the last of a field that comes more than once. No encoder writes that, and in
    a large batch it could be a million times."""
    for name in _ONCE_A_RECORD:
        if len(getattr(content, name)) > record_count:
            raise _malformed(f"a record has more than one {name}")


def _opaque_records(batch: bytes | memoryview) -> wire.OpaqueRecordList:
    return parse(wire.OpaqueRecordBatch, batch).records


def _check_count(stated: int, found: int) -> None:
    if found != stated:
        raise _malformed(f"record_count is {stated}, there are {found}")


def _check_header_count(count: int) -> None:
    if count > HEADERS_PER_BATCH_MAX:
        raise _too_large(
            f"the batch has {count} headers or more, {HEADERS_PER_BATCH_MAX} are allowed:"
            " send fewer records at a time",
        )


def _check_keys(opaque: Opaque, first_index: int) -> None:
    records = parse(records_pb2.RecordList, opaque().SerializeToString()).records
    for index, record in enumerate(records, first_index):
        if not record.HasField("key"):
            raise _malformed(f"record {index} has no key, which a compacted topic requires")


def _check_headers(
    content: wire.MergedRecords, opaque: Opaque, text: bytes | memoryview
) -> Steps[None]:
    """Checks the headers of all records at once, which is twice as fast as a loop. They are encoded
    again first, so that a header with two names cannot hide one without a name."""
    count = len(content.headers)
    if count > HEADERS_MAX:
        for record in opaque().records:
            if len(record) > HEADERS_MAX * _HEADER_BYTES_MIN:
                found = len(parse(wire.MergedRecords, record).headers)
                if found > HEADERS_MAX:
                    raise _malformed(f"a record has {found} headers, {HEADERS_MAX} are allowed")
    single = parse(wire.SingleHeaders, content.SerializeToString())
    yield
    data = single.SerializeToString()
    merged = parse(wire.MergedHeaderList, data).headers
    merged.ClearField("value")
    refuse_unknown(merged, "of a header", len(data))
    yield
    names = merged.name[:]
    if len(names) != count:
        raise _malformed("a header has no name: give it one, or leave it out")
    _check_text(names, HEADER_NAME_BYTES_MAX, "header name")
    if max(merged.type, default=0) > _HEADER_TYPE_MAX:
        raise _not_enabled(f"header_type_{max(merged.type)}", "a header's type is not known")
    if len(text) > QUICK_BYTES or RESERVED_PREFIX.encode() in data:
        for name in names:
            if name.startswith(RESERVED_PREFIX):
                raise _malformed(
                    f"header {name[:HEADER_NAME_BYTES_MAX]} is reserved for the broker"
                )


# This limits a batch with priorities, delays or TTLs, whose columns cost 0.5 µs per record.
SCHEDULED_RECORDS_MAX = 50_000
_ZEROS = wire.Schedule(**{name: 0 for name, _, _ in _SCHEDULE}).SerializeToString()


def _columns(parts: Sequence[Opaque], count: int) -> Steps[bytes]:
    """Returns the priorities, delays and expiries as columns, with 0 where a record has none. It
    parses no record by itself, which would take 3 µs each; see wire.Schedule."""
    if count > SCHEDULED_RECORDS_MAX:
        raise _too_large(
            f"{count} records in a batch with priorities, delays or times to live,"
            f" {SCHEDULED_RECORDS_MAX} are allowed: send smaller batches",
        )
    listed = wire.MergedRecordList()
    for opaque in parts:
        # The merged view also accepts packed lists and both members of a oneof. A round trip
        # through the public message leaves what a consumer sees, which is one value per column.
        data = opaque().SerializeToString()
        is_large = len(data) > QUICK_BYTES
        if is_large:
            yield
        public = parse(records_pb2.RecordList, data)
        if is_large:  # These fields would be copied ten more times.
            for record in public.records:
                for unused in ("key", "value", "headers", "protocol_data"):
                    record.ClearField(unused)
        public.DiscardUnknownFields()
        records = parse(wire.OpaqueRecordList, public.SerializeToString()).records
        padded = wire.OpaqueRecordList(records=[_ZEROS + record for record in records])
        schedules = parse(wire.ScheduleList, padded.SerializeToString())
        schedules.DiscardUnknownFields()  # The keys and values need not be copied again.
        listed.MergeFromString(schedules.SerializeToString())
        if len(parts) > 1:
            yield
    merged = listed.records
    columns = command.Columns()
    if any(merged.priority):
        columns.priorities = bytes(merged.priority)
    for name, _, _ in _SCHEDULE[1:]:
        values = getattr(merged, name)
        if any(values):
            getattr(columns, name).extend(values)
    return columns.SerializeToString()


def _check_text(values: Sequence[str], bytes_max: int, what: str) -> None:
    # A character has at most four bytes, so short texts need not be encoded to be measured.
    if max(map(len, values)) * 4 > bytes_max:
        longest = max(len(value.encode()) for value in values)
        if longest > bytes_max:
            raise _malformed(f"a {what} has {longest} bytes, {bytes_max} are allowed")


def _dedup_ids(opaque: Opaque) -> list[bytes]:
    records = parse(records_pb2.RecordList, opaque().SerializeToString()).records
    return [record.dedup_id.encode() for record in records]
