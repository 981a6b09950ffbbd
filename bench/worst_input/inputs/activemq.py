"""Inputs for OpenWire, STOMP, WebSocket, selectors and cron expressions."""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import Callable, Mapping
from itertools import count

from bench.worst_input.probed_node import ProbedNode, Stream

_MIB = 1 << 20
_LARGE = 15 * _MIB
_JAVA_EMOJI = b"\xed\xa0\xbd\xed\xb8\x80"
_TEXT, _BYTES, _DISPATCH, _RESPONSE, _EXCEPTION = 28, 24, 21, 30, 31
_numbers = count(1)


# --- STOMP


def _frame(command: str, headers: Mapping[str, object], body: bytes = b"") -> bytes:
    lines = [command, *(f"{name}:{value}" for name, value in headers.items())]
    return "\n".join(lines).encode() + b"\n\n" + body + b"\0"


async def _until(stream: Stream, *commands: bytes) -> bytes:
    while not (frame := (await stream[0].readuntil(b"\0")).lstrip()).startswith(commands):
        assert not frame.startswith(b"ERROR"), frame[:300]
    return frame


async def _call(
    stream: Stream, command: str, headers: Mapping[str, object], body: bytes = b""
) -> None:
    stream[1].write(_frame(command, {**headers, "receipt": 1}, body))
    await _until(stream, b"RECEIPT")


async def _stomp(node: ProbedNode) -> Stream:
    stream = await node.connect("stomp")
    stream[1].write(_frame("CONNECT", {"accept-version": "1.2"}))
    await _until(stream, b"CONNECTED")
    return stream


async def _stored(
    node: ProbedNode, queue: str, body: bytes, headers: Mapping[str, bytes | str], copies: int = 1
) -> None:
    """Fills a queue through the native API, which restricts headers less."""
    stream = await _stomp(node)
    await _call(stream, "SUBSCRIBE", {"id": 1, "destination": f"/queue/{queue}"})
    await _call(stream, "DISCONNECT", {})
    async with node.client() as client:
        for _ in range(copies):
            await client.send(queue, body, headers=headers)


async def _received(node: ProbedNode, queue: str, messages: int = 1) -> str:
    stream = await _stomp(node)
    await _call(stream, "SUBSCRIBE", {"id": 1, "destination": f"/queue/{queue}"})
    sizes = [len(await _until(stream, b"MESSAGE")) for _ in range(messages)]
    return f"{sum(sizes)} bytes delivered"


async def stomp_escaped_headers(node: ProbedNode) -> str:
    stream = await _stomp(node)
    for _ in range(20):
        await _call(stream, "SEND", {"destination": "/queue/escaped", "a": "\\c" * 65_000})
    return await _received(node, "escaped", 20)


async def stomp_many_headers(node: ProbedNode) -> str:
    stream, headers = await _stomp(node), {f"h{n}": "" for n in range(990)}
    stream[1].write(_frame("SEND", {"destination": "/queue/many", **headers}) * 299)
    await _call(stream, "SEND", {"destination": "/queue/many", **headers})
    return await _received(node, "many", 300)


async def stomp_header_of_colons(node: ProbedNode) -> str:
    await _stored(node, "colons", b"", {"a": ":" * _LARGE})
    return await _received(node, "colons")


