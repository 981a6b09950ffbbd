"""Checks that one user cannot take the part of a port's budgets that other users need."""

import asyncio

import pytest

from node.api.auth.options import AuthMode
from node.base.shares import Slots
from node.protocols.connection import reservations, sending
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.secured import Secured

MIB = 1 << 20


@pytest.fixture(autouse=True)
def _small_budgets(monkeypatch):
    monkeypatch.setattr(reservations, "BODIES_BYTES_MAX", 2 * MIB)
    monkeypatch.setattr(sending, "SENDING_BYTES_HIGH", 2 * MIB)
    monkeypatch.setattr("node.protocols.amqp.connection.NODE_CHANNELS_MAX", 8)


@with_amqp(nodes=1, auth=AuthMode.REQUIRED).extend
async def with_two_users(cluster):
    """Passes the server, and a function that opens a channel as `greedy` or `modest`."""
    setup = Secured(cluster)
    for name in ("greedy", "modest"):
        await setup.user(name, "admin default/*")
    yield (
        cluster.nodes[1].amqp,
        lambda name: cluster.channel(user=name, password=setup.tokens[name].secret),
    )


async def round_trip(channel):
    """Fails unless a large message passes before any stalled client can have been evicted."""
    async with asyncio.timeout(1):
        queue = (await channel.declare(exclusive=True)).queue
        await channel.consume(queue, no_ack=True)
        channel.publish(queue, bytes(MIB))
        assert len((await channel.take())[0].body) == MIB


@with_two_users
async def test_unfinished_bodies_delay_only_their_own_user(server, channel_of):
    stalled = [await channel_of("greedy") for _ in range(6)]
    for channel in stalled:
        channel.client.write(channel.message("q", bytes(MIB))[:-10])
    await asyncio.sleep(0.5)
    await round_trip(await channel_of("modest"))
    assert not any(channel.client.gone.is_set() for channel in stalled)


@pytest.mark.longer
@with_two_users
async def test_unread_deliveries_delay_only_their_own_user(server, channel_of):
    stalled = [await channel_of("greedy") for _ in range(6)]
    for channel in stalled:
        queue = (await channel.declare(exclusive=True)).queue
        await channel.consume(queue, no_ack=True)
        channel.client.stop_reading()
        channel.publish(queue, bytes(2 * MIB))
    await asyncio.sleep(0.5)
    assert all(channel.client.socket.connection.is_congested for channel in stalled)
    await round_trip(await channel_of("modest"))


@with_two_users
async def test_a_user_leaves_connections_and_channels_to_others(server, channel_of):
    server.slots = Slots("connections_max", 4)
    first, *_ = [await channel_of("greedy") for _ in range(3)]
    with closes("connection", 530, "one user's share of connections_max"):
        await channel_of("greedy")
    for _ in range(5):
        await first.client.channel()
    await channel_of("modest")
    with closes("connection", 530, "limit of 8 channels"):
        await first.client.channel()
    await first.client.socket.connection.closed
    await channel_of("greedy")
