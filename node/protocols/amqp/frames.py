"""Defines the layout of frames, and encodes those that carry content."""

from __future__ import annotations

import struct

PROTOCOL_HEADER = b"AMQP\x00\x00\x09\x01"
METHOD_FRAME, HEADER_FRAME, BODY_FRAME, HEARTBEAT_FRAME = 1, 2, 3, 8
FRAME_END = b"\xce"
FRAME_HEAD = struct.Struct(">BHI")  # type, channel and payload size
FRAME_OVERHEAD = FRAME_HEAD.size + len(FRAME_END)
CONTENT_HEAD = struct.Struct(">HHQ")  # class, weight and body size
BASIC_CLASS = 60
HEARTBEAT = FRAME_HEAD.pack(HEARTBEAT_FRAME, 0, 0) + FRAME_END


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return FRAME_HEAD.pack(kind, channel, len(payload)) + payload + FRAME_END


def content_frames(channel: int, properties: bytes, body: bytes, frame_max: int) -> bytes:
    """Returns the header frame and the body frames. `properties` starts with the property flags."""
    parts = [
        frame(HEADER_FRAME, channel, CONTENT_HEAD.pack(BASIC_CLASS, 0, len(body)) + properties)
    ]
    step = frame_max - FRAME_OVERHEAD
    for start in range(0, len(body), step):
        piece = body[start : start + step]
        parts += FRAME_HEAD.pack(BODY_FRAME, channel, len(piece)), piece, FRAME_END
    return b"".join(parts)
