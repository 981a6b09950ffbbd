"""Defines the layout of frames, and encodes those that carry content."""

from __future__ import annotations

import struct

from cluster.buffers import VIEW_BYTES_MIN, Buffer

PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
METHOD_FRAME = 1
HEADER_FRAME = 2
BODY_FRAME = 3
HEARTBEAT_FRAME = 8
END_MARKER = 0xCE
FRAME_END = bytes([END_MARKER])
FRAME_HEAD = struct.Struct(">BHI")  # type, channel and payload size
FRAME_OVERHEAD = FRAME_HEAD.size + len(FRAME_END)
CONTENT_HEAD = struct.Struct(">HHQ")  # class, weight and body size
BASIC_CLASS = 60
HEARTBEAT = FRAME_HEAD.pack(HEARTBEAT_FRAME, 0, 0) + FRAME_END
# These layouts begin at the end octet of the previous frame.
_NEXT_HEADER = struct.Struct(">BBHIIQ")
_NEXT_BODY = struct.Struct(">BBHI")
_BASIC_WITHOUT_WEIGHT = BASIC_CLASS << 16
_HEADER_BYTES_MIN = CONTENT_HEAD.size + 2  # with the property flags


def whole_content(
    data: bytes, at: int, channel: int, size_max: int
) -> tuple[bytes, Buffer, int] | None:
    """Reads a header frame and one frame with the whole body, after the end marker at `at`.

    Returns the properties, the body and the offset of the next frame. For any other input it
    returns None, and the caller takes the frames one by one.
    """
    try:
        mark, kind, number, size, class_id, body_size = _NEXT_HEADER.unpack_from(data, at)
        if not (mark == END_MARKER and kind == HEADER_FRAME and number == channel):
            return None
        has_valid_sizes = _HEADER_BYTES_MIN <= size <= size_max and 0 < body_size <= size_max
        if class_id != _BASIC_WITHOUT_WEIGHT or not has_valid_sizes:
            return None
        header_end = at + FRAME_OVERHEAD + size
        body_start = header_end + FRAME_OVERHEAD
        body_end = body_start + body_size
        if _NEXT_BODY.unpack_from(data, header_end) != (END_MARKER, BODY_FRAME, channel, body_size):
            return None
        if data[body_end] != END_MARKER:
            return None
    except struct.error, IndexError:
        return None
    source = data if body_size < VIEW_BYTES_MIN else memoryview(data)
    return data[at + _NEXT_HEADER.size : header_end], source[body_start:body_end], body_end + 1


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return FRAME_HEAD.pack(kind, channel, len(payload)) + payload + FRAME_END


def content_frames(channel: int, properties: bytes, body: Buffer, frame_max: int) -> bytes:
    """Returns the header frame and the body frames. `properties` starts with the property flags."""
    parts: list[bytes | memoryview] = [
        frame(HEADER_FRAME, channel, CONTENT_HEAD.pack(BASIC_CLASS, 0, len(body)) + properties)
    ]
    step = frame_max - FRAME_OVERHEAD
    for start in range(0, len(body), step):
        piece = memoryview(body)[start : start + step]
        parts += FRAME_HEAD.pack(BODY_FRAME, channel, len(piece)), piece, FRAME_END
    return b"".join(parts)
