"""A consumer that publishes a moved message again by its route reaches the message's new queue."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import encode_fields
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.api.adapters import ANYONE
from tests.simulation.consume.move_harness import move_request
from tests.simulation.consume.redrive_harness import SUCCEEDED, ended
from tests.simulation.matrix.clients import with_every_client

pytestmark = pytest.mark.longer
OLD = "old:jobs"
OLD_TOPIC = "old.3Ajobs.esc"
NEW = "new:jobs"
TO_NEW = {"destination_topic": "new.3Ajobs.esc", "destination_subscription": "queue"}
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
TASK = join_properties(
    {BasicProperty.HEADERS: encode_fields({"task": "bill", "id": "1", "retries": 0})}
)
SENT = [("", OLD), ("amq.topic", "order.created"), ("amq.topic", "task.bill")]
MOVED = [("", NEW), ("amq.topic", "order.created"), ("", NEW)]


async def fill_old(channel, arguments=None):
    for name in NEW, "dead":
        await channel.declare(name, durable=True)
    await channel.declare(OLD, arguments, durable=True)
    await channel.call(m.QueueBind(queue=OLD, exchange="amq.topic", routing_key="#"))
    *others, (exchange, key) = SENT
    for other_exchange, other_key in others:
        channel.publish(other_key, exchange=other_exchange)
        await asyncio.sleep(0.5)
    channel.publish(key, exchange=exchange, properties=TASK)
    await asyncio.sleep(0.5)


async def reject_all(channel):
    for _ in SENT:
        tag = (await channel.get(OLD)).delivery_tag
        channel.send(m.BasicReject(delivery_tag=tag, requeue=False))
        await asyncio.sleep(0.5)


async def run(clients, request):
    started = (await clients.api.admin.redrive(request, ANYONE)).operation
    assert (await ended(clients.cluster, started)).state == SUCCEEDED


async def routes_in(channel, queue):
    routes = []
    while message := await channel.get(queue, no_ack=True):
        routes.append((message.exchange, message.routing_key))
    return routes


@with_every_client
async def test_a_move(clients):
    await fill_old(clients.amqp)
    await run(clients, move_request(OLD_TOPIC, "queue", to=tuple(TO_NEW.values())))
    assert await routes_in(clients.amqp, NEW) == MOVED


@with_every_client
async def test_a_replaced_body_keeps_its_route(clients):
    await fill_old(clients.amqp)
    queue = OLD_TOPIC, "queue"
    await run(clients, move_request(*queue, to=queue, at=[2], value=b"new"))
    assert await routes_in(clients.amqp, OLD) == SENT


@pytest.mark.parametrize("is_return", [False, True])
@pytest.mark.parametrize("is_kept", [False, True])
@with_every_client
async def test_a_redrive(clients, *, is_kept, is_return):
    missing = {**TO_DEAD, "x-dead-letter-routing-key": "missing"}
    await fill_old(clients.amqp, missing if is_kept else TO_DEAD)
    await reject_all(clients.amqp)
    request = admin.RedriveRequest(
        dead_letter_topic=OLD_TOPIC if is_kept else "dead",
        kept_by="queue" if is_kept else "",
        **({} if is_return else TO_NEW),
    )
    await run(clients, request)
    assert await routes_in(clients.amqp, OLD if is_return else NEW) == (
        SENT if is_return else MOVED
    )
