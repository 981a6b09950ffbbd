"""Inputs for AMQP 0-9-1."""

from __future__ import annotations

import asyncio
import struct

from bench.worst_input.grpc_calls import batch, field, produce
from bench.worst_input.probed_node import ProbedNode, Stream

_FRAME_BYTES = 128 << 10
_HEARTBEAT = b"\x08\0\0\0\0\0\0\xce"
_CLOSE, _CHANNEL_CLOSE, _DELIVER = (10, 50), (20, 40), (60, 60)


def _short(text: bytes) -> bytes:
    return bytes([len(text)]) + text


def _long(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return struct.pack(">BH", kind, channel) + _long(payload) + b"\xce"


def _method(channel: int, class_id: int, method_id: int, arguments: bytes = b"") -> bytes:
    return _frame(1, channel, struct.pack(">HH", class_id, method_id) + arguments)


def _start_ok(table: bytes, mechanism: bytes, response: bytes) -> bytes:
    return _method(0, 10, 11, _long(table) + _short(mechanism) + _long(response) + _short(b"en"))


def _declare(queue: bytes, table: bytes = b"") -> bytes:
    return _method(1, 50, 10, b"\0\0" + _short(queue) + b"\x02" + _long(table))


def _message(key: bytes, table: bytes, body: bytes = b"", exchange: bytes = b"") -> bytes:
    step = _FRAME_BYTES - 8
    return (
        _method(1, 60, 40, b"\0\0" + _short(exchange) + _short(key) + b"\0")
        + _frame(2, 1, struct.pack(">HHQH", 60, 0, len(body), 0x2000) + _long(table))
        + b"".join(_frame(3, 1, body[at : at + step]) for at in range(0, len(body), step))
    )


def _fields(count: int, value: bytes = b"V") -> bytes:
    return b"".join(_short(b"%x" % n) + value for n in range(count))


async def _until(stream: Stream, wanted: tuple[int, int], count: int = 1) -> str:
    """Reads frames until `count` methods with these class and method ids have arrived."""
    while count:
        kind, _, size = struct.unpack(">BHI", await stream[0].readexactly(7))
        payload = await stream[0].readexactly(size + 1)
        ids = struct.unpack_from(">HH", payload) if kind == 1 else None
        count -= ids == wanted
        assert ids == wanted or ids not in (_CLOSE, _CHANNEL_CLOSE), payload[:200]
    return f"method {wanted}"


async def _started(node: ProbedNode) -> Stream:
    stream = await node.connect("amqp")
    stream[1].write(b"AMQP\0\0\x09\x01")
    await _until(stream, (10, 10))
    return stream


async def _opened(node: ProbedNode) -> Stream:
    stream = await _started(node)
    stream[1].write(_start_ok(b"", b"PLAIN", b"\0guest\0guest"))
    await _until(stream, (10, 30))
    stream[1].write(_method(0, 10, 31, struct.pack(">HIH", 2047, _FRAME_BYTES, 0)))
    stream[1].write(_method(0, 10, 40, _short(b"/") + b"\0\0") + _method(1, 20, 10, b"\0"))
    await _until(stream, (20, 11))
    return stream


async def _sent(stream: Stream, queue: bytes, data: bytes) -> str:
    """Declares the queue before and after the data, which shows that all of it was taken."""
    stream[1].write(_declare(queue) + data + _declare(queue))
    return await _until(stream, (50, 11), 2)


async def _consumed(node: ProbedNode, queue: bytes, count: int) -> str:
    stream = await _opened(node)
    stream[1].write(_method(1, 60, 20, b"\0\0" + _short(queue) + b"\0\x02" + _long(b"")))
    return await _until(stream, _DELIVER, count)


async def _logins(node: ProbedNode, data: bytes, count: int) -> str:
    streams = [await _started(node) for _ in range(count)]
    for _, writer in streams:
        writer.write(data)
    await asyncio.gather(*(reader.read(1) for reader, _ in streams), return_exceptions=True)
    return "refused"


async def client_properties_before_login(node: ProbedNode) -> str:
    return await _logins(node, _start_ok(b"\0V" * 16_000, b"PLAIN", b""), 100)


async def sasl_table_before_login(node: ProbedNode) -> str:
    return await _logins(node, _start_ok(b"", b"AMQPLAIN", b"\0V" * 16_000), 100)


async def sasl_bearer_before_login(node: ProbedNode) -> str:
    return await _logins(node, _start_ok(b"", b"OAUTHBEARER", b"n,," + b"\x01" * 32_000), 100)


async def passwords_before_login(node: ProbedNode) -> str:
    return await _logins(node, _start_ok(b"", b"PLAIN", b"\0ada\0" + b"p" * 32_000), 100)


async def heartbeats_before_login(node: ProbedNode) -> str:
    return await _logins(node, _HEARTBEAT * 30_000 + _start_ok(b"", b"PLAIN", b""), 50)


async def largest_tables(node: ProbedNode) -> str:
    messages = (_message(b"tables", _fields(19_999 - n)) for n in range(30))
    await _sent(await _opened(node), b"tables", b"".join(messages))
    return await _consumed(node, b"tables", 30)


async def decimals_to_headers_exchange(node: ProbedNode) -> str:
    table = _fields(11_000, b"D\xff\x7f\xff\xff\xff")
    bind = _method(1, 50, 20, b"\0\0" + _short(b"decimals") + _short(b"amq.headers") + bytes(6))
    messages = (_message(b"%d" % n, table, exchange=b"amq.headers") for n in range(10))
    return await _sent(await _opened(node), b"decimals", bind + b"".join(messages))


async def hidden_routing_keys(node: ProbedNode) -> str:
    keys = b"".join(b"S" + _long(b"k%d" % n) for n in range(999))
    table = _short(b"BCC") + b"A" + _long(keys) + _fields(18_000)
    messages = (_message(b"keys", table + _short(b"n%d" % n) + b"V") for n in range(10))
    return await _sent(await _opened(node), b"keys", b"".join(messages))


async def queue_arguments(node: ProbedNode) -> str:
    stream = await _opened(node)
    stream[1].write(_declare(b"arguments", _fields(19_999)) * 20)
    return await _until(stream, (50, 11), 20)


async def binding_arguments(node: ProbedNode) -> str:
    stream = await _opened(node)
    names = b"\0\0" + _short(b"bound") + _short(b"amq.headers") + b"\0\0"
    stream[1].write(_declare(b"bound") + _method(1, 50, 20, names + _long(_fields(19_999))))
    return await _until(stream, _CHANNEL_CLOSE)


async def largest_messages(node: ProbedNode) -> str:
    await _sent(await _opened(node), b"large", _message(b"large", b"", bytes(16_000_000)) * 4)
    return await _consumed(node, b"large", 4)


async def largest_message_to_many_queues(node: ProbedNode) -> str:
    stream = await _opened(node)
    for n in range(20):
        bind = b"\0\0" + _short(b"fan%d" % n) + _short(b"amq.fanout") + bytes(6)
        await _sent(stream, b"fan%d" % n, _method(1, 50, 20, bind))
    return await _sent(stream, b"fan0", _message(b"", b"", bytes(16_000_000), b"amq.fanout"))


async def largest_dead_letter(node: ProbedNode) -> str:
    arguments = _short(b"x-message-ttl") + b"b\1" + _short(b"x-dead-letter-exchange") + b"S\0\0\0\0"
    arguments += _short(b"x-dead-letter-routing-key") + b"S" + _long(b"dead")
    stream = await _opened(node)
    await _sent(stream, b"dead", b"")
    stream[1].write(_declare(b"dying", arguments) + _message(b"dying", b"", bytes(16_000_000)))
    return await _consumed(node, b"dead", 1)


async def largest_message_in_a_transaction(node: ProbedNode) -> str:
    message = _message(b"committed", b"", bytes(16_000_000))
    transaction = _method(1, 90, 10) + message + _method(1, 90, 20)
    return await _sent(await _opened(node), b"committed", transaction)


async def smallest_messages(node: ProbedNode) -> str:
    messages = (_message(b"small", _short(b"%x" % n) + b"V") for n in range(30_000))
    await _sent(await _opened(node), b"small", b"".join(messages))
    return await _consumed(node, b"small", 30_000)


async def smallest_body_frames(node: ProbedNode) -> str:
    head = _message(b"bytes", b"", bytes(100_000))[: -100_000 - 8]
    return await _sent(await _opened(node), b"bytes", head + _frame(3, 1, b"x") * 100_000)


async def most_channels(node: ProbedNode) -> str:
    stream = await _opened(node)
    stream[1].write(b"".join(_method(n, 20, 10, b"\0") for n in range(2, 2_048)))
    return await _until(stream, (20, 11), 2_046)


async def foreign_headers(node: ProbedNode) -> str:
    await _sent(await _opened(node), b"foreign", b"")
    record = field(1, b"".join(field(4, field(1, b"%x" % n)) for n in range(1_000)))
    await produce(node, "foreign", batch(record * 140, 140))
    return await _consumed(node, b"foreign", 140)


async def foreign_invalid_properties(node: ProbedNode) -> str:
    await _sent(await _opened(node), b"invalid", b"")
    record = field(1, field(12, b"\x03\x20\x00" + _long(b"\0V" * 20_001)))
    await produce(node, "invalid", batch(record * 25, 25))
    return await _consumed(node, b"invalid", 25)
