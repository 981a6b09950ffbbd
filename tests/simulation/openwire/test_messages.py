"""Checks what OpenWire producers send and what their consumers get."""

import asyncio
import zlib
from dataclasses import replace

import pytest

from node.base.filters.java_values import JavaByte, JavaChar, JavaFloat, JavaInt, JavaShort
from node.protocols.activemq.destinations.message import Nested
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.frame_input import MESSAGE_FRAME_BYTES_MAX
from tests.simulation.openwire.client import Thrown, properties_of, text_content, text_of
from tests.simulation.openwire.harness import with_openwire

QUEUE = c.WireQueue("orders")
PROPERTIES = {
    "flag": True,
    "byte": JavaByte(-1),
    "short": JavaShort(300),
    "int": JavaInt(70_000),
    "long": 1 << 40,
    "float": JavaFloat(0.5),
    "double": 0.1,
    "char": JavaChar("é"),
    "type": "a😀\0",
    "bytes": b"\xff",
    "null": None,
    "list": Nested(b"\x0c\0\0\0\x01\x01\x01"),
}


@pytest.mark.longer
@with_openwire
async def test_a_message_arrives_as_it_was_sent(cluster):
    client = await cluster.connect()
    now_ms = cluster.nodes[1].clock.wall_ms()
    sent = client.message(
        QUEUE,
        "grüße 😀 \0 \ud800",
        properties=PROPERTIES,
        group_id="g",
        group_sequence=3,
        correlation_id="c",
        expiration_ms=now_ms + 60_000,
        priority=7,
        reply_to=c.WireTopic("replies"),
        timestamp_ms=now_ms,
        jms_type="t",
        user_id="ada",
        is_first_of_group=True,
    )
    await client.call(sent)
    got = await (await client.consume(QUEUE)).receive()
    message_id = replace(got.message.message_id, broker_sequence=0)
    assert replace(got.message, message_id=message_id, properties=sent.properties) == sent
    typed = {name: (type(value), value) for name, value in properties_of(got).items()}
    assert typed == {name: (type(value), value) for name, value in PROPERTIES.items()}


@pytest.mark.longer
@with_openwire
async def test_text_and_bytes_are_inflated_and_other_bodies_stay_as_they_are(cluster):
    packed = zlib.compress(b"not read")
    cases = [
        (c.TextMessage, zlib.compress(text_content("abc")), True, text_content("abc"), False),
        (c.BytesMessage, b"\0\0\0\x03" + zlib.compress(b"abc\0\0"), True, b"abc", False),
        (c.TextMessage, None, False, None, False),
        (c.TextMessage, text_content(""), False, text_content(""), False),
        (c.WireMessage, None, False, None, False),
        (c.MapMessage, packed, True, packed, True),
        (c.StreamMessage, b"\x01\x01", False, b"\x01\x01", False),
        (c.ObjectMessage, b"\xac\xed\0\x05", False, b"\xac\xed\0\x05", False),
    ]
    client = await cluster.connect()
    consumer = await client.consume(QUEUE)
    for kind, content, is_compressed, *expected in cases:
        await client.send(QUEUE, "", kind=kind, content=content, is_compressed=is_compressed)
        got = (await consumer.receive()).message
        assert [type(got), got.content, got.is_compressed] == [kind, *expected]


@pytest.mark.longer
@with_openwire
async def test_a_bad_message_is_refused_and_its_connection_continues(cluster):
    bomb = b"\0\0\0\x01" + zlib.compress(bytes((16 << 20) + 1), 1)
    cases = [
        ({"kind": c.BytesMessage, "content": bomb, "is_compressed": True}, "inflates to more"),
        ({"content": b"\0\0\0\x01\xff"}, "MessageFormatException.*UTF-8"),
        ({"properties": b"\0\0\0\x01\0\x01a\x63"}, "MessageFormatException.*unknown type"),
        ({"kind": c.BlobMessage}, "does not support blob"),
        ({"kind": c.BytesMessage, "content": bytes(16 << 20)}, "MessageFormatException"),
        ({"content": bytes(MESSAGE_FRAME_BYTES_MAX)}, "MessageFormatException: the message has"),
        ({"transaction": c.XaTransactionId(1, b"g", b"b")}, "does not support XA"),
    ]
    client = await cluster.connect()
    for fields, error in cases:
        refused = client.ask(client.message(QUEUE, **fields))
        await client.send(QUEUE, error)
        with pytest.raises(Thrown, match=error):
            await refused
    with pytest.raises(Thrown, match="InvalidDestinationException"):
        await client.send(c.WireQueue(" "), "")
    got = await (await client.consume(QUEUE)).rest()
    assert list(map(text_of, got)) == [error for _, error in cases]
    assert cluster.nodes[1].openwire.budget.receiving.total == 0


@with_openwire
async def test_asynchronous_sends_free_the_window_and_report_errors_to_the_listener(cluster):
    client = await cluster.connect()
    await client.call(c.ProducerInfo(client.producer, QUEUE, window_bytes=10_000))
    client.tell(client.message(QUEUE, "abc", properties={"a": None}))
    client.tell(client.message(QUEUE, content=b"\0\0\0\x09"))
    await client.send(QUEUE, "synchronous")
    sizes = [one.size for one in client.others if isinstance(one, c.ProducerAck)]
    assert sorted(sizes) == [1_024 + 4, 1_024 + 7 + 8]
    (error,) = client.errors
    assert error.startswith("jakarta.jms.MessageFormatException")


@pytest.mark.longer
@with_openwire
async def test_commands_that_precede_a_disconnect_are_executed(cluster):
    client, texts = await cluster.connect(), [str(n) for n in range(50)]
    for text in texts:
        client.tell(client.message(QUEUE, text, is_persistent=False))
    client.disconnect()
    await client.closed()
    consumer = await (await cluster.connect()).consume(QUEUE)
    assert list(map(text_of, await consumer.rest())) == texts


@pytest.mark.longer
@with_openwire
async def test_deliveries_wait_for_a_client_that_does_not_read(cluster):
    producer, client = await cluster.connect(), await cluster.connect()
    consumer = await client.consume(QUEUE)
    client.stop_reading()
    await producer.send(QUEUE, *["x" * 100_000] * 20)
    await asyncio.sleep(2.0)
    assert 0 < len(client.socket.unread) < 400_000
    client.resume_reading()
    assert len(await consumer.rest()) == 20
