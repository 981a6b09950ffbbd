"""Cuts the bytes of a connection into commands, and limits their size before they arrive.

A command is `*COUNT`, and then `$LENGTH` and the data for each argument, all ending in CRLF.

The fast path (`_split`) splits many small commands at line ends, and accepts them if each length
matches. All other input takes the exact path (`_parse_exactly`), which alone reports errors.
"""

from __future__ import annotations

import re
from collections import deque
from typing import NamedTuple

COMMAND_BYTES_MAX = 32 << 20
ARGUMENTS_MAX = 1 << 20
LOGIN_ARGUMENT_BYTES_MAX = 16 << 10
LOGIN_ARGUMENTS_MAX = 10
LINE_BYTES_MAX = 64 << 10
_ARGUMENT_OVERHEAD_BYTES = 48  # Python's memory for an argument, besides its data

# The work for one turn of the event loop. Its unit is one argument on the fast path.
_TURN_ARGUMENTS = 8_192
_WINDOW_BYTES = 16 << 10  # the input that the fast path splits at once
_SMALL_CHUNK_BYTES = 4_096
_COUNTS = {b"*%d" % count: count for count in range(1, 1_025)}
LENGTH_LINES = [b"$%d" % length for length in range(_WINDOW_BYTES + 1)]
_NUMBER = re.compile(rb"0|-?[1-9][0-9]{0,17}")

# A word of an inline command: unquoted text, and then optionally a double- or single-quoted part.
_WORD = re.compile(
    rb"""([^ \t\r\n"']*+)(?:"((?:\\.|[^"\\])*+)"(?!\S)|'((?:\\'|[^'])*+)'(?!\S)|(?!["']))\s*""",
    re.DOTALL,
)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_SPECIAL = re.compile(rb"[\"'\v\f]")
_CONTROLS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """The input is malformed or too large, so the start of the next command is unknown."""


class _Header(NamedTuple):
    value: int | None  # This is None if the line has no number.
    end: int


class _MeasuredCommand(list[bytes]):
    """A command that caches its `size_of`, which is slow to add up for a million arguments."""

    size = 0


