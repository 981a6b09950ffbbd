"""Records, their headers, and the compression of batches."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, cast

import zstandard

from quorumq.arguments import (
    Duration,
    wrong_type,
)
from quorumq.errors import Corrupt
from quorumq.v1 import records_pb2

# What a decoder may allocate for its window, whatever a frame's header asks for: as nodes have it.
_WINDOW_BYTES_MAX = 1 << 24

HeaderValue = bytes | str | bool | int | float | None


class Header(NamedTuple):
    """A record header. Headers keep their order, and names can repeat.

    Attributes:
        name: 1 to 200 bytes of UTF-8. The prefix `quorumq-` is reserved.
        value: A bytes, str, bool, 64-bit int or float value, or None.
        type: A `HeaderType`. By default it is inferred from the value.
    """

    name: str
    value: HeaderValue
    type: int = records_pb2.HEADER_TYPE_UNSPECIFIED


class UntypedBytes(bytes):
    """A header value that is stored without a type, as those of Kafka are.

    Consumers of other protocols get such a value as text if it is UTF-8.
    """


Headers = Mapping[str, HeaderValue] | Sequence[Header | tuple[str, HeaderValue]]


class Record(NamedTuple):
    """A stored record. Its times are in milliseconds since the Unix epoch.

    Attributes:
        topic, partition, offset: Where the record is stored.
        key, value: The bytes that the producer sent, or None.
        headers: A tuple of `Header` objects. `header_map` has them as a dict.
        timestamp_ms: The producer's timestamp, or `append_time_ms` if it gave none.
        append_time_ms: When the partition stored the record.
        subject, priority: See `RecordOptions`.
        dedup_id: The deduplication id, or "".
        deliver_at_ms: When queues may first deliver the record, or 0 if it has no delay.
        expires_at_ms: When queues stop delivering the record, or 0 if it does not expire.
    """

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[Header, ...]
    timestamp_ms: int
    append_time_ms: int
    subject: str = ""
    priority: int = 0
    dedup_id: str = ""
    deliver_at_ms: int = 0
    expires_at_ms: int = 0

    @property
    def header_map(self) -> dict[str, HeaderValue]:
        """Returns the headers as a new dict. If a name repeats, its last value wins."""
        return {header.name: header.value for header in self.headers}

    @property
    def protocol_data(self) -> bytes:
        """Returns what only the sender's protocol can show, such as AMQP's properties.

        It is opaque. To copy a record whole, send it in `RecordOptions`.
        """
        return protocol_data_of(self.headers)


class RecordOptions(NamedTuple):
    """Controls how queues deliver a record. Pass it as `options` when sending.

    Attributes:
        subject: Dot-separated words for subject filters, such as "order.eu.paid".
        priority: 0 to 9. Higher priorities are delivered first.
        delay_ms: The time from storing the record to its earliest delivery, up to a year.
        deliver_at_ms: The earliest delivery as a timestamp, instead of `delay_ms`.
        ttl_ms: The time from storing the record to its expiry, up to a year. It includes any delay.
        expires_at_ms: The expiry as a timestamp, instead of `ttl_ms`.
        protocol_data: For an unchanged copy of a `Record`, its `protocol_data`. The priority may
            then be up to 255.
    """

    subject: str = ""
    priority: int = 0
    delay_ms: Duration | None = None
    deliver_at_ms: int | None = None
    ttl_ms: Duration | None = None
    expires_at_ms: int | None = None
    protocol_data: bytes = b""


class RecordMetadata(NamedTuple):
    """Where and when a record was stored.

    `duplicate` is true if an earlier attempt, or a record with the same `dedup_id`, was already
    stored. No second copy is stored then.
    """

    topic: str
    partition: int
    offset: int
    append_time_ms: int
    duplicate: bool


def record_of(
    record: records_pb2.Record, *, topic: str, partition: int, offset: int, append_time_ms: int
) -> Record:
    """A record as a program sees it; those of a Read come from ReadBatch."""
    return Record(
        topic,
        partition,
        offset,
        record.key if record.HasField("key") else None,
        record.value if record.HasField("value") else None,
        decoded_headers(record),
        record.timestamp_ms if record.HasField("timestamp_ms") else append_time_ms,
        append_time_ms,
        record.subject,
        record.priority,
        record.dedup_id,
        deliver_at_ms(record, append_time_ms),
        expires_at_ms(record, append_time_ms),
    )


def deliver_at_ms(record: records_pb2.Record, append_time_ms: int) -> int:
    """See Record."""
    return append_time_ms + record.delay_ms if record.delay_ms else record.deliver_at_ms


def expires_at_ms(record: records_pb2.Record, append_time_ms: int) -> int:
    """See Record."""
    return append_time_ms + record.ttl_ms if record.ttl_ms else record.expires_at_ms


def zstd_compressed(plain: bytes) -> bytes:
    """One zstd frame. Level 1: the broker's disks and network are to win, not its clients lose."""
    return zstandard.ZstdCompressor(level=1).compress(plain)


