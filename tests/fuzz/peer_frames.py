"""Fuzzes the framing of peer connections and the streams that share one."""

from __future__ import annotations

import asyncio
import struct

from google_crc32c import value as crc32c

from cluster.frames import DamagedFrame, Frames
from cluster.multiplexer import Multiplexer, SharedStream
from tests.fuzz.target import FuzzTarget

_FRAME_BYTES_MAX = 1_000
_HEAD = struct.Struct("<QB")
_ITEM = struct.Struct("<QBI")
_CREDIT, _CLOSED = 254, 255


def framed(payload: bytes) -> bytes:
    return struct.pack("<III", len(payload), len(payload) ^ 0xFFFFFFFF, crc32c(payload)) + payload


def _receive(data: bytes, read_bytes: int) -> tuple[list[bytes], str]:
    """Returns the frames in the data, and the reason if they ended the connection."""
    received: list[bytes] = []
    frames = Frames()
    frames.frame_bytes_max = _FRAME_BYTES_MAX
    frames.sink = lambda frame: received.append(bytes(frame))
    for at in range(0, len(data), read_bytes):
        frames.data_received(data[at : at + read_bytes])
        if frames.why_lost is not None:
            assert isinstance(frames.why_lost, DamagedFrame | ValueError), repr(frames.why_lost)
            return received, str(frames.why_lost)
    return received, ""


def check_frames(data: bytes) -> bool:
    """The first byte is the size of each read, and the rest arrives on a connection."""
    read_bytes, stream = max(data[:1] + b"\1"), data[1:]
    received, failure = _receive(stream, len(data) + 1)
    assert _receive(stream, read_bytes) == (received, failure)
    assert stream.startswith(b"".join(map(framed, received)))
    # The fuzzer cannot guess a checksum, so the input is also sent as the payload of two frames.
    payload = stream[:_FRAME_BYTES_MAX]
    assert _receive(framed(payload) * 2, read_bytes) == ([payload] * 2, "")
    return not failure


def _frames_seeds() -> list[bytes]:
    stream = b"".join(map(framed, (b"", b"a message", bytes(300))))
    return [b"\1" + stream, b"\x0d" + stream[:-7], b"\xff" + framed(bytes(_FRAME_BYTES_MAX))]


def check_multiplexer(data: bytes) -> bool:
    """The input is a sequence of frames, each preceded by one byte of length."""
    payloads = []
    while data:
        payloads.append(data[1 : 1 + data[0]])
        data = data[1 + data[0] :]
    return asyncio.run(_multiplex(payloads))


async def _multiplex(payloads: list[bytes]) -> bool:
    frames = Frames()
    streams: list[SharedStream] = []
    Multiplexer(frames, accept=streams.append)
    expected: dict[int, list[tuple[int, bytes]]] = {}
    closed = set()
    for payload in payloads:
        frames.data_received(framed(payload))
        if frames.why_lost is not None:
            assert isinstance(frames.why_lost, ValueError | struct.error), repr(frames.why_lost)
            break
        for number, kind, body in _items(payload):
            if number > max(expected, default=0):
                expected[number] = []
            if kind == _CLOSED and number in expected:
                closed.add(number)
            elif kind < _CREDIT and number in expected and number not in closed:
                expected[number].append((kind, body))
    is_accepted = frames.why_lost is None
    frames.connection_lost(None)
    received = [await _messages(stream) for stream in streams]
    if not is_accepted:  # The messages before the malformed one in its frame have arrived too.
        pairs = zip(received, expected.values(), strict=False)
        received = [messages[: len(earlier)] for messages, earlier in pairs]
    assert received == list(expected.values())
    return is_accepted


def _items(payload: bytes) -> list[tuple[int, int, bytes]]:
    number, kind = _HEAD.unpack_from(payload)
    rest = payload[_HEAD.size :]
    if number:
        return [(number, kind, rest)]
    items = []
    while rest:
        number, kind, size = _ITEM.unpack_from(rest)
        items.append((number, kind, rest[_ITEM.size :][:size]))
        rest = rest[_ITEM.size + size :]
    return items


async def _messages(stream: SharedStream) -> list[tuple[int, bytes]]:
    messages = []
    try:
        while True:
            kind, data = await stream.receive()
            messages.append((kind, bytes(data)))
    except ConnectionError:
        return messages


def _multiplexer_seeds() -> list[bytes]:
    script = (
        (1, 0, b"a request"),
        (2, 1, b""),
        (1, _CREDIT, struct.pack("<I", 1_000)),
        (1, _CLOSED, b""),
        (1, 2, b"too late"),
        (2, 2, b"more"),
    )
    payloads = [_HEAD.pack(number, kind) + body for number, kind, body in script]
    items = [_ITEM.pack(number, kind, len(body)) + body for number, kind, body in script]
    payloads.append(_HEAD.pack(0, 0) + b"".join(items))
    parts = [bytes((len(payload),)) + payload for payload in payloads]
    return [*parts, b"".join(parts)]


FRAMES = FuzzTarget(check_frames, _frames_seeds, words=[framed(b""), b"\xff" * 4 + bytes(4)])
MULTIPLEXER = FuzzTarget(check_multiplexer, _multiplexer_seeds)
