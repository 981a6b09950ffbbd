"""Splits input into frames, and reads and writes the frames that accompany every message.

Transfers and dispositions begin with numbers that change, and end with fields that rarely do. A
regular expression reads the former, and the general decoder's result for the latter is cached.

The patterns and literals use these format codes (see `codec`):

    00 53 NN     the descriptor of the performative with the code NN
    c0, d0       a list, whose size and count have one byte or four bytes each
    40, 41, 42   null, true and false
    43, 52, 70   an unsigned integer of zero bytes, one byte or four bytes
    a0           a binary with a size of one byte
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache

from node.protocols.amqp.frame_input import LOGIN_FRAME_BYTES_MAX
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import compound, decode
from node.protocols.amqp10.composites import Composite, composite_of
from node.protocols.amqp10.errors import Condition, ConnectionFailure
from node.protocols.connection.intake import FrameBuffer, Intake

AMQP_HEADER = b"AMQP\x00\x01\x00\x00"
SASL_HEADER = b"AMQP\x03\x01\x00\x00"
HEADER_BYTES = 8  # of a protocol header, and of a frame's
AMQP_FRAME = 0
SASL_FRAME = 1
FRAME_BYTES_MIN = 512
# A connection lets others have a turn when `WORK.values` has grown by this much.
WORK_PER_TURN = 8_192
WORK_PER_FRAME = 8

_HEAD = struct.Struct(">IBBH")  # size, data offset, type and channel
_TRANSFER = struct.Struct(">I2sH7sIcI2sIcBB")  # See `transfer_frame`.
_DISPOSITION = struct.Struct(">BcIcIB")  # role, first and last id with their codes, and settled
_ACCEPTED = b"\x00\x53\x24\x45"  # the descriptor of that outcome, and an empty list
TRANSFER_BYTES = _TRANSFER.size
_FALSE = 0x42  # The code of true is one less, so `_FALSE - flag` encodes a boolean.

# The group of a number has its bytes without the format code. That of a list has its size, in
# the one byte that a short list needs, and then its count.
_UINT = rb"[\x43\x52\x70]((?<=\x52).|(?<=\x70)....|(?<=\x43))"
_OPTIONAL_UINT = rb"(?:\x40|" + _UINT + rb")"
_OPTIONAL_FLAG = rb"(?:(\x41)|[\x40\x42])"
_LIST = rb"(?:\xc0|\xd0\0\0\0)((?<=\xc0)..|(?<=\0).\0\0\0.)"
# The handle, the delivery id, and the format code of the tag.
_TRANSFER_START = re.compile(rb"\0\x53\x14" + _LIST + 2 * _UINT + rb"\xa0", re.DOTALL).match
# The role (true for a receiver), the first id and the last.
_DISPOSITION_START = re.compile(
    rb"\0\x53\x15" + _LIST + rb"\x41" + _UINT + _OPTIONAL_UINT, re.DOTALL
).match
_WHOLE_FLOW = re.compile(
    rb"\0\x53\x13" + _LIST + 7 * _UINT + rb"(%b)?(%b)?(%b)?(\x40)?"
    % (_OPTIONAL_UINT, _OPTIONAL_FLAG, _OPTIONAL_FLAG),
    re.DOTALL,
).fullmatch  # fmt: skip
# By a list's format code, the bytes of a performative that precede those counted in its size.
# That code is `body[3]`, after the descriptor.
_LIST_HEAD_BYTES = {0xC0: 5, 0xD0: 8}
_CACHED_BYTES_MAX = 64
_CACHED_VALUES_MAX = 100
_number = int.from_bytes


class FrameInput(FrameBuffer):
    """Passes the type, channel and body of each frame to `take_frame`, until that returns False."""

    def __init__(
        self, take_header: Callable[[bytes], None], take_frame: Callable[[int, int, bytes], bool]
    ) -> None:
        super().__init__()
        self.expects_header = True
        self.frame_bytes_max = LOGIN_FRAME_BYTES_MAX
        self._take_header = take_header
        self._take_frame = take_frame

    def _take_frames(self, data: bytes, at: int, intake: Intake) -> tuple[int, bool]:
        end = len(data)
        while at + HEADER_BYTES <= end:
            if self.expects_header:
                self.expects_header = False
                self._take_header(data[at : at + HEADER_BYTES])
                return at + HEADER_BYTES, True
            # The offset of the body is in units of four bytes.
            size, offset, kind, channel = _HEAD.unpack_from(data, at)
            if size > self.frame_bytes_max:
                raise framing_error(f"a frame has {size} bytes, more than {self.frame_bytes_max}")
            if not HEADER_BYTES <= 4 * offset <= size:
                raise framing_error(f"a frame of {size} bytes has the data offset {offset}")
            if at + size > end:
                self._needed = size
                return at, False
            body = data[at + 4 * offset : at + size]
            at += size
            if not self._take_frame(kind, channel, body) or intake.is_stopped:
                return at, True
        self._needed = HEADER_BYTES
        return at, False


def framing_error(text: str) -> ConnectionFailure:
    return ConnectionFailure(Condition.FRAMING_ERROR, text)


def serial_distance(start: int, end: int) -> int:
    """Returns how far `end` is after `start`, for numbers that wrap at 32 bits (RFC 1982)."""
    return ((end - start + (1 << 31)) & p.UINT_MAX) - (1 << 31)


# --- reading; None means that the frame needs the general decoder


def quick_transfer(body: bytes) -> tuple[int, int, bytes, p.Transfer, bytes] | None:
    """Returns the handle, the delivery's id and tag, the other fields, and the payload."""
    if (match := _TRANSFER_START(body)) is None:
        return None
    size_and_count, handle, delivery = match.groups()
    field_count = size_and_count[-1]
    end = _LIST_HEAD_BYTES[body[3]] + size_and_count[0]
    tag_at = match.end() + 1
    if not tag_at <= end <= len(body) or field_count < 3:
        return None
    rest_at = tag_at + body[tag_at - 1]
    if not 0 <= end - rest_at <= _CACHED_BYTES_MAX:
        return None
    rest = _transfer_ending(field_count, body[rest_at:end])
    return _number(handle), _number(delivery), body[tag_at:rest_at], rest, body[end:]


