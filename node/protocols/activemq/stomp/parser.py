"""Splits the bytes that a client sends into STOMP frames.

A frame is a command line, header lines, an empty line, the body and a NUL byte. With a
`content-length` header, the body may itself contain NUL.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from node.protocols.activemq.stomp.frames import FatalError, Frame, Version, quoted

HEAD_BYTES_MAX = 128 << 10  # The head is the command and the headers.
HEADERS_MAX = 1_000
BODY_BYTES_MAX = 16 << 20
# This replaces both sizes until the client has logged in.
LOGIN_BYTES_MAX = 32 << 10

_COMMANDS = {
    **{name: name for name in ("CONNECT", "STOMP", "DISCONNECT", "SEND", "ACK", "NACK")},
    **{name: name for name in ("SUBSCRIBE", "UNSUBSCRIBE", "BEGIN", "COMMIT", "ABORT")},
    "SUB": "SUBSCRIBE",  # ActiveMQ accepts these abbreviations.
    "UNSUB": "UNSUBSCRIBE",
}
_GAP = re.compile(rb"[\r\n \t\0]*")  # Heartbeats and padding separate frames.
_GAP_BYTE_MAX = ord(" ")  # Comparing with this spares most frames the regular expression.
_HEAD_END = re.compile(rb"\n\r?\n|\0")
_LENGTH = re.compile(r"\s*\+?([0-9]{1,18})\s*")


class FrameParser:
    """Examines each byte a bounded number of times, however the input is divided into reads.

    It alternates between two states. While `_frame` is None, the buffer begins with a head.
    Otherwise that frame's head has been removed, and the buffer begins with its body.
    """

    def __init__(self, commands: Mapping[str, str] = _COMMANDS) -> None:
        self._commands = commands
        self.version = Version.V1_0
        self.is_trusted = False  # Set after the login, which lifts LOGIN_BYTES_MAX.
        self.body_end = b"\0"  # of a frame without content-length
        self._buffer = bytearray()
        self._scanned = 0  # The search for the end of the head or body continues here.
        self._frame: Frame | None = None  # the frame whose head is parsed and whose body is due
        self.body_length: int | None = None  # This is set if that frame has announced it.

    @property
    def size(self) -> int:
        return len(self._buffer) + (self._frame.size if self._frame else 0)

    @property
    def has_partial_body(self) -> bool:
        return self._frame is not None

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def clear(self) -> None:
        self._buffer = bytearray()
        self._scanned = 0
        self._frame = None
        self.body_length = None

    def next_frame(self) -> Frame | None:
        """Returns None if the next frame is incomplete.

        Raises FatalError, after which the rest of the input has no meaning.
        """
        if (frame := self._frame or self._take_head()) is None:
            return None
        buffer = self._buffer
        end = self.body_length
        if end is None:
            limit = self._body_bytes_max()
            end = buffer.find(self.body_end, self._scanned, limit + len(self.body_end))
            if end < 0:
                if len(buffer) > limit:
                    raise FatalError(f"the body of a frame exceeds the limit of {limit} bytes")
                # The terminator may span two reads.
                self._scanned = max(len(buffer) + 1 - len(self.body_end), 0)
                return None
        elif len(buffer) <= end:
            return None
        elif buffer[end] != 0:
            raise FatalError("the body is not followed by NUL after content-length bytes")
        # The memoryview saves one copy of a large body.
        frame.body = bytes(buffer[:end] if end < HEAD_BYTES_MAX else memoryview(buffer)[:end])
        frame.size += end + 1
        del buffer[: end + 1]
        self._scanned = 0
        self._frame = None
        self.body_length = None
        return frame

    def skip_to(self, mark: bytes) -> bytes | None:
        """Between two frames, removes and returns whatever precedes the next head with `mark`.

        Returns None until that head arrives. Raises FatalError.
        """
        buffer = self._buffer
        found = buffer.find(mark, self._scanned)
        if found < 0:
            if len(buffer) > BODY_BYTES_MAX:
                raise FatalError(f"the body of a frame exceeds the limit of {BODY_BYTES_MAX} bytes")
            self._scanned = max(len(buffer) + 1 - len(mark), 0)  # The mark may span two reads.
            return None
        end = buffer.rfind(0, 0, found) + 1
        skipped = bytes(buffer[:end])
        del buffer[:end]
        self._scanned = 0
        return skipped

    def _body_bytes_max(self) -> int:
        return BODY_BYTES_MAX if self.is_trusted else LOGIN_BYTES_MAX

    def _take_head(self) -> Frame | None:
        buffer = self._buffer
        if buffer and buffer[0] <= _GAP_BYTE_MAX and (gap := _GAP.match(buffer)):
            del buffer[: gap.end()]
        limit = HEAD_BYTES_MAX if self.is_trusted else LOGIN_BYTES_MAX
        if (found := _HEAD_END.search(buffer, self._scanned, limit)) is None:
            if len(buffer) >= limit:
                raise FatalError(f"the headers of a frame exceed the limit of {limit} bytes")
            self._scanned = max(len(buffer) - 2, 0)  # The empty line may span two reads.
            return None
        start, end = found.span()
        if end - start == 1:  # The match is a NUL.
            raise FatalError("a frame ends before the empty line that follows its headers")
        frame = self._parse_head(buffer[:start].decode(errors="replace"))
        frame.size = end
        del buffer[:end]
        # Some clients copy the headers of a message, and with them its length, into an ACK.
        has_body = frame.command in ("SEND", "MESSAGE")
        if has_body and (text := frame.headers.get("content-length")) is not None:
            self.body_length = self._parse_length(text)
        self._scanned = 0
        self._frame = frame
        return frame

    def _parse_head(self, head: str) -> Frame:
        command_line, *lines = head.split("\n", HEADERS_MAX + 1)
        if len(lines) > HEADERS_MAX:
            raise FatalError(f"a frame exceeds the limit of {HEADERS_MAX} headers")
        if (command := self._commands.get(command_line.rstrip())) is None:
            raise FatalError(f"Unknown STOMP action: {quoted(command_line)}")
        version = self.version
        # In 1.1, a carriage return is data, unless the client evidently ends its lines with one.
        if "\r" in head and (version is not Version.V1_1 or command_line.endswith("\r")):
            lines = [line.removesuffix("\r") for line in lines]
        headers: dict[str, str] = {}
        for line in lines:
            name, _, value = line.partition(":")
            if name not in headers:
                headers[name] = value
        if version is Version.V1_0:
            headers = {name: value.strip(" \t") for name, value in headers.items()}
        # The version is not known yet when stomp.py sends STOMP, whose headers it escapes.
        if "\\" in head and (version is not Version.V1_0 or command == "STOMP"):
            escaped, headers = headers, {}
            for name, value in escaped.items():
                headers.setdefault(_unescaped(name, version), _unescaped(value, version))
        return Frame(command, headers)

    def _parse_length(self, text: str) -> int:
        if (found := _LENGTH.fullmatch(text)) is None:
            raise FatalError(f"content-length is not a number of bytes: {quoted(text)}")
        length = int(found[1])
        limit = self._body_bytes_max()
        if length > limit:
            raise FatalError(f"the body of a frame exceeds the limit of {limit} bytes")
        return length


def _unescaped(text: str, version: Version) -> str:
    """Keeps an undefined escape sequence as it is, like ActiveMQ."""
    # No head contains NUL, which can therefore stand for an escaped backslash meanwhile.
    text = text.replace("\\\\", "\0").replace("\\n", "\n").replace("\\c", ":")
    if version is not Version.V1_1:
        text = text.replace("\\r", "\r")
    return text.replace("\0", "\\")
