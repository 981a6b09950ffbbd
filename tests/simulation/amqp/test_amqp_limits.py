"""Checks that neither slow nor hasty clients make a node hold more than its limits."""

import asyncio

import pytest

from node.protocols.amqp import content, frames
from node.protocols.amqp import methods as m
from node.protocols.amqp.method_codec import method_frame
from node.protocols.connection import intake, reservations, sending
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp

MIB = 1 << 20


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(reservations, "BODIES_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(sending, "SENDING_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(intake, "PARTIAL_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(content, "MESSAGE_BYTES_MAX", 2 * MIB)


@with_amqp(nodes=1)
async def test_large_messages_take_turns_and_stalled_ones_give_way(cluster):
    held = cluster.nodes[1].amqp.budget.receiving
    stalled = [await cluster.channel() for _ in range(6)]
    honest = [await cluster.channel() for _ in range(4)]
    await honest[0].declare("q", exclusive=True)
    for channel in stalled:
        channel.client.write(channel.message("q", bytes(MIB))[:-10])
    await asyncio.sleep(1)
    assert MIB <= held.total < 3.1 * MIB
    for channel in honest:
        channel.publish("q", bytes(MIB))
    for channel in honest:
        await channel.call(m.ExchangeDeclare(exchange="amq.topic", passive=True))
    assert await honest[0].count("q") == 4
    assert sum(channel.client.gone.is_set() for channel in stalled) >= 5


@with_amqp(nodes=1)
async def test_oversized_messages_are_refused_without_being_held(cluster):
    held = cluster.nodes[1].amqp.budget.receiving
    channel = await cluster.channel()
    data = channel.message("q", bytes(3 * MIB))
    channel.client.write(data[:-1])
    await asyncio.sleep(1)
    assert held.total < MIB // 4
    channel.client.write(data[-1:])
    with closes("channel", 406, f"message size {3 * MIB} is larger"):
        await channel.failure()
    channels = [await channel.client.channel() for _ in range(3)]
    last_frame = MIB % (channel.client.frame_max - frames.FRAME_OVERHEAD) + 8
    for one in channels:
        one.client.write(one.message("q", bytes(MIB))[:-last_frame])
    with closes("connection", 506):
        await channels[0].failure()


@pytest.mark.longer
@with_amqp
async def test_a_waiting_channel_delays_others_only_when_its_backlog_is_full(cluster):
    waiting = await cluster.channel()
    client, held = waiting.client, cluster.nodes[1].amqp.budget.receiving
    other = await client.channel()
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    waiting.send(m.QueueDeclare(queue="q"))
    assert await other.call(m.ChannelFlow(active=True)) == m.ChannelFlowOk(active=True)
    client.write(waiting.message("q", bytes(10_000)) * 200)
    await asyncio.sleep(12)
    assert client.socket.is_paused
    assert held.total < MIB
    cluster.nodes[2].start()
    assert (await waiting.reply()).queue == "q"
    assert await waiting.count("q") == 200


def test_the_channels_of_all_connections_are_limited(monkeypatch):
    monkeypatch.setattr("node.protocols.amqp.connection.NODE_CHANNELS_MAX", 2)

    async def scenario(cluster):
        closed, dropped = await cluster.channel(), await cluster.channel()
        with closes("connection", 530, "limit of 2 channels"):
            await cluster.channel()
        await closed.close()
        dropped.client.drop()
        await dropped.client.socket.connection.closed
        for _ in range(2):
            await cluster.channel()

    with_amqp.run(scenario, nodes=1)


@with_amqp(nodes=1)
async def test_a_client_that_never_reads_its_replies_is_evicted(cluster):
    channel, sending = await cluster.channel(), cluster.nodes[1].amqp.budget.sending
    before = channel.client.socket.writes
    channel.client.write(method_frame(1, m.ChannelFlow(active=True)) * 100)
    await asyncio.sleep(0.1)
    assert channel.client.socket.writes == before + 1
    channel.client.stop_reading()
    channel.client.write(channel.message("nowhere", bytes(100_000), mandatory=True) * 30)
    await channel.client.socket.connection.closed
    assert sending.total == 0


@pytest.mark.longer
def test_large_deliveries_wait_for_memory_and_only_stalled_readers_are_closed(monkeypatch):
    monkeypatch.setattr(sending, "SENDING_BYTES_MAX", 4 * MIB)
    monkeypatch.setattr(sending, "SENDING_BYTES_HIGH", MIB)

    async def scenario(cluster):
        channels = [await cluster.channel() for _ in range(8)]
        for channel in channels:
            queue = (await channel.declare(exclusive=True)).queue
            await channel.call(m.QueueBind(exchange="amq.fanout"))
            await channel.consume(queue, no_ack=True)
        for channel in channels[:2]:
            channel.client.stop_reading()
        channels[-1].publish("", bytes(MIB), exchange="amq.fanout")
        await asyncio.sleep(1)
        assert cluster.nodes[1].amqp.budget.sending.total >= 2 * MIB
        await asyncio.sleep(sending.STALLED_S - 2)
        assert not any(one.client.gone.is_set() for one in channels)
        for channel in channels[2:]:
            assert len((await channel.take())[0].body) == MIB
        assert channels[0].client.gone.is_set()
        assert not any(one.client.gone.is_set() for one in channels[2:])

    with_amqp.run(scenario, nodes=1)
