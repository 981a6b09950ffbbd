"""Receivers get the largest message, and a message that one queue must refuse reaches none."""

import pytest

from node.api.context import RequestContext
from node.base.records.ingest import BYTES_LIMIT
from node.protocols.activemq.destinations import sending
from node.protocols.activemq.openwire.commands import WireQueue
from node.protocols.amqp import methods as m
from node.store.metadata.topics.topic_settings import KAFKA_RECORD_BYTES
from quorumq.v1.admin_pb2 import AlterTopicRequest
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.matrix import creators, receivers, senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.mqtt.administered import administered, records_of
from tests.simulation.openwire.client import Thrown

pytestmark = pytest.mark.longer
LARGEST = "x" * (BYTES_LIMIT - 200)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "kind", [one for one in receivers.RECEIVERS if one is not receivers.Native]
)
@with_every_client
async def test_every_protocol_delivers_the_largest_message(clients, *, kind):
    queue = await creators.declared(clients, "documents")
    await senders.native(clients, queue, LARGEST)
    async with kind(clients, queue) as receiver:
        assert [len(text) for text in await receiver.drain()] == [len(LARGEST)]


@with_every_client
async def test_a_pull_of_the_python_library_returns_the_largest_message(clients):
    queue = await creators.declared(clients, "documents")
    await senders.native(clients, queue, LARGEST)
    async with await ClusterBackend(clients.cluster).connect() as client:
        (pulled,) = await client.pull(queue.topic, queue.subscription)
    assert len(pulled.record.value) == len(LARGEST)


async def with_a_small_queue(clients):
    for name in "large", "small":
        await creators.declared(clients, name)
        await clients.amqp.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    await set_limit(clients, 1_000)


async def set_limit(clients, size):
    request = AlterTopicRequest(name="small", config={"record_bytes_max": size})
    await clients.api.admin.alter_topic(request, RequestContext())


async def counts(clients):
    return [await clients.amqp.count(name) for name in ("large", "small")]


@with_every_client
async def test_a_retry_through_an_exchange_adds_no_copy_until_all_queues_accept_it(clients):
    await with_a_small_queue(clients)
    for _ in range(2):
        clients.amqp.publish("", bytes(2_000), exchange="amq.fanout")
        await clients.amqp.take(kind=m.BasicNack)
    assert await counts(clients) == [0, 0]
    await set_limit(clients, 3_000)
    clients.amqp.publish("", bytes(2_000), exchange="amq.fanout")
    await clients.amqp.take(kind=m.BasicAck)
    assert await counts(clients) == [1, 1]


@pytest.mark.parametrize("per_turn", [1, 2])
def test_a_composite_destination_stores_no_copy_if_a_member_must_refuse(monkeypatch, per_turn):
    monkeypatch.setattr(sending, "_copies_per_turn", lambda _: per_turn)

    async def scenario(clients):
        await with_a_small_queue(clients)
        with pytest.raises(Thrown, match="the queue 'default/small' refused"):
            await clients.jms.send(WireQueue("large,small"), "x" * 2_000)
        assert await counts(clients) == [0, 0]

    with_every_client.run(scenario)


@pytest.mark.parametrize(("version", "qos"), [(4, 0), (4, 1), (4, 2), (5, 1), (5, 2)])
@administered
async def test_a_device_continues_after_a_message_that_a_mapped_topic_refuses(
    cluster, client, *, version, qos
):
    await client.admin.create_topic("readings", record_bytes_max=1_000)
    await client.mqtt.set_mapping("devices/#", topic="readings")
    application = await cluster.resume("application")
    await application.subscribe("devices/#")
    device = await cluster.connect("device", version=version, clean_start=False)
    photo_id = device.send_publish("devices/photo", bytes(2_000), qos, retain=True)
    assert await device.publish("devices/heat", b"21") == 0
    if qos:
        answers = [one.reason for one in device.packets if one.packet_id == photo_id]
        assert answers == [0x97 if version == 5 else 0]
    assert [one.payload for one in await application.take_within(2)] == [b"21"]
    await application.subscribe("devices/photo")
    assert not await application.take_within(1)


@pytest.mark.parametrize("record_bytes_max", [None, KAFKA_RECORD_BYTES])
@administered
async def test_a_default_limit_refuses_no_mapped_message(cluster, client, *, record_bytes_max):
    for name in ("readings", "archive"):
        await client.admin.create_topic(name, record_bytes_max=record_bytes_max)
        await client.mqtt.set_mapping("devices/#", topic=name, direction="in")
    device = await cluster.connect("device", version=4)
    assert await device.publish("devices/photo", bytes(1_500_000)) == 0
    for name in ("readings", "archive"):
        assert [len(one.value) for one in await records_of(client, name)] == [1_500_000]