def quick_disposition(body: bytes) -> tuple[int, int, p.Disposition] | None:
    """Returns the first and the last id of a receiver's disposition, and the other fields."""
    if (match := _DISPOSITION_START(body)) is None:
        return None
    size_and_count, first, last = match.groups()
    field_count = size_and_count[-1]
    end = _LIST_HEAD_BYTES[body[3]] + size_and_count[0]
    if end != len(body) or end > _CACHED_BYTES_MAX or field_count < 3:
        return None
    rest = _disposition_ending(field_count, body[match.end() :])
    return _number(first), _number(first if last is None else last), rest


def quick_flow(body: bytes) -> p.Flow | None:
    """Reads a flow of a link that has no properties."""
    if (match := _WHOLE_FLOW(body)) is None:
        return None
    size_and_count, *numbers = match.groups()[:8]
    if len(body) != _LIST_HEAD_BYTES[body[3]] + size_and_count[0]:
        return None
    # Four optional fields follow the seven numbers. Only trailing ones may be missing.
    optional = match.group(9, 11, 13, 15)  # `available`, `drain`, `echo` and null properties
    optional_count = size_and_count[-1] - 7
    if optional_count != 4 - optional.count(None) or None in optional[:optional_count]:
        return None
    available, drain, echo = match.group(10, 12, 14)  # their values, or None if null or false
    return p.Flow(
        next_incoming_id=_number(numbers[0]),
        incoming_window=_number(numbers[1]),
        next_outgoing_id=_number(numbers[2]),
        outgoing_window=_number(numbers[3]),
        handle=_number(numbers[4]),
        delivery_count=_number(numbers[5]),
        link_credit=_number(numbers[6]),
        available=None if available is None else _number(available),
        drain=drain is not None,
        echo=echo is not None,
    )


@lru_cache(maxsize=256)
def _transfer_ending(count: int, fields: bytes) -> p.Transfer:
    """Decodes the last fields of a transfer, with placeholders for its handle, id and tag."""
    transfer = _decoded(p.Transfer.CODE, count, b"\x43\x40\x40" + fields)
    assert isinstance(transfer, p.Transfer)
    return transfer


@lru_cache(maxsize=256)
def _disposition_ending(count: int, fields: bytes) -> p.Disposition:
    """Decodes the last fields of a receiver's disposition, with placeholders for its ids."""
    disposition = _decoded(p.Disposition.CODE, count, b"\x41\x43\x40" + fields)
    assert isinstance(disposition, p.Disposition)
    return disposition


def _decoded(code: int, count: int, fields: bytes) -> Composite:
    return composite_of(decode(_performative(code, count, fields), _CACHED_VALUES_MAX))


# --- writing


def frame(channel: int, body: bytes, kind: int = AMQP_FRAME) -> bytes:
    return _HEAD.pack(HEADER_BYTES + len(body), 2, kind, channel) + body


def transfer_frame(
    channel: int, handle: int, delivery: int, is_settled: bool, has_more: bool, payload: bytes
) -> bytes:
    """Uses the delivery's id as its tag too."""
    head = _TRANSFER.pack(
        TRANSFER_BYTES + len(payload), b"\x02\x00", channel,  # the frame's header
        b"\x00\x53\x14\xc0\x14\x06\x70", handle,  # a transfer with 6 fields in 20 bytes
        b"\x70", delivery,  # the id
        b"\xa0\x04", delivery,  # the tag
        b"\x43", _FALSE - is_settled, _FALSE - has_more,  # message format 0, and the flags
    )  # fmt: skip
    return head + payload


def dispositions(
    role: bool, deliveries: Iterable[int], is_settled: bool, state: p.DeliveryState
) -> Iterator[bytes]:
    """Yields a frame body for each range of consecutive ids."""
    encoded = _ACCEPTED if state is p.ACCEPTED else state.encode()
    for first, last in _ranges(deliveries):
        head = _DISPOSITION.pack(_FALSE - role, b"\x70", first, b"\x70", last, _FALSE - is_settled)
        yield _performative(p.Disposition.CODE, 5, head + encoded)


def _ranges(numbers: Iterable[int]) -> Iterator[tuple[int, int]]:
    first: int | None = None
    last = 0
    for number in numbers:
        if first is None:
            first = number
        elif number != last + 1:
            yield first, last
            first = number
        last = number
    if first is not None:
        yield first, last


def _performative(code: int, count: int, fields: bytes) -> bytes:
    return b"\x00\x53%c%b" % (code, compound(list, count, fields))
