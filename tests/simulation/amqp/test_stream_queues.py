"""Tests stream queues over AMQP 0-9-1."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties, split_properties
from node.protocols.amqp.tables import EpochSeconds, encode_fields
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming, leader
from tests.simulation.amqp.streams import (
    arguments,
    arrived,
    consume,
    declare,
    fill,
    headers_of,
    offset_of,
    read,
)
from tests.simulation.policies.harness import effective, impact_of, set_policy

longer = pytest.mark.longer


@with_amqp(nodes=1).extend
async def with_stream(cluster):
    channel = await confirming(cluster)
    await declare(channel)
    yield cluster, channel


@with_stream
async def test_each_form_of_offset_names_the_first_message(cluster, channel):
    assert await read(cluster, "last") == []
    await fill(channel, b"a", b"b")
    await asyncio.sleep(6)
    second = cluster.nodes[1].clock.wall_ms() // 1_000 - 1
    channel.client.write(channel.message("log", b"c") + channel.message("log", b"d"))
    await channel.take(kind=m.BasicAck)
    starts = [
        ("3s", 2),
        ("1Y", 0),
        ("first", 0),
        ("last", 2),
        ("next", 4),
        (None, 4),
        (3, 3),
        (-1, 0),
        (5, 5),
    ]
    starts += [(EpochSeconds(second), 2), (EpochSeconds(0), 0), (EpochSeconds(2**62), 4)]
    readers = [await cluster.channel() for _ in starts]
    for reader, (offset, _) in zip(readers, starts, strict=True):
        await consume(reader, offset)
    await fill(channel, b"e", b"f")
    stored = [(n, bytes([letter])) for n, letter in enumerate(b"abcdef")]
    found = await asyncio.gather(*map(arrived, readers))
    assert found == [stored[first:] for _, first in starts]
    state = await declare(channel)
    assert (state.message_count, state.consumer_count) == (6, len(starts))


@with_stream
async def test_settlements_only_make_room_and_properties_have_no_effect(cluster, channel):
    values = {
        BasicProperty.CONTENT_TYPE: b"text/plain",
        BasicProperty.HEADERS: encode_fields({"own": 1, "x-stream-offset": 99}),
        BasicProperty.EXPIRATION: b"10",
    }
    for _ in range(4):
        channel.publish("log", b"m", properties=join_properties(values))
    await asyncio.sleep(2)
    await consume(channel, prefetch=1)
    (first,) = await channel.take()
    headers = b"\x0fx-stream-offsetl" + bytes(8) + encode_fields({"own": 1})
    assert split_properties(first.properties) == values | {BasicProperty.HEADERS: headers}
    assert await arrived(channel) == []
    settlements = (
        m.BasicReject(delivery_tag=1, requeue=True),
        m.BasicNack(delivery_tag=2),
        m.BasicAck(delivery_tag=3),
    )
    for offset, method in enumerate(settlements, 1):
        channel.send(method)
        assert await arrived(channel) == [(offset, b"m")]
    assert await channel.count("log") == 4


@with_stream
async def test_filters_compare_the_filter_value(cluster, channel):
    for value in ("eu", "us", None, "uk", ""):
        await fill(channel, str(value).encode(), stream_filter_value=value)
    assert await read(cluster, stream_filter="uk", prefetch=1) == [b"uk"]
    assert await read(cluster, stream_filter=["eu", 7, "uk"]) == [b"eu", b"uk"]
    found = await read(cluster, stream_filter="us", stream_match_unfiltered=True)
    assert found == [b"us", b"None", b""]
    assert await read(cluster, stream_filter="") == [b"None", b""]


def declaration(queue="new", *, flags=None, **given):
    fields = {"durable": True, "arguments": arguments(**{"queue_type": "stream", **given})}
    return m.QueueDeclare(queue=queue, **fields | (flags or {}))


def consumer(**given):
    return m.BasicConsume(queue="log", arguments=arguments(**given))


REFUSED = [
    (declaration(flags={"durable": False}), 406, "must be durable"),
    (declaration(flags={"exclusive": True}), 406, "neither exclusive"),
    (declaration(flags={"auto_delete": True}), 406, "nor auto-delete"),
    (declaration(""), 406, "a generated name"),
    (declaration(message_ttl=5), 406, "invalid arg 'x-message-ttl'"),
    (declaration(max_age="7d"), 406, "invalid_max_age"),
    (declaration("log", max_age="7D"), 406, "inequivalent arg 'x-max-age'"),
    (declaration("log", queue_type="quorum"), 406, "received 'quorum' but current is 'stream'"),
    (declaration("plain"), 406, "inequivalent arg 'x-queue-type'"),
    (consumer(stream_offset="earliest"), 406, "invalid_stream_offset_arg"),
    (consumer(stream_filter=["a"] * 1_001), 406, "more than 1000 values"),
    (m.BasicConsume(queue="log", no_ack=True), 540, "automatic acknowledgement"),
    (m.BasicGet(queue="log"), 540, "basic.get not supported by stream queues"),
    (m.QueuePurge(queue="log"), 540, "queue.purge not supported by stream queues"),
]


@with_stream
async def test_what_streams_lack_is_refused(cluster, channel):
    await channel.declare("plain", durable=True)
    with closes("channel", 406, "prefetch count is not set"):
        await channel.consume("log")
    for method, code, text in REFUSED:
        channel = await cluster.channel()
        await channel.call(m.BasicQos(prefetch_count=1))
        with closes("channel" if code < 500 else "connection", code, text):
            await channel.call(method)


@with_stream
async def test_a_deletion_ends_consumers_bindings_and_messages(cluster, channel):
    await channel.call(m.QueueBind(queue="log", exchange="amq.topic", routing_key="a.*"))
    await fill(channel, b"old", key="a.b", exchange="amq.topic")
    await consume(channel)
    (delivery,) = await channel.take()
    assert (delivery.exchange, delivery.routing_key) == ("amq.topic", "a.b")
    with closes("channel", 406, "in use"):
        await (await cluster.channel()).call(m.QueueDelete(queue="log", if_unused=True))
    await channel.call(m.QueueDelete(queue="log"))
    await declare(channel)
    await fill(channel, b"unbound", key="a.b", exchange="amq.topic")
    await fill(channel, b"new")
    await channel.take(kind=m.BasicCancel)
    assert (channel.pending(), await read(cluster)) == ([], [b"new"])


@with_stream
async def test_dead_letters_and_committed_transactions_arrive(cluster, channel):
    target = arguments(dead_letter_exchange="", dead_letter_routing_key="log", message_ttl=0)
    await channel.declare("jobs", target)
    await channel.declare("full", arguments(max_length=0, overflow="reject-publish"))
    await fill(channel, b"expired", key="jobs")
    worker = await cluster.channel()
    await worker.call(m.TxSelect())
    await consume(worker, prefetch=1)
    (letter,) = await worker.take()
    assert headers_of(letter)["x-first-death-queue"] == "jobs"
    worker.publish("log", b"committed")
    worker.ack(letter.delivery_tag)
    await worker.call(m.TxCommit())
    assert await arrived(worker) == [(1, b"committed")]
    worker.publish("log", b"aborted")
    worker.publish("full")
    with closes("channel", 406, "tx aborted"):
        await worker.call(m.TxCommit())
    assert await read(cluster) == [b"expired", b"committed"]
    assert await read(cluster, "last") == [b"committed"]


@longer
@with_stream
async def test_arguments_and_policies_set_the_retention(cluster, channel):
    await declare(channel, "young", max_age="3s")
    await declare(channel, "small", max_length_bytes=10)
    for key in ("log", "young", "small"):
        await fill(channel, *[bytes(300_000)] * 6, key=key)
    await set_policy(cluster, name="backlogs", priority=9, length_bytes_max=1, message_ttl_ms=1)
    await asyncio.sleep(12)
    assert [await channel.count(key) for key in ("log", "young")] == [6, 0]
    assert 3 <= len(await read(cluster, 0, "small")) <= 4
    limit = {"target": "POLICY_TARGET_QUEUES", "length_bytes_max": 1}
    assert (await impact_of(cluster, "log", **limit)).may_delete_data
    await set_policy(cluster, "log", **limit)
    await asyncio.sleep(5)
    assert await channel.count("log") == await channel.count("small")
    await set_policy(cluster, target="POLICY_TARGET_TOPICS", retention_ms=60_000)
    assert (await effective(cluster, queue="young"))["retention_ms"] == (60_000, "POLICY")


@pytest.mark.exhaustive
@longer
@with_amqp(nodes=4)
async def test_consumers_of_any_speed_pass_a_failover_without_gap_or_repeat(cluster):
    await declare(await cluster.channel())
    lost = await leader(cluster, "log")
    others = [node_id for node_id in cluster.nodes if node_id != lost]
    readers = [await cluster.channel(node_id) for node_id in others * 2]
    for number, reader in enumerate(readers):
        await consume(reader, "next", prefetch=10 if number < len(others) else 1_000)
    publisher = await confirming(cluster, others[0])
    bodies = [(b"%d" % number).ljust(10_000) for number in range(100)]
    for number, body in enumerate(bodies):
        publisher.publish("log", body)
        await asyncio.sleep(0.001)
        if number == 60:
            await cluster.nodes[lost].crash()
    assert all(await confirmed(publisher, len(bodies)))
    for reader in readers:
        for expected in enumerate(bodies):
            (one,) = await reader.take()
            assert (offset_of(one), one.body) == expected
            reader.ack(one.delivery_tag)
    assert (await declare(publisher)).consumer_count == len(readers)
    assert not any(await asyncio.gather(*map(arrived, readers)))
    # The consumers of a node share one Read again, once they are at the same offset.
    await fill(await confirming(cluster, others[0]), b"last")
    await asyncio.gather(*map(arrived, readers))
    reads = sum(cluster.nodes[node_id].broker.counters.read_streams_now for node_id in others)
    assert reads == len(others) + 1  # One node has no replica, and relays.
