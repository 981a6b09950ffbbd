"""Assembles a published message whose frames do not arrive together."""

from __future__ import annotations

from cluster.buffers import VIEW_BYTES_MIN, Buffer
from node.protocols.amqp.errors import AmqpError, ReplyCode, frame_error
from node.protocols.amqp.frames import BASIC_CLASS, BODY_FRAME, CONTENT_HEAD, HEADER_FRAME
from node.protocols.amqp.options import MESSAGE_BYTES_MAX

_PROPERTY_FLAGS_BYTES = 2


class PartialMessage:
    """Holds the frames so far. The body of a message above the size limit is only counted."""

    __slots__ = ("body", "body_size", "held_bytes", "method", "missing_bytes", "properties")

    def __init__(self, method: bytes) -> None:
        self.method = method
        self.properties = b""
        self.body: bytes | bytearray = bytearray()
        self.body_size = 0
        self.missing_bytes = 0
        self.held_bytes = len(method)

    @property
    def is_too_large(self) -> bool:
        return self.body_size > MESSAGE_BYTES_MAX

    def whole_body(self) -> Buffer:
        """A large body is not copied, because it is only joined into a record or frames."""
        return bytes(self.body) if self.body_size < VIEW_BYTES_MIN else memoryview(self.body)

    def add(self, kind: int, payload: bytes) -> None:
        """Takes the next frame of the channel. Raises AmqpError."""
        if not self.properties:
            self._add_header(kind, payload)
        elif kind != BODY_FRAME:
            raise unexpected_frame("expected content body, got non content body frame instead")
        elif len(payload) > self.missing_bytes:
            raise frame_error("content body frame exceeds remaining content size")
        else:
            self.missing_bytes -= len(payload)
            if self.is_too_large:
                return
            if len(payload) == self.body_size:
                self.body = payload
            else:
                self.body += payload
        self.held_bytes += len(payload)

    def _add_header(self, kind: int, payload: bytes) -> None:
        expected = f"expected content header for class {BASIC_CLASS}"
        if kind != HEADER_FRAME:
            raise unexpected_frame(f"{expected}, got non content header frame instead")
        if len(payload) < CONTENT_HEAD.size + _PROPERTY_FLAGS_BYTES:
            raise frame_error("a content header is truncated")
        class_id, weight, size = CONTENT_HEAD.unpack_from(payload)
        if class_id != BASIC_CLASS or weight:
            raise unexpected_frame(f"{expected}, got one for class {class_id} instead")
        self.properties = payload[CONTENT_HEAD.size :]
        self.body_size = self.missing_bytes = size


def unexpected_frame(text: str) -> AmqpError:
    return AmqpError(ReplyCode.UNEXPECTED_FRAME, text)