def decompressed(compressed: bytes, *, uncompressed_bytes: int) -> bytes:
    """Never more than it says it is. Raises Corrupt."""
    try:
        # A frame that tells its size is decompressed to that size, whatever max_output_size says.
        told = zstandard.frame_content_size(compressed)
        if told not in (-1, uncompressed_bytes):
            raise Corrupt(f"a batch of {uncompressed_bytes} bytes whose zstd frame says {told}")
        plain = zstandard.ZstdDecompressor(max_window_size=_WINDOW_BYTES_MAX).decompress(
            compressed, max_output_size=uncompressed_bytes, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise Corrupt(f"a batch that cannot be decompressed: {error}") from None
    if len(plain) != uncompressed_bytes:
        raise Corrupt(f"a batch of {uncompressed_bytes} bytes decompresses to {len(plain)}")
    return plain


_HEADER_TYPES = frozenset(records_pb2.HeaderType.values())
_INTEGERS = (records_pb2.HEADER_TYPE_INT64, records_pb2.HEADER_TYPE_TIMESTAMP_MS)


def header_pairs(headers: Headers) -> Sequence[Header | tuple[str, HeaderValue]]:
    """Returns the `headers` argument as a sequence, in the caller's order."""
    if type(headers) is tuple or type(headers) is list:  # much faster than the checks below
        return headers
    if isinstance(headers, Mapping):
        return list(headers.items())
    if not headers:
        return ()
    if isinstance(headers, str | bytes) or not isinstance(headers, Iterable):
        raise wrong_type("headers", "a mapping or a list of (name, value) pairs", headers)
    return list(headers)


def encoded_header(header: Header | tuple[str, HeaderValue]) -> records_pb2.Header:
    """Raises TypeError for a value that no type fits, ValueError for a name or a number out of
    bounds."""
    try:
        if isinstance(header, str):
            raise TypeError
        name, value = header[0], header[1]
    except TypeError, LookupError:
        raise wrong_type("each item of headers", "a (name, value) pair", header) from None
    if not isinstance(name, str):
        raise wrong_type("each name in headers", "str", name)
    kind = header.type if isinstance(header, Header) else records_pb2.HEADER_TYPE_UNSPECIFIED
    if not 1 <= len(name.encode()) <= 200 or name.startswith("quorumq-"):
        raise ValueError(f"a header's name has 1 to 200 bytes, quorumq- is reserved: {name!r}")
    if kind not in _HEADER_TYPES:
        raise ValueError(f"header {name!r} has type {kind}, which is none of quorumq.v1.HeaderType")
    if value is None:
        return records_pb2.Header(name=name, type=_header_type(kind))
    if kind == records_pb2.HEADER_TYPE_UNSPECIFIED:
        kind = _type_of(value)
    return records_pb2.Header(name=name, value=_packed(name, value, kind), type=_header_type(kind))


class _AdaptedHeaders(tuple[Header, ...]):
    """Carries a record's protocol data. Programs unpack `Record`, so that cannot gain a field."""

    protocol_data: bytes


def decoded_headers(record: records_pb2.Record) -> tuple[Header, ...]:
    if not record.protocol_data:
        return tuple(map(decoded_header, record.headers))
    headers = _AdaptedHeaders(map(decoded_header, record.headers))
    headers.protocol_data = record.protocol_data
    return headers


def protocol_data_of(headers: tuple[Header, ...]) -> bytes:
    return headers.protocol_data if isinstance(headers, _AdaptedHeaders) else b""


def decoded_header(header: records_pb2.Header) -> Header:
    """Nodes check a value's length only: bytes that do not fit their type are given as they are."""
    if not header.HasField("value"):
        return Header(header.name, None, header.type)
    raw = header.value
    value: HeaderValue = raw
    try:
        if header.type == records_pb2.HEADER_TYPE_STRING:
            value = raw.decode()
        elif header.type == records_pb2.HEADER_TYPE_UNSPECIFIED:
            value = UntypedBytes(raw)  # It stays untyped if the program sends it on.
        elif header.type in _INTEGERS:
            value = int(struct.unpack(">q", raw)[0])
        elif header.type == records_pb2.HEADER_TYPE_DOUBLE:
            value = float(struct.unpack(">d", raw)[0])
        elif header.type == records_pb2.HEADER_TYPE_BOOL:
            value = bool(struct.unpack(">?", raw)[0])
    except struct.error, UnicodeDecodeError:
        value = raw
    return Header(header.name, value, header.type)


def _header_type(kind: int) -> records_pb2.HeaderType:
    return cast(records_pb2.HeaderType, kind)  # the stubs make a class of what is an int


def _type_of(value: HeaderValue) -> int:
    if isinstance(value, str):
        return records_pb2.HEADER_TYPE_STRING
    if isinstance(value, bool):
        return records_pb2.HEADER_TYPE_BOOL
    if isinstance(value, int):
        return records_pb2.HEADER_TYPE_INT64
    if isinstance(value, float):
        return records_pb2.HEADER_TYPE_DOUBLE
    if isinstance(value, UntypedBytes):
        return records_pb2.HEADER_TYPE_UNSPECIFIED
    return records_pb2.HEADER_TYPE_BYTES


def _packed(name: str, value: HeaderValue, kind: int) -> bytes:
    if isinstance(value, bytes):
        return bytes(value)
    if isinstance(value, str) and kind == records_pb2.HEADER_TYPE_STRING:
        return value.encode()
    if isinstance(value, bool) and kind == records_pb2.HEADER_TYPE_BOOL:
        return struct.pack(">?", value)
    if isinstance(value, int) and kind in _INTEGERS:
        if not -(1 << 63) <= value < 1 << 63:
            raise ValueError(f"a header's number has 64 bits, not {value.bit_length() + 1}")
        return struct.pack(">q", value)
    if isinstance(value, float) and kind == records_pb2.HEADER_TYPE_DOUBLE:
        return struct.pack(">d", value)
    expected = "bytes, str, bool, int, float or None"
    if isinstance(value, str | int | float):
        expected = f"a value of {records_pb2.HeaderType.Name(_header_type(kind))}"
    raise wrong_type(f"headers[{name!r}]", expected, value)
