"""Reads the message group that a record names, which any queue keeps with one consumer."""

from __future__ import annotations

from quorumq.v1.records_pb2 import Record

JMS_PROTOCOL = b"\x05"  # This begins the protocol data of a record from JMS or STOMP.
GROUP_HEADER = "JMSXGroupID"
GROUP_HEADER_BYTES = GROUP_HEADER.encode()
# This bit of Append.features is absent if no record of the batch names a group. Only leaders read
# it, so it needs no machine version.
GROUPED = 1 << 41


def named_group(record: Record) -> bytes | None:
    """Returns the header JMSXGroupID, or else the key in which JMS and STOMP store that field."""
    for header in record.headers[:]:  # A repeated field ends its iteration with a slow exception.
        if header.name == GROUP_HEADER and header.HasField("value"):
            return header.value
    is_jms = record.HasField("key") and record.protocol_data[:1] == JMS_PROTOCOL
    return record.key if is_jms else None


def group_of(record: Record, *, by_key: bool) -> bytes | None:
    """Returns the record's group. With `by_key`, the key of one that names none is its group."""
    group = named_group(record)
    return record.key if group is None and by_key and record.HasField("key") else group


def ordering_key(record: Record) -> bytes | None:
    """Returns the key, or else the named group, by which a record is partitioned and ordered."""
    return record.key if record.HasField("key") else named_group(record)
