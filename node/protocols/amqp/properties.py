"""Splits and joins the properties of the basic class without changing their bytes."""

from __future__ import annotations

from enum import IntEnum

from node.protocols.amqp.options import FRAME_BYTES_MAX
from node.protocols.amqp.tables import MalformedTable


class BasicProperty(IntEnum):
    """Gives each property its flag. Properties are encoded from the highest flag down."""

    CONTENT_TYPE = 1 << 15
    CONTENT_ENCODING = 1 << 14
    HEADERS = 1 << 13
    DELIVERY_MODE = 1 << 12
    PRIORITY = 1 << 11
    CORRELATION_ID = 1 << 10
    REPLY_TO = 1 << 9
    EXPIRATION = 1 << 8
    MESSAGE_ID = 1 << 7
    TIMESTAMP = 1 << 6
    TYPE = 1 << 5
    USER_ID = 1 << 4
    APP_ID = 1 << 3
    CLUSTER_ID = 1 << 2


# Holds the bytes of each property that is present, without a length prefix.
type PropertyValues = dict[BasicProperty, bytes]

SHORT_STRING_BYTES_MAX = 255
CREATION_MS_MAX = 10**13  # in the year 2286
_MILLISECONDS_MIN = 10**11  # in 1973

# The rest of a header frame is for the other properties, which take less than 3 KiB.
_TABLE_BYTES_MAX = FRAME_BYTES_MAX - (3 << 10)
FIXED_SIZES = {
    BasicProperty.DELIVERY_MODE: 1,
    BasicProperty.PRIORITY: 1,
    BasicProperty.TIMESTAMP: 8,
}
# The other properties are short strings, whose length prefix has one byte.
_PREFIX_SIZES = {BasicProperty.HEADERS: 4, **dict.fromkeys(FIXED_SIZES, 0)}
# Lists the flag, the size of the length prefix and the fixed size of each property.
_LAYOUT = [(flag, _PREFIX_SIZES.get(flag, 1), FIXED_SIZES.get(flag, 0)) for flag in BasicProperty]


def creation_time_ms(timestamp: bytes) -> int | None:
    """Returns the time that the timestamp property means, or None if it is not plausible.

    AMQP specifies seconds, but RabbitMQ does not look at the value, and so many publishers send
    milliseconds. A record that is dated far ahead would be the result of every search by time.
    """
    value = int.from_bytes(timestamp)
    if value * 1000 < CREATION_MS_MAX:
        return value * 1000
    return value if _MILLISECONDS_MIN <= value < CREATION_MS_MAX else None


def split_properties(raw: bytes) -> PropertyValues:
    """Takes the property flags and the property list of a content header. Raises MalformedTable."""
    flags = int.from_bytes(raw[:2])
    at = 2
    if flags & 0b11:
        raise MalformedTable("the basic class has no such property")
    values = {}
    for flag, prefix_size, fixed_size in _LAYOUT:
        if flags & flag:
            start = at + prefix_size
            at = start + (fixed_size or int.from_bytes(raw[at:start]))
            values[flag] = raw[start:at]
    if at != len(raw):
        raise MalformedTable("the properties do not match their flags")
    return values


def within_frame(fields: list[bytes]) -> bytes:
    """Omits the fields that do not fit, because properties cannot span frames."""
    room = _TABLE_BYTES_MAX
    kept = []
    for field in fields:
        if len(field) <= room:
            room -= len(field)
            kept.append(field)
    return b"".join(kept)


def join_properties(values: PropertyValues) -> bytes:
    """Reverses `split_properties`."""
    parts = [sum(values).to_bytes(2)]
    for flag, prefix_size, _ in _LAYOUT:
        if (value := values.get(flag)) is not None:
            parts.append(len(value).to_bytes(prefix_size) + value if prefix_size else value)
    return b"".join(parts)
