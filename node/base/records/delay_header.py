"""Turns the header `x-delay` into a record's delay, as a delayed exchange does."""

from __future__ import annotations

import struct
from contextlib import suppress

from node.base.records.ingest import ADAPTED_TIME_MS_MAX, DELAY_HEADER
from quorumq.v1 import records_pb2 as pb

# A record that becomes due lives at least this long, so that a waiting consumer can take it.
DELAYED_TTL_MS_MIN = 500


def delayed_copy(data: bytes) -> bytes:
    """Returns the serialized record with the delay that its header asks for, if that is positive.

    As in RabbitMQ, the time to live begins after the delay, and the header is negated so that a
    dead letter or a forwarded message is not delayed again.
    """
    record = pb.Record.FromString(data)
    header = next((one for one in record.headers if one.name == DELAY_HEADER), None)
    if header is None:
        return data
    delay_ms = min(stated_delay_ms(header), ADAPTED_TIME_MS_MAX)
    if delay_ms <= 0:
        return data
    header.type = pb.HEADER_TYPE_INT64
    header.value = (-delay_ms).to_bytes(8, signed=True)
    record.delay_ms = delay_ms
    if record.ttl_ms > 0:
        record.ttl_ms = min(delay_ms + max(record.ttl_ms, DELAYED_TTL_MS_MIN), ADAPTED_TIME_MS_MAX)
    return record.SerializeToString()


def stated_delay_ms(header: pb.Header) -> int:
    """Reads an integer, a float or digits. Returns 0 for any other value."""
    with suppress(ValueError, OverflowError, struct.error):
        if header.type == pb.HEADER_TYPE_INT64:
            return int(struct.unpack(">q", header.value)[0])
        if header.type == pb.HEADER_TYPE_DOUBLE:
            return int(struct.unpack(">d", header.value)[0])
        return int(float(header.value[:100]))
    return 0
