"""Reads messages and acknowledgements, and writes dispatches, without the general codec.

The frames of one producer or consumer begin with the same identifiers. Such a head is decoded
once, and afterwards recognized by its bytes.

This is the hot path, so it works with byte offsets. `WireMessage`, `MessageDispatch` and
`MessageAck` in `commands` list the fields in wire order.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import NamedTuple

from node.base.work.steps import Steps
from node.protocols.activemq.destinations.destination import Destination
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.addresses import destination_bytes, destination_of
from node.protocols.activemq.openwire.bodies import (
    BODY_TYPES,
    content_of,
    is_compressed_body,
    is_slow_text,
    text_pieces,
)
from node.protocols.activemq.openwire.command_codec import (
    decode_frame,
    read_nested,
    read_throwable,
    write_nested,
)
from node.protocols.activemq.openwire.encoding import (
    INT,
    LONG,
    NULL,
    WireReader,
    write_byte_array,
    write_text,
)
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.primitive_maps import map_pieces

COMMAND_HEAD = Struct(">xi?")  # the type, the command's id, and whether it wants a response
_HEAD_AT = COMMAND_HEAD.size
_HEADS_MAX = 128
_HEAD_BYTES_MAX = 1_024
_HEAD_SIZES_MAX = 4
_DELIVERY = Struct(">?qb")  # persistence, expiration and priority
_LONG_MAX = (1 << 63) - 1
_ID_START = b"\x01\x6e"  # "not null", and the type of MessageId
_PRODUCER_START = b"\x01\x7b\x01"  # "not null", the type of ProducerId, and "has a connection"
_WIRE_TYPES = {body_type: bytes([1, number]) for number, body_type in BODY_TYPES.items()}
# The fields from `structure` on have this size if none of them is present, and most never are.
_PLAIN_TAIL_BYTES = 37
_PLAIN_TAIL = Struct(">H?4xB8xB2xB17x")
# No original transaction, group id, group sequence or correlation id.
_NO_GROUP_OR_CORRELATION = bytes(7)
_NO_COMMAND = bytes(5)  # no command id, and no response wanted
_NO_PATH_OR_ARRIVAL = bytes(9)
_AFTER_USER = bytes(19)  # the fields from `came_over_bridge` to `broker_out_ms`
_SINGLE_ACK_END = Struct(">qix")  # the tag, the count, and no poison cause
_DISPATCH_HEAD = Struct(">ib5x")  # the size, the type, and _NO_COMMAND
_COPIED_BYTES_MAX = 1 << 20  # A larger frame is copied in two steps.


class HeadCache[H]:
    """Remembers decoded heads. No head is the beginning of another, so equal bytes suffice."""

    def __init__(self, decode: Callable[[WireReader], H]) -> None:
        self._decode = decode
        self._heads: dict[bytes, H] = {}
        self._ends: list[int] = []  # the offsets at which recent heads have ended

    def read(self, frame: bytes) -> tuple[H, int]:
        """Returns the head and where it ends. Raises MalformedFrame."""
        for end in self._ends:
            head = self._heads.get(frame[_HEAD_AT:end])
            if head is not None and end <= len(frame):
                return head, end
        reader = WireReader(frame, _HEAD_AT)
        head = self._decode(reader)
        end = reader.at
        if end <= _HEAD_BYTES_MAX:
            if len(self._heads) >= _HEADS_MAX:
                self._heads.clear()
            self._heads[frame[_HEAD_AT:end]] = head
            if end not in self._ends:
                self._ends = [end, *self._ends[: _HEAD_SIZES_MAX - 1]]
        return head, end


# --- messages


class MessageHead(NamedTuple):
    producer: c.ProducerId | None
    destination: Destination | None
    transaction: c.TransactionId | None
    original_destination: Destination | None
    id_prefix: str


def read_message_head(reader: WireReader) -> MessageHead:
    """Reads up to the sequence number of the message id."""
    producer = read_nested(reader, c.ProducerId)
    destination = destination_of(read_nested(reader, c.WireDestination))
    transaction = read_nested(reader, c.TransactionId)
    original = destination_of(read_nested(reader, c.WireDestination))
    if reader.take(2) != _ID_START:
        raise MalformedFrame("a message has no id")
    reader.text()
    if (origin := read_nested(reader, c.ProducerId)) is None:
        raise MalformedFrame("a message id has no producer")
    prefix = f"{origin.connection}:{origin.session}:{origin.value}:"
    return MessageHead(producer, destination, transaction, original, prefix)


class EncodedMessage(NamedTuple):
    """Holds a message whose body and properties have yet to be decoded; see message_content.py."""

    unfinished: Message  # has only its headers so far
    content: bytes | None
    properties: bytes | None
    is_compressed: bool  # applies to the content


def read_message(
    frame: bytes, head: MessageHead, at: int, destination: Destination
) -> EncodedMessage:
    """Reads the fields after the head, which ends at `at`. Raises MalformedFrame."""
    message = Message(destination, None, BODY_TYPES[frame[0]])
    message.original_destination = head.original_destination
    reader = WireReader(frame, at + 16)  # after the id's `sequence` and `broker_sequence`
    try:
        message.message_id = f"{head.id_prefix}{LONG.unpack_from(frame, at)[0]}"
        if frame.startswith(_NO_GROUP_OR_CORRELATION, reader.at):
            at = reader.at + 7
        else:
            read_nested(reader, c.TransactionId)
            message.group_id = reader.text()
            message.group_sequence = reader.number(INT)
            message.correlation_id = reader.text()
            at = reader.at
        delivery = _DELIVERY.unpack_from(frame, at)
        message.is_persistent, message.expires_at_ms, message.priority = delivery
        at += _DELIVERY.size
        if frame[at]:
            reader.at = at
            message.reply_to = destination_of(read_nested(reader, c.WireDestination))
            at = reader.at
        else:
            at += 1
        (message.timestamp_ms,) = LONG.unpack_from(frame, at)
        reader.at = at + 9  # after the timestamp, and the byte that says whether a type follows
        if frame[at + 8]:
            message.type = reader.utf()
    except struct.error, IndexError:
        raise MalformedFrame("a message ends early") from None
    content = reader.byte_array()
    properties = reader.byte_array()
    if len(frame) - reader.at == _PLAIN_TAIL_BYTES:
        nested, is_compressed, path, user, cluster = _PLAIN_TAIL.unpack_from(frame, reader.at)
        if not (nested or path or user or cluster):
            return EncodedMessage(message, content, properties, is_compressed)
    whole = decode_frame(frame)
    assert isinstance(whole, c.WireMessage)
    message.user_id = whole.user_id
    return EncodedMessage(message, content, properties, whole.is_compressed)


# --- dispatches


def wire_identity(message_id: str, tag: int) -> tuple[bytes, bytes]:
    """Returns the text of a MessageId, and its producer and sequence, all encoded.

    A client that fails over rejects a second message with the same producer and sequence. An id
    from another protocol need not be unique, so it is only shown, and the tag identifies it.
    """
    prefix, _, sequence = message_id.rpartition(":")
    producer = _producer_bytes(prefix) if len(prefix) <= _HEAD_BYTES_MAX else None
    if producer is not None and (number := _long_of(sequence)) is not None:
        return NULL, producer + LONG.pack(number)
    return write_text(message_id), write_nested(c.ProducerId("quorumq", tag)) + LONG.pack(1)


@lru_cache(maxsize=1_024)
def _producer_bytes(prefix: str) -> bytes | None:
    connection, *numbers = prefix.rsplit(":", 2)
    if len(numbers) < 2:
        return None
    session, value = map(_long_of, numbers)
    if session is None or value is None:
        return None
    return write_nested(c.ProducerId(connection, value, session))


def _long_of(text: str) -> int | None:
    """Accepts only what the client would print in the same way."""
    if len(text) > 19 or not text.isdecimal():
        return None
    number = int(text)
    is_canonical = text.isascii() and (text[0] != "0" or text == "0")
    return number if is_canonical and number <= _LONG_MAX else None


def dispatch_steps(
    consumer: bytes,
    message: Message,
    message_id: tuple[bytes, bytes],
    tag: int,
    redeliveries: int,
    is_first_of_group: bool = False,
    structure: bytes = NULL,
) -> Steps[bytes]:
    """Takes the encoded ConsumerId. The tag becomes the broker's sequence number in the id."""
    destination = destination_bytes(message.destination)
    if is_slow_text(message):
        content = _byte_array((yield from text_pieces(message)))
    else:
        content = [write_byte_array(content_of(message))]
    properties = [NULL]
    if message.properties:
        properties = _byte_array((yield from map_pieces(message.properties)))
    text, identity = message_id
    count = INT.pack(redeliveries)
    original = message.original_destination
    reply_to = message.reply_to
    rest = b"".join(
        (
            consumer,
            destination,
            _WIRE_TYPES[message.body_type],
            _NO_COMMAND,
            identity[:-8],  # the producer, without the sequence
            destination,
            NULL,  # the transaction
            NULL if original is None else destination_bytes(original),
            _ID_START,
            text,
            identity,
            LONG.pack(tag),
            NULL,  # the original transaction
            NULL if message.group_id is None else write_text(message.group_id),
            INT.pack(message.group_sequence),
            NULL if message.correlation_id is None else write_text(message.correlation_id),
            _DELIVERY.pack(message.is_persistent, message.expires_at_ms, message.priority),
            NULL if reply_to is None else destination_bytes(reply_to),
            LONG.pack(message.timestamp_ms),
            NULL if message.type is None else write_text(message.type),
            *content,
            *properties,
            structure,
            # No target consumer, and then `is_compressed`.
            b"\0\1" if message.extra and is_compressed_body(message) else b"\0\0",
            count,
            _NO_PATH_OR_ARRIVAL,
            NULL if message.user_id is None else write_text(message.user_id),
            _AFTER_USER,
            b"\1" if is_first_of_group else NULL,
            count,
        )
    )
    if len(rest) > _COPIED_BYTES_MAX:
        yield
    return _DISPATCH_HEAD.pack(len(rest) + 6, c.MessageDispatch.TYPE) + rest