async def stomp_binary_header(node: ProbedNode) -> str:
    await _stored(
        node, "binary", b"", {"a": b"\xff" * (_LARGE // 2), "type": b"\xff" * (_LARGE // 2)}
    )
    return await _received(node, "binary")


async def stomp_headers_of_surrogates(node: ProbedNode) -> str:
    await _stored(node, "halves", b"", {f"h{n}": _JAVA_EMOJI * 2_500 for n in range(990)})
    return await _received(node, "halves")


async def _composite(
    node: ProbedNode, name: str, headers: Mapping[str, object], body: bytes
) -> str:
    stream, destination = await _stomp(node), ",".join(f"/queue/{name}.{n}" for n in range(100))
    await _call(stream, "SEND", {"destination": destination})
    await _call(stream, "SEND", {"destination": destination, **headers}, body)
    return "stored"


async def composite_with_a_large_body(node: ProbedNode) -> str:
    return await _composite(node, "part", {}, b"x" * (4 * _MIB))


async def composite_with_many_headers(node: ProbedNode) -> str:
    return await _composite(node, "part", {f"h{n}": "" for n in range(990)}, b"")


async def composite_of_wildcards(node: ProbedNode) -> str:
    await _composite(node, "part", {}, b"")
    stream = await _stomp(node)
    for attempt in range(20):
        patterns = (f"/queue/{'*.' * 240}{attempt}-{n}" for n in range(99))
        members = (*patterns, "/queue/matched")  # A message for no queue would be refused.
        stream[1].write(_frame("SEND", {"destination": ",".join(members)}))
    await _call(stream, "DISCONNECT", {})
    return await _received(node, "matched", 20)


async def transaction_of_many_messages(node: ProbedNode) -> str:
    stream, headers = await _stomp(node), {"destination": "/queue/bulk", "transaction": "t"}
    await _call(stream, "BEGIN", {"transaction": "t"})
    stream[1].write(_frame("SEND", headers, b"x" * 200) * 100_000)
    await _call(stream, "COMMIT", {"transaction": "t"})
    return "committed"


async def cron_that_never_matches(node: ProbedNode) -> str:
    stream = await _stomp(node)
    headers = {"destination": "/queue/cron", "AMQ_SCHEDULED_CRON": "0 0 */31,L,LW * 1#2,2#3"}
    stream[1].write(_frame("SEND", {**headers, "receipt": 1}))
    answer = await _until(stream, b"ERROR")
    assert b"never matches" in answer, answer
    return "never matches"


async def _websocket(node: ProbedNode, more_headers: bytes, frames: bytes) -> bytes:
    reader, writer = await node.connect("stomp_websocket")
    writer.write(
        b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        + more_headers
        + b"\r\n"
        + frames
        + b"\x88\x80\0\0\0\0"
    )
    answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 101"), answer[:200]
    return answer


async def websocket_handshake_before_login(node: ProbedNode) -> str:
    answer = await _websocket(node, b"a:\r\n" * 8_000, b"")
    return f"{len(answer)} bytes"


async def websocket_empty_messages_before_login(node: ProbedNode) -> str:
    answer = await _websocket(node, b"", b"\x81\x80\0\0\0\0" * 30_000)
    return f"{len(answer)} bytes"


# --- selectors


def _alternatives(condition: Callable[[int], str]) -> str:
    text = "wanted IS NOT NULL"
    for number in count():
        if len((longer := f"{condition(number)} OR {text}").encode()) > 8_160:
            break
        text = longer
    return text


async def _selected(
    node: ProbedNode, destination: str, selector: str, headers: Mapping[str, str], **options: str
) -> str:
    """Sends 20 messages that do not match, and then one that does."""
    stream, subscribe = (
        await _stomp(node),
        {"id": 1, "destination": destination, "selector": selector, **options},
    )
    if "topic" in destination:
        await _call(stream, "SUBSCRIBE", subscribe)
    stream[1].write(_frame("SEND", {"destination": destination, **headers}) * 20)
    stream[1].write(_frame("SEND", {"destination": destination, "wanted": 1}))
    if "topic" not in destination:
        await _call(stream, "SEND", {"destination": destination})
        stream[1].write(_frame("SUBSCRIBE", subscribe))
    assert b"wanted" in await _until(stream, b"MESSAGE")
    return "selected"


_SEARCHES, _LONG_TEXT = _alternatives(lambda _: "a LIKE'%ab%'"), {"a": "a" * 16_384}


async def selector_on_a_queue(node: ProbedNode) -> str:
    return await _selected(node, "/queue/searched", _SEARCHES, _LONG_TEXT)


async def selector_on_a_topic(node: ProbedNode) -> str:
    return await _selected(node, "/topic/followed", _SEARCHES, _LONG_TEXT)


async def selector_on_a_temporary_queue(node: ProbedNode) -> str:
    return await _selected(node, "/temp-queue/a", _SEARCHES, _LONG_TEXT)


async def selector_on_a_temporary_topic(node: ProbedNode) -> str:
    return await _selected(node, "/temp-topic/a", _SEARCHES, _LONG_TEXT)


async def selector_of_a_browser(node: ProbedNode) -> str:
    return await _selected(node, "/queue/browsed", _SEARCHES, _LONG_TEXT, browser="true")


async def selector_of_a_temporary_browser(node: ProbedNode) -> str:
    return await _selected(node, "/temp-queue/a", _SEARCHES, _LONG_TEXT, browser="true")


async def selector_of_a_subscription(node: ProbedNode) -> str:
    stream = await _stomp(node)
    async with node.client() as client:
        await client.routing.declare_queue("filtered", selector=_SEARCHES)
    stream[1].write(_frame("SEND", {"destination": "/queue/filtered", **_LONG_TEXT}) * 20)
    await _call(stream, "SEND", {"destination": "/queue/filtered", "wanted": 1})
    return await _received(node, "filtered")


async def selector_with_gaps(node: ProbedNode) -> str:
    selector = f"a LIKE '%{'a_' * 499}b%' OR wanted IS NOT NULL"
    return await _selected(node, "/queue/gaps", selector, {"a": "b" + "a" * 16_383})


async def selector_that_orders_texts(node: ProbedNode) -> str:
    headers = dict.fromkeys("ab", "😀" * 16_000)
    return await _selected(node, "/queue/ordered", _alternatives(lambda _: "a<b"), headers)


async def selector_with_most_operators(node: ProbedNode) -> str:
    selector = _alternatives(lambda _: "1" + "+1" * 190 + "=0")
    return await _selected(node, "/queue/sums", selector, {})


async def selector_with_most_signs(node: ProbedNode) -> str:
    return await _selected(node, "/queue/signs", _alternatives(lambda _: "-" * 50 + "1=0"), {})


# --- OpenWire


def _text(text: bytes) -> bytes:
    return b"\1" + len(text).to_bytes(2) + text


def _array(data: bytes | None) -> bytes:
    return b"\0" if data is None else b"\1" + len(data).to_bytes(4) + data


def _command(kind: int, fields: bytes) -> bytes:
    return (len(fields) + 6).to_bytes(4) + bytes([kind]) + b"\0\0\0\1\1" + fields


async def _answer(stream: Stream, kind: int = _RESPONSE) -> bytes:
    while True:
        frame = await stream[0].readexactly(int.from_bytes(await stream[0].readexactly(4)))
        if frame[0] == kind:
            return frame
        assert frame[0] != _EXCEPTION, frame[:300]


async def _openwire(node: ProbedNode) -> tuple[Stream, bytes]:
    stream, name = await node.connect("openwire"), _text(b"ID:bench-%d" % next(_numbers))
    offer = b"\1ActiveMQ" + (12).to_bytes(4) + b"\0"
    stream[1].write(len(offer).to_bytes(4) + offer + _command(3, b"\1\x78" + name + bytes(10)))
    await _answer(stream)
    return stream, name


async def _sent(
    node: ProbedNode,
    queue: str,
    kind: int,
    content: bytes,
    properties: bytes | None = None,
    *,
    is_compressed: bool = False,
) -> tuple[Stream, bytes]:
    stream, name = await _openwire(node)
    producer = b"\1\x7b" + name + bytes(16)
    head = producer + b"\1\x64" + _text(queue.encode()) + b"\0\0\1\x6e\0" + producer
    tail = b"\0\0" + bytes([is_compressed]) + bytes(34)
    stream[1].write(_command(kind, head + bytes(43) + _array(content) + _array(properties) + tail))
    await _answer(stream)
    return stream, name


async def _dispatched(stream: Stream, name: bytes, queue: str) -> str:
    consumer = b"\1\x7a" + name + bytes(16) + b"\0\1\x64" + _text(queue.encode())
    stream[1].write(_command(5, consumer + (100).to_bytes(4) + bytes(18)))
    return f"{len(await _answer(stream, _DISPATCH))} bytes delivered"


async def _round_trip(
    node: ProbedNode, queue: str, text: bytes, properties: bytes | None = None
) -> str:
    stream, name = await _sent(node, queue, _TEXT, len(text).to_bytes(4) + text, properties)
    return await _dispatched(stream, name, queue)


async def openwire_text_of_surrogates(node: ProbedNode) -> str:
    return await _round_trip(node, "emoji", _JAVA_EMOJI * (_LARGE // 6))


async def openwire_text_of_nul(node: ProbedNode) -> str:
    return await _round_trip(node, "nul", b"\xc0\x80" * (_LARGE // 2))


async def openwire_property_of_surrogates(node: ProbedNode) -> str:
    text = _JAVA_EMOJI * (_MIB // 6 - 10)
    return await _round_trip(
        node, "property", b"", b"\0\0\0\1\0\1a\x0d" + len(text).to_bytes(4) + text
    )


async def openwire_most_properties(node: ProbedNode) -> str:
    values = b"".join(struct.pack(">H5sBi", 5, b"%05d" % n, 5, n) for n in range(10_000))
    return await _round_trip(node, "properties", b"", (10_000).to_bytes(4) + values)


async def openwire_compressed_bodies(node: ProbedNode) -> str:
    content = _LARGE.to_bytes(4) + zlib.compress(bytes(_LARGE))
    await asyncio.gather(
        *(_sent(node, "compressed", _BYTES, content, is_compressed=True) for _ in range(60))
    )
    return "stored"


async def openwire_options_before_login(node: ProbedNode) -> str:
    stream = await node.connect("openwire")
    offer = b"\1ActiveMQ" + (12).to_bytes(4) + _array((10_000).to_bytes(4) + bytes(30_000))
    stream[1].write(len(offer).to_bytes(4) + offer)
    return f"an offer of {len(await _answer(stream, 1))} bytes"
