"""Defines STOMP frames and their errors, and encodes the frames that the node sends."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from node.base.work.steps import Steps

HEARTBEAT = b"\n"
# The node keeps the names of receipts, subscriptions, transactions and temporary destinations.
NAME_LENGTH_MAX = 1_000
_QUOTED_LENGTH_MAX = 200
# Headers with more characters are escaped in pieces of this length, which take up to this long.
_PIECE_LENGTH = 4_095  # Base64 needs a multiple of three.
_HEADER_WEIGHT = 32  # A header costs as much as this many characters.
_has_integer_form = re.compile(r" *[+-]?[0-9]{1,19} *").fullmatch

# Bytes are sent as base64.
SentHeaders = Mapping[str, str | bytes]


class Version(StrEnum):
    """Names a version of the protocol. A later version compares as greater."""

    V1_0 = "1.0"
    V1_1 = "1.1"
    V1_2 = "1.2"


class StompError(Exception):
    """Rejects a frame, which has had no effect. `Answer.is_fatal` decides on the connection."""


class ToleratedError(StompError):
    """Leaves the connection open in any case, as both ActiveMQ and RabbitMQ do."""


class FatalError(StompError):
    """Closes the connection after the ERROR frame."""


@dataclass(slots=True)
class Frame:
    """Holds a frame whose headers have been unescaped. `size` is its length on the wire."""

    command: str
    headers: dict[str, str]
    body: bytes = b""
    size: int = 0

    def require(self, name: str) -> str:
        """Returns a header that the frame must have. Raises StompError."""
        if (value := self.headers.get(name)) is None:
            raise ToleratedError(f"{self.command} requires the header {name}")
        return value

    def name(self, header: str) -> str | None:
        """Returns a header whose value the node will keep. Raises FatalError."""
        value = self.headers.get(header)
        if value is not None and len(value) > NAME_LENGTH_MAX:
            raise FatalError(f"the header {header} exceeds {NAME_LENGTH_MAX} characters")
        return value

    def number(self, header: str, default: int, *, bits: int = 64) -> int:
        """Returns a header that must fit a signed integer of this size. Raises StompError."""
        if (text := self.headers.get(header)) is None:
            return default
        if not is_integer(text, bits):
            raise StompError(f"the header {header} is not a {bits}-bit integer: {quoted(text)}")
        return int(text)

    def flag(self, header: str) -> bool:
        return self.headers.get(header, "").strip().lower() == "true"


def is_integer(text: str, bits: int) -> bool:
    """Returns whether a header's value fits a signed integer of this size."""
    limit = 1 << (bits - 1)
    return bool(_has_integer_form(text)) and -limit <= int(text) < limit


# No version can escape NUL, and 1.0 can escape nothing. A header from another protocol must still
# not be able to end its line or its frame.
_ESCAPES_1_1 = {"\\": "\\\\", "\n": "\\n", ":": "\\c", "\0": "\ufffd"}
_VALUE_ESCAPES = {
    Version.V1_0: {"\n": "\\n", "\0": "\ufffd"},
    Version.V1_1: _ESCAPES_1_1,
    Version.V1_2: {**_ESCAPES_1_1, "\r": "\\r"},
}
_VALUE_TABLES = {version: str.maketrans(table) for version, table in _VALUE_ESCAPES.items()}
_NAME_TABLES = {version: {**table, ord(":"): "\\c"} for version, table in _VALUE_TABLES.items()}
_has_special = re.compile(r"[\\\n\r:\0]").search


def encode_frame(command: str, headers: SentHeaders, body: bytes, version: Version) -> bytes:
    """Ends the frame with a line feed after the NUL, as ActiveMQ does."""
    lines = [command]
    for name, value in headers.items():
        if _has_special(name):
            name = name.translate(_NAME_TABLES[version])
        if isinstance(value, bytes):
            value = b64encode(value).decode()
        elif _has_special(value):
            value = value.translate(_VALUE_TABLES[version])
        lines.append(f"{name}:{value}")
    return b"%b\n\n%b\0\n" % ("\n".join(lines).encode(errors="replace"), body)


def frame_steps(command: str, headers: SentHeaders, body: bytes, version: Version) -> Steps[bytes]:
    """Encodes like `encode_frame`, but in several steps if the headers are large."""
    length = sum(map(len, headers)) + sum(map(len, headers.values()))
    if length + _HEADER_WEIGHT * len(headers) <= _PIECE_LENGTH:
        return encode_frame(command, headers, body, version)
    pieces = [command.encode()]
    length = 0
    for name, value in headers.items():
        for separator, text, tables in ((b"\n", name, _NAME_TABLES), (b":", value, _VALUE_TABLES)):
            pieces.append(separator)
            for start in range(0, len(text), _PIECE_LENGTH):
                piece = text[start : start + _PIECE_LENGTH]
                if isinstance(piece, bytes):
                    pieces.append(b64encode(piece))
                else:
                    pieces.append(piece.translate(tables[version]).encode(errors="replace"))
                length += len(piece) + _HEADER_WEIGHT
                if length >= _PIECE_LENGTH:
                    length = 0
                    yield
    return b"".join([*pieces, b"\n\n", body, b"\0\n"])


def quoted(text: str) -> str:
    """Returns a client's text in a form that is short enough for an error message."""
    return repr(text[:_QUOTED_LENGTH_MAX])