def _byte_array(pieces: list[bytes]) -> list[bytes]:
    return [b"\1", INT.pack(sum(map(len, pieces))), *pieces]


# --- acknowledgements


class AckHead(NamedTuple):
    transaction: c.TransactionId | None
    consumer: c.ConsumerId | None


# This holds a message's tag, and its producer and sequence as `wire_identity` encodes them.
MessageRef = tuple[int, bytes]


def read_ack_head(reader: WireReader) -> AckHead:
    read_nested(reader, c.WireDestination)
    return AckHead(read_nested(reader, c.TransactionId), read_nested(reader, c.ConsumerId))


def ack_ending(tag: int, identity: bytes) -> bytes:
    """Returns the last bytes of an acknowledgement of this message alone."""
    return identity + _SINGLE_ACK_END.pack(tag, 1)


def read_ack(frame: bytes, at: int) -> tuple[int, MessageRef | None, MessageRef | None, int, str]:
    """Returns the type, the first and last message, their count, and the cause of a poisoning.

    Raises MalformedFrame.
    """
    try:
        ack_type = frame[at]
        first, at = _read_reference(frame, at + 1)
        last, at = _read_reference(frame, at)
        (count,) = INT.unpack_from(frame, at)
        has_cause = frame[at + 4]
    except struct.error, IndexError:
        raise MalformedFrame("an acknowledgement ends early") from None
    cause = read_throwable(WireReader(frame, at + 4)) if has_cause else None
    return ack_type, first, last, count, f"{cause.class_name}: {cause.message}" if cause else ""


def _read_reference(frame: bytes, at: int) -> tuple[MessageRef | None, int]:
    """Reads a nullable MessageId. Returns its tag and identity, and the offset after it."""
    if not frame[at]:
        return None, at + 1
    start = at + 3  # after "not null", the type, and the byte that says whether a text follows
    if frame[at + 2]:
        text_size = frame[start] << 8 | frame[start + 1]
        start += 2 + text_size
    if frame[at + 1] != c.MessageId.TYPE or not frame.startswith(_PRODUCER_START, start):
        raise MalformedFrame("an acknowledgement has an invalid message id")
    connection_size = frame[start + 3] << 8 | frame[start + 4]
    # The identity is _PRODUCER_START, that size, the connection id, and three longs.
    end = start + 5 + connection_size + 3 * 8
    return (LONG.unpack_from(frame, end)[0], frame[start:end]), end + 8
