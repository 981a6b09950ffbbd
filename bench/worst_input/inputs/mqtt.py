"""Inputs for MQTT: tiny packets, many properties and filters, and wide fan-outs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from bench.worst_input.probed_node import ProbedNode, Stream

_CONNACK, _PUBLISH, _PUBACK, _SUBACK, _UNSUBACK, _PINGRESP, _DISCONNECT = 2, 3, 4, 9, 11, 13, 14
_PING = b"\xc0\x00"
_MANY_PROPERTIES = b"\x26\x00\x01a\x00\x00" * 900


@asynccontextmanager
async def node_settings() -> AsyncIterator[dict[str, str]]:
    """Leaves the file descriptors to MQTT, whose port gets its share last."""
    others = ("http", "sqs", "kafka", "amqp", "redis", "openwire", "stomp", "stomp_websocket")
    yield {f"{name}_connections_max": "16" for name in others}


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _sized(data: bytes) -> bytes:
    return _varint(len(data)) + data


def _text(text: str) -> bytes:
    return len(data := text.encode()).to_bytes(2) + data


def _connect(client_id: str, properties: bytes = b"") -> bytes:
    return b"\x10" + _sized(b"\x00\x04MQTT\x05\x00\x00\x00" + _sized(properties) + _text(client_id))


def _publish(
    topic: str, payload: bytes = b"x", *, flags: int = 0, properties: bytes = b""
) -> bytes:
    head = _text(topic) + (b"\x00\x01" if flags & 6 else b"") + _sized(properties)
    return bytes([0x30 | flags]) + _sized(head + payload)


async def _until(stream: Stream, kind: int, count: int = 1) -> bytes:
    """Returns the body of the last packet that it has waited for."""
    body = b""
    while count:
        first, length, shift = (await stream[0].readexactly(1))[0], 0, 0
        while (byte := (await stream[0].readexactly(1))[0]) >= 128:
            length, shift = length | (byte & 127) << shift, shift + 7
        body = await stream[0].readexactly(length | byte << shift)
        count -= first >> 4 == kind
        assert first >> 4 in (kind, *range(_DISCONNECT)), body
    return body


async def _client(node: ProbedNode, client_id: str = "", *, is_kept: bool = False) -> Stream:
    stream = await node.connect("mqtt")
    stream[1].write(_connect(client_id, b"\x11\x00\x00\x00\x3c" if is_kept else b""))
    assert not (answer := await _until(stream, _CONNACK))[1], answer
    return stream


async def _subscribe(stream: Stream, filters: Iterable[str]) -> None:
    entries = b"".join(_text(one) + b"\x01" for one in filters)
    stream[1].write(b"\x82" + _sized(b"\x00\x01\x00" + entries))
    assert (answer := await _until(stream, _SUBACK))[-1] == 1, answer[:200]


async def _send(stream: Stream, data: bytes) -> None:
    stream[1].write(data + _PING)
    await _until(stream, _PINGRESP)


async def connects_with_many_properties_before_login(node: ProbedNode) -> str:
    streams = [await node.connect("mqtt") for _ in range(100)]
    for _, writer in streams:
        writer.write(_connect("", _MANY_PROPERTIES))
    answers = [await _until(stream, _CONNACK) for stream in streams]
    assert {answer[1] for answer in answers} == {0x87}
    return "not authorized"


async def many_pings(node: ProbedNode) -> str:
    stream = await _client(node)
    stream[1].write(_PING * 100_000)
    await _until(stream, _PINGRESP, 100_000)
    return "answered"


async def many_tiny_messages(node: ProbedNode) -> str:
    await _send(await _client(node), _publish("t", b"") * 50_000)
    return "accepted"


async def acknowledgements_with_many_properties(node: ProbedNode) -> str:
    packet = b"\x40" + _sized(b"\x00\x01\x00" + _sized(_MANY_PROPERTIES))
    await _send(await _client(node), packet * 200)
    return "ignored"


async def messages_with_many_properties(node: ProbedNode) -> str:
    subscribers = [await _client(node), await _client(node, "properties", is_kept=True)]
    for stream in subscribers:
        await _subscribe(stream, ["properties"])
    publisher = await _client(node)
    publisher[1].write(_publish("properties", flags=2, properties=_MANY_PROPERTIES) * 150)
    await _until(publisher, _PUBACK, 150)
    await asyncio.gather(*(_until(stream, _PUBLISH, 150) for stream in subscribers))
    return "delivered"


async def retained_messages_with_many_properties(node: ProbedNode) -> str:
    stream = await _client(node, "retained", is_kept=True)
    for number in range(150):
        stream[1].write(_publish(f"retained/{number}", flags=3, properties=_MANY_PROPERTIES))
    await _until(stream, _PUBACK, 150)
    await _subscribe(stream, ["retained/#"])
    await _until(stream, _PUBLISH, 150)
    return "delivered"


async def filters_that_all_match(node: ProbedNode) -> str:
    stream, topic = await _client(node), "/".join("a" * 10)
    filters = ["/".join("a+"[n >> level & 1] for level in range(10)) for n in range(1_000)]
    await _subscribe(stream, filters)
    stream[1].write(_publish(topic) * 200)
    await _until(stream, _PUBLISH, 200)
    stream[1].write(b"\xa2" + _sized(b"\x00\x01\x00" + b"".join(map(_text, filters))))
    await _until(stream, _UNSUBACK)
    return "matched"


async def deep_filters_of_many_connections_that_end(node: ProbedNode) -> str:
    streams = [await _client(node) for _ in range(20)]
    for place, stream in enumerate(streams):
        await _subscribe(stream, (f"{place}-{number}" + "/+" * 124 for number in range(80)))
    for _, writer in streams:
        writer.write(b"\xe0\x00")
    await asyncio.gather(*(reader.read() for reader, _ in streams))
    return "closed"


async def large_message_for_many_connections(node: ProbedNode) -> str:
    streams = [await _client(node) for _ in range(200)]
    for stream in streams:
        await _subscribe(stream, ["large"])
    streams[0][1].write(_publish("large", bytes(990_000)))
    for stream in streams:
        await _until(stream, _PUBLISH)
    return "delivered"
