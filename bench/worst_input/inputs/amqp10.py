"""Inputs for AMQP 1.0."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence

from bench.worst_input.grpc_calls import batch, field, produce
from bench.worst_input.inputs import amqp
from bench.worst_input.probed_node import ProbedNode, Stream

_OPEN, _BEGIN, _ATTACH, _FLOW, _TRANSFER, _DISPOSITION, _DETACH, _END, _CLOSE = range(0x10, 0x19)
_ACCEPTED, _RELEASED, _SOURCE, _TARGET, _SASL_INIT = 0x24, 0x26, 0x28, 0x29, 0x41
_NULL, _TRUE, _FALSE, _ZERO = b"\x40", b"\x41", b"\x42", b"\x43"
_MANY = b"\x70\x3f\xff\xff\xff"
_ANNOTATIONS, _APPLICATION, _DATA = b"\0\x53\x72", b"\0\x53\x74", b"\0\x53\x75"
_EMPTY = _DATA + b"\xa0\0"
_PAYLOAD_BYTES = 127 << 10
_MESSAGES_PER_LINK = 1_000  # A new link has credit for so many.


def _uint(number: int) -> bytes:
    return b"\x70" + number.to_bytes(4)


def _sized(code: int, data: bytes) -> bytes:
    return struct.pack(">BI", code, len(data)) + data


def _list(descriptor: int, *fields: bytes) -> bytes:
    return b"\0\x53%c" % descriptor + _sized(0xD0, len(fields).to_bytes(4) + b"".join(fields))


def _map(count: int, value: bytes = _NULL) -> bytes:
    entries = (_sized(0xB3, b"x-%d" % n) + value for n in range(count))
    return _sized(0xD1, (2 * count).to_bytes(4) + b"".join(entries))


def _zeros(count: int) -> bytes:
    """Returns an array whose items take no bytes."""
    return _sized(0xF0, count.to_bytes(4) + _ZERO)


def _frame(body: bytes, channel: int = 0, kind: int = 0) -> bytes:
    return struct.pack(">IBBH", 8 + len(body), 2, kind, channel) + body


def _begin(channel: int = 0) -> bytes:
    return _frame(_list(_BEGIN, _NULL, _ZERO, _MANY, _MANY), channel)


def _attach(queue: bytes, role: bytes, handle: int = 0) -> bytes:
    address = _sized(0xB1, queue if queue.startswith(b"jms.") else b"/queues/" + queue)
    termini = _list(_SOURCE, address), _list(_TARGET, address)
    return _frame(_list(_ATTACH, address, _uint(handle), role, _NULL, _NULL, *termini))


def _flow(*link_fields: bytes, window: bytes = _MANY) -> bytes:
    return _frame(_list(_FLOW, _ZERO, window, _ZERO, _MANY, *link_fields))


def _disposition(first: bytes, last: bytes, outcome: int) -> bytes:
    return _frame(_list(_DISPOSITION, _TRUE, first, last, _TRUE, _list(outcome)))


def _transfers(payload: bytes, step: int) -> bytes:
    more, last = (
        _list(_TRANSFER, _ZERO, _ZERO, b"\xa0\0", _ZERO, _TRUE, flag) for flag in (_TRUE, _FALSE)
    )
    return b"".join(
        _frame((more if at + step < len(payload) else last) + payload[at : at + step])
        for at in range(0, len(payload), step)
    )


async def _until(stream: Stream, wanted: int, count: int = 1) -> str:
    """Reads frames until `count` of this performative have arrived, and none with an error."""
    while count:
        rest = await stream[0].readexactly(int.from_bytes(await stream[0].readexactly(4)) - 4)
        count -= rest[6] == wanted
        assert rest[6] < _DETACH or b"amqp:" not in rest, rest[:200]
    return f"performative {wanted:#x}"


async def _opened(node: ProbedNode, frame_bytes: int = 1 << 20) -> Stream:
    stream = await node.connect("amqp")
    opening = _frame(_list(_OPEN, b"\xa1\0", _NULL, _uint(frame_bytes)))
    stream[1].write(b"AMQP\0\1\0\0" + opening + _begin())
    await stream[0].readexactly(8)
    await _until(stream, _BEGIN)
    return stream


async def _closed(stream: Stream, data: bytes = b"") -> str:
    stream[1].write(data + _frame(_list(_CLOSE)))
    return await _until(stream, _CLOSE)


async def _sent(
    node: ProbedNode, queue: bytes, messages: Sequence[bytes] = (), step: int = _PAYLOAD_BYTES
) -> str:
    await amqp._sent(await amqp._opened(node), queue, b"")
    stream = await _opened(node)
    for at in range(0, len(messages), _MESSAGES_PER_LINK):
        data = b"".join(_transfers(one, step) for one in messages[at : at + _MESSAGES_PER_LINK])
        stream[1].write(_attach(queue, _FALSE) + data + _frame(_list(_DETACH, _ZERO)))
    return await _closed(stream)


async def _consumed(
    node: ProbedNode, queue: bytes, frames: int, then: bytes = b"", frame_bytes: int = 1 << 20
) -> str:
    stream = await _opened(node, frame_bytes)
    stream[1].write(_attach(queue, _TRUE) + _flow(_ZERO, _ZERO, _MANY))
    await _until(stream, _TRANSFER, frames)
    return await _closed(stream, then)


async def values_before_login(node: ProbedNode) -> str:
    streams = [await node.connect("amqp") for _ in range(100)]
    for _, writer in streams:
        writer.write(b"AMQP\3\1\0\0" + _frame(_list(_SASL_INIT, _map(990)), kind=1))
    await asyncio.gather(*(reader.read() for reader, _ in streams))
    return "refused"


async def empty_frames(node: ProbedNode) -> str:
    return await _closed(await _opened(node), _frame(b"") * 200_000)


async def echoed_flows(node: ProbedNode) -> str:
    small = _flow(*[_NULL] * 5, _TRUE)
    large = _flow(*[_NULL] * 5, _TRUE, _map(1, _zeros(1_900)))
    return await _closed(await _opened(node), small * 5_000 + large * 500)


async def largest_maps(node: ProbedNode) -> str:
    await _sent(node, b"maps10", [_ANNOTATIONS + _map(4_900 - n) + _EMPTY for n in range(20)])
    return await _consumed(node, b"maps10", 20)


async def arrays_without_bytes(node: ProbedNode) -> str:
    messages = [_ANNOTATIONS + _map(1, _zeros(9_900 - n)) + _EMPTY for n in range(60)]
    await _sent(node, b"arrays10", messages)
    return await _consumed(node, b"arrays10", 60)


async def most_sections(node: ProbedNode) -> str:
    await _sent(node, b"sections10", [_EMPTY * 1_900] * 50)
    return await _consumed(node, b"sections10", 50)


async def largest_messages_in_smallest_frames(node: ProbedNode) -> str:
    await _sent(node, b"large10", [_DATA + _sized(0xB0, bytes(16_000_000))] * 3)
    return await _consumed(node, b"large10", 100_000, frame_bytes=512)


async def jms_maps(node: ProbedNode) -> str:
    message = _APPLICATION + _map(4_900) + b"\0\x53\x77" + _map(4_900)
    await _sent(node, b"jms.maps10", [message] * 10)
    return await _consumed(node, b"jms.maps10", 10)


async def jms_largest_texts(node: ProbedNode) -> str:
    await _sent(node, b"jms.large10", [b"\0\x53\x77" + _sized(0xB1, "é".encode() * 8_000_000)] * 2)
    return await _consumed(node, b"jms.large10", 200)


async def smallest_transfers(node: ProbedNode) -> str:
    return await _sent(node, b"bytes10", [_DATA + _sized(0xB0, bytes(50_000))], step=1)


async def widest_dispositions(node: ProbedNode) -> str:
    await _sent(node, b"small10", [_EMPTY] * 30_000)
    unknown = _disposition(_uint(40_000), _uint(44_000), _ACCEPTED) * 1_000
    unknown += _disposition(_uint(40_000), _MANY, _ACCEPTED) * 50
    return await _consumed(
        node, b"small10", 30_000, unknown + _disposition(_ZERO, _MANY, _RELEASED)
    )


async def most_sessions(node: ProbedNode) -> str:
    return await _closed(await _opened(node), b"".join(map(_begin, range(1, 2_048))))


async def most_links(node: ProbedNode) -> str:
    await _sent(node, b"links10")
    links = (_attach(b"links10", _TRUE, n) + _flow(_uint(n), _ZERO, _MANY) for n in range(10_000))
    reopened = (_flow(window=_ZERO) + _flow()) * 20
    return await _closed(await _opened(node), b"".join(links) + reopened)


async def foreign_headers(node: ProbedNode) -> str:
    await _sent(node, b"foreign10")
    record = field(1, b"".join(field(4, field(1, b"%x" % n)) for n in range(1_000)))
    await produce(node, "foreign10", batch(record * 140, 140))
    return await _consumed(node, b"foreign10", 140)


async def foreign_invalid_sections(node: ProbedNode) -> str:
    await _sent(node, b"invalid10")
    record = field(1, field(12, b"\x07\0\0" + _APPLICATION + _map(2, _zeros(9_900))))
    await produce(node, "invalid10", batch(record * 200, 200))
    return await _consumed(node, b"invalid10", 200)
