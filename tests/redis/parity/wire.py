"""A RESP client that keeps the distinctions which libraries hide, such as the kinds of null."""

from __future__ import annotations

import select
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

Command = tuple[bytes, ...]


@dataclass(frozen=True)
class Line:
    """A reply of one line other than an integer, with its type: `+OK`, `-ERR ...`, `*-1` or `_`."""

    text: bytes

    def __repr__(self) -> str:
        return f"<{self.text.decode(errors='backslashreplace')}>"


@dataclass(frozen=True)
class Map:
    """A RESP3 map. Unlike a dictionary, it equals only a map with the same order."""

    keys_and_values: list[Any]


@dataclass(frozen=True)
class Push:
    """A RESP3 push."""

    elements: list[Any]


class RespConnection:
    def __init__(self, address: str, protocol: int) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout=45)
        self._input = self._socket.makefile("rb")
        if protocol == 3:
            assert isinstance(self.call([(b"HELLO", b"3")])[0], Map)

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def call(self, commands: Sequence[Command]) -> list[Any]:
        """Sends the commands as one pipeline and returns their replies."""
        self.send(commands)
        return [self.read() for _ in commands]

    def send(self, commands: Sequence[Command]) -> None:
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%b\r\n" % (len(word), word) for word in command]
        self._socket.sendall(b"".join(parts))

    def stays_silent(self, duration_s: float) -> bool:
        return not select.select([self._socket], [], [], duration_s)[0]

    def read(self) -> Any:
        line = self._input.readline()
        assert line.endswith(b"\r\n"), f"the connection ended after {line!r}"
        kind, rest = line[:1], line[1:-2]
        if kind == b":":
            return int(rest)
        if kind not in b"$*%>" or rest == b"-1":
            return Line(line[:-2])
        if kind == b"$":
            return self._input.read(int(rest) + 2)[:-2]
        if kind == b"*":
            return [self.read() for _ in range(int(rest))]
        if kind == b">":
            return Push([self.read() for _ in range(int(rest))])
        return Map([self.read() for _ in range(2 * int(rest))])
