"""Splits the received bytes of a connection into frames, and hands them to their channels.

A frame has a head with its type, channel and payload size, then the payload, then an end marker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from cluster.buffers import VIEW_BYTES_MIN
from node.base.counters import ProtocolCounters
from node.protocols.amqp.channel import PUBLISH, AmqpChannel
from node.protocols.amqp.errors import frame_error
from node.protocols.amqp.frames import (
    BODY_FRAME,
    END_MARKER,
    FRAME_HEAD,
    FRAME_OVERHEAD,
    HEADER_FRAME,
    HEARTBEAT_FRAME,
    METHOD_FRAME,
    PROTOCOL_HEADER,
    whole_content,
)
from node.protocols.connection.intake import FrameBuffer, Intake

LOGIN_FRAME_BYTES_MAX = 32 << 10
# After this many frames, a connection lets others have a turn. The count spans reads, because an
# event loop may read a socket many times in a row. Tables take long to decode and count more.
_FRAMES_PER_TURN = 1_024
_TABLE_BYTES_PER_FRAME = 64
_KINDS = (METHOD_FRAME, HEADER_FRAME, BODY_FRAME, HEARTBEAT_FRAME)


class FrameInput(FrameBuffer):
    """Keeps the bytes that have not been taken. Frames without a channel go to `take_other`."""

    def __init__(
        self, take_other: Callable[[int, int, bytes], None], counted: ProtocolCounters
    ) -> None:
        super().__init__()
        self.channels: dict[int, AmqpChannel] = {}
        # Like RabbitMQ, this tolerates clients that apply frame_max to the payload alone.
        self.payload_bytes_max = LOGIN_FRAME_BYTES_MAX
        self._take_other = take_other
        self._requests = counted.requests
        self._frames_left = _FRAMES_PER_TURN

    def protocol_header(self) -> bytes | None:
        """Takes the first bytes of the connection, if they have arrived."""
        data = self._data + self._later
        size = len(PROTOCOL_HEADER)
        if len(data) < size:
            return None
        self._data = data[size:]
        self._later = bytearray()
        return data[:size]

    def _take_frames(self, data: bytes, at: int, intake: Intake) -> tuple[int, bool]:
        channels = self.channels
        unpack = FRAME_HEAD.unpack_from
        end = len(data)
        published = 0
        frames_left = self._frames_left
        while at < end and frames_left > 0 and not intake.is_stopped:
            start = at + FRAME_HEAD.size
            if start > end:
                self._needed = FRAME_HEAD.size
                break
            kind, number, size = unpack(data, at)
            size_max = self.payload_bytes_max
            stop = start + size
            if kind not in _KINDS:
                raise frame_error(f"type {kind}: unknown_frame")
            if size > size_max:
                raise frame_error(f"type {kind}: frame_too_large, {size} > {size_max}")
            if stop >= end:
                self._needed = size + FRAME_OVERHEAD
                break
            frames_left -= 1
            if size < VIEW_BYTES_MIN or kind != BODY_FRAME:
                payload = data[start:stop]
            else:  # A body is only joined into a record, so it need not be copied before.
                payload = cast("bytes", memoryview(data)[start:stop])
            channel = channels.get(number)
            is_publish = kind == METHOD_FRAME and payload.startswith(PUBLISH)
            if is_publish and channel is not None and channel.is_direct:
                # Usually, the header frame and the only body frame have arrived too.
                content = whole_content(data, stop, number, size_max)
                if content is not None:
                    properties, body, at = content
                    published += 1
                    frames_left -= len(properties) // _TABLE_BYTES_PER_FRAME
                    channel.publish(payload, properties, body)
                    continue
            if data[stop] != END_MARKER:
                raise frame_error(f"type {kind}: invalid_frame_end_marker {data[stop]}")
            at = stop + 1
            if channel is None or kind == HEARTBEAT_FRAME:
                self._take_other(kind, number, payload)
            else:
                channel.take(kind, payload)
            if kind != BODY_FRAME:
                frames_left -= size // _TABLE_BYTES_PER_FRAME
        if published:
            self._requests["basic.publish"] = self._requests.get("basic.publish", 0) + published
        self._frames_left = frames_left if frames_left > 0 else _FRAMES_PER_TURN
        return at, frames_left <= 0
