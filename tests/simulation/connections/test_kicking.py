"""A kick disconnects the consumers of a session in every protocol, and counts no failure."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.connections_pb2 import ListConnectionsRequest
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.policies.consumers import KINDS

pytestmark = pytest.mark.longer


@pytest.mark.parametrize(
    "name",
    [
        *("amqp-classic", "amqp10-quorum", "stomp-queue", "jms-queue", "jms-durable"),
        *("mqtt-share", "kafka-share", "redis-group"),
    ],
)
@with_every_client
async def test_only_the_connection_of_the_kicked_consumer_is_closed(clients, *, name):
    api = api_of(clients.cluster).admin
    kind = KINDS[name]

    async def connections():
        page = await api.list_connections(ListConnectionsRequest(), ANYONE)
        return {one.connection_id: one.consumer_count for one in page.connections}

    queue = await kind.create(clients, "job")
    consumer = await kind.receiver(clients, queue).__aenter__()
    assert await consumer.receive() == []
    await kind.send(clients, queue, "held")
    assert await consumer.receive() == ["held"]
    before = await connections()
    subscriptions = await api.list_subscriptions(admin.ListSubscriptionsRequest(), ANYONE)
    (row,) = (one for one in subscriptions.subscriptions if "job" in one.topic)
    named = {"topic": row.topic, "subscription": row.name}
    sessions = (await api.list_sessions(admin.ListSessionsRequest(**named), ANYONE)).sessions
    session = max(sessions, key=lambda one: one.leased_records)
    kick = admin.KickSessionRequest(**named, session_id=session.session_id)
    assert (await api.kick_session(kick, ANYONE)).released_records == session.leased_records
    await asyncio.sleep(5)
    assert list(await connections()) == [key for key, count in before.items() if not count]
    statistics = await api.get_statistics(admin.GetStatisticsRequest(), ANYONE)
    (figures,) = (one for one in statistics.subscriptions if one.topic == row.topic)
    assert (figures.leased_records, figures.failing_records) == (0, 0)
    assert figures.backlog_records == 1