class CommandParser:
    """Puts commands into `ready`, each as the list of its name and its arguments.

    `feed` collects input in `_chunks`. `parse` joins them to `_data` only when it needs them, so
    that a large argument is not copied for every chunk. It does a bounded amount of work between
    two calls of `begin_turn`, and may stop in the middle of a command.
    """

    def __init__(self) -> None:
        self.ready: deque[list[bytes]] = deque()
        self.held_bytes = 0  # the size of running commands, which RunningCommands maintains
        self._work = 0  # done in this turn, up to `_TURN_ARGUMENTS`
        self.clear()

    def clear(self) -> None:
        self.ready.clear()
        self._data = b""
        self._at = 0  # the position of the first unparsed byte in `_data`
        self._chunks: list[bytes] = []  # These follow `_data`.
        self._chunk_bytes = 0
        self._wanted = 0  # No progress is possible with fewer bytes than this.
        self._exact_bytes = 0  # input to parse exactly before the fast path is tried again
        self._ready_bytes = 0  # the memory of `ready` when it was last filled
        # The incomplete command has these arguments of this size, and lacks `_missing` more.
        self._arguments = _MeasuredCommand()
        self._command_bytes = 0
        self._missing = 0

    @property
    def size(self) -> int:
        return self.waiting_bytes + self.held_bytes

    @property
    def waiting_bytes(self) -> int:
        parsed = self._command_bytes + _ARGUMENT_OVERHEAD_BYTES * len(self._arguments)
        ready = self._ready_bytes if self.ready else 0
        return len(self._data) - self._at + self._chunk_bytes + parsed + ready

    def feed(self, data: bytes) -> None:
        self._chunk_bytes += len(data)
        # Small chunks are joined, because each bytes object has about 40 bytes of overhead.
        if self._chunks and len(self._chunks[-1]) + len(data) <= _SMALL_CHUNK_BYTES:
            data = self._chunks.pop() + data
        self._chunks.append(data)

    def begin_turn(self) -> None:
        self._work = 0

    @property
    def has_used_turn(self) -> bool:
        return self._work >= _TURN_ARGUMENTS

    def parse(self, *, is_trusted: bool) -> bool:
        """Refills the empty `ready`. Returns False if more input or a new turn is needed.

        `is_trusted` lifts the limits that apply before the login. Raises ProtocolError.
        """
        while not self.ready and self._work < _TURN_ARGUMENTS:
            unparsed = len(self._data) - self._at
            if unparsed + self._chunk_bytes < max(1, self._wanted):
                break
            if self._chunks and (self._wanted or unparsed < _WINDOW_BYTES):
                rest = [self._data[self._at :]] if unparsed else []
                self._data = b"".join(rest + self._chunks)
                self._at = 0
                self._work += self._chunk_bytes >> 9
                self._chunks = []
                self._chunk_bytes = 0
            self._wanted = 0
            may_split = is_trusted and not self._missing and self._exact_bytes <= 0
            if not (may_split and self._split()):
                start = self._at
                self._parse_exactly(is_trusted)
                self._exact_bytes -= self._at - start
        # The parsed input is freed before a wait for more, or once it is half of the buffer.
        if self._at and (self._wanted or 2 * self._at >= len(self._data)):
            self._data = self._data[self._at :]
            self._at = 0
        return bool(self.ready)

    def _split(self) -> bool:
        """Takes whole commands by the fast path, and returns whether there was one."""
        window = self._data[self._at : self._at + _WINDOW_BYTES]
        lines = window.split(b"\r\n")
        line_index = 0
        complete_lines = len(lines) - 1
        add = self.ready.append
        length_line = LENGTH_LINES.__getitem__
        while count := _COUNTS.get(lines[line_index]):
            # After the count, lines of lengths and of data alternate. Data that contains CRLF is
            # split too, and so does not match its length.
            end = line_index + 2 * count + 1
            if end > complete_lines:
                break
            arguments = lines[line_index + 2 : end : 2]
            if lines[line_index + 1 : end : 2] != [*map(length_line, map(len, arguments))]:
                break
            add(arguments)
            line_index = end
        if not line_index:
            self._exact_bytes = len(window)
            return False
        unparsed_bytes = sum(map(len, lines[line_index:])) + 2 * (complete_lines - line_index)
        parsed_bytes = len(window) - unparsed_bytes
        self._at += parsed_bytes
        self._work += line_index // 2
        self._ready_bytes = parsed_bytes + line_index * _ARGUMENT_OVERHEAD_BYTES // 2
        return True

    def _parse_exactly(self, is_trusted: bool) -> None:
        """Parses at most one command, and stops early if the input or the turn runs out."""
        self._work += 1
        if not self._missing:
            if self._data[self._at] != ord("*"):
                self._parse_inline()
                return
            if (header := self._header("mbulk")) is None:
                return
            if header.value is None or header.value > ARGUMENTS_MAX:
                raise ProtocolError("invalid multibulk length")
            if header.value > LOGIN_ARGUMENTS_MAX and not is_trusted:
                raise ProtocolError("unauthenticated multibulk length")
            self._missing = max(0, header.value)
            self._at = header.end
        while self._missing:
            if self._work >= _TURN_ARGUMENTS or not self._parse_argument(is_trusted):
                return
        if self._arguments:
            self.ready.append(self._arguments)
            overhead = _ARGUMENT_OVERHEAD_BYTES * len(self._arguments)
            self._ready_bytes = self._arguments.size = self._command_bytes + overhead
            self._arguments = _MeasuredCommand()
            self._command_bytes = 0

    def _parse_argument(self, is_trusted: bool) -> bool:
        data = self._data
        if (header := self._header("bulk")) is None:
            return False
        if data[self._at] != ord("$"):
            found = data[self._at : self._at + 1].decode(errors="surrogateescape")
            raise ProtocolError(f"expected '$', got '{found}'")
        length, start = header
        if length is None or not 0 <= length <= COMMAND_BYTES_MAX - self._command_bytes:
            raise ProtocolError("invalid bulk length")
        if length > LOGIN_ARGUMENT_BYTES_MAX and not is_trusted:
            raise ProtocolError("unauthenticated bulk length")
        end = start + length
        if len(data) < end + 2:
            self._wanted = end + 2 - self._at
            return False
        if data[end : end + 2] != b"\r\n":
            raise ProtocolError("expected CRLF after a bulk string")
        self._arguments.append(data[start:end])
        self._at = end + 2
        self._command_bytes += length
        self._missing -= 1
        self._work += 2 + (length >> 7)
        return True

    def _header(self, kind: str) -> _Header | None:
        """Reads a line `*COUNT` or `$LENGTH` without consuming it, or None if it is incomplete."""
        if (end := self._line_end(b"\r\n", f"too big {kind} count string")) < 0:
            return None
        number = _NUMBER.fullmatch(self._data, self._at + 1, end)
        return _Header(None if number is None else int(number[0]), end + 2)

    def _parse_inline(self) -> None:
        if (end := self._line_end(b"\n", "too big inline request")) >= 0:
            if (arguments := split_inline(self._data[self._at : end])) is None:
                raise ProtocolError("unbalanced quotes in request")
            if arguments:
                self.ready.append(arguments)
                self._ready_bytes = end - self._at + _ARGUMENT_OVERHEAD_BYTES * len(arguments)
            self._work += (end - self._at) // 2
            self._at = end + 1

    def _line_end(self, ending: bytes, error: str) -> int:
        """Returns where the current line ends, or -1 after noting that more input is needed."""
        end = self._data.find(ending, self._at, self._at + LINE_BYTES_MAX)
        if end < 0:
            unparsed = len(self._data) - self._at
            if unparsed >= LINE_BYTES_MAX:
                raise ProtocolError(error)
            self._wanted = unparsed + 1
        return end


def size_of(request: list[bytes]) -> int:
    """Returns about how much memory a parsed command takes."""
    if isinstance(request, _MeasuredCommand):
        return request.size
    return sum(map(len, request)) + _ARGUMENT_OVERHEAD_BYTES * len(request)


def split_inline(line: bytes) -> list[bytes] | None:
    """Splits a command that is typed as one line, as health checks and telnet send it.

    Returns None if a quote is not closed, or is followed by something other than a space.
    """
    if not _SPECIAL.search(line):
        return line.split()
    words = []
    line = line.lstrip()
    at = 0
    while at < len(line):
        if (match := _WORD.match(line, at)) is None:
            return None
        plain, double, single = match.groups(b"")
        quoted = _ESCAPE.sub(_unescaped, double) if double else single.replace(b"\\'", b"'")
        words.append(plain + quoted)
        at = match.end()
    return words


def _unescaped(match: re.Match[bytes]) -> bytes:
    return bytes([int(match[1], 16)]) if match[1] else _CONTROLS.get(match[2], match[2])
