"""Drains a real RabbitMQ under traffic, while it and the node that runs the mirror are killed."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from functools import partial

import pika
import pytest

from node.local_node import free_ports
from tests.amqp.parity.rabbitmq import rabbitmq
from tests.integration import drains

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(400)]

# The second mirror trusts the message ids, and so must produce no duplicates.
QUEUES = {"plain.classic": "classic", "plain.quorum": "quorum", "unique.quorum": "quorum"}


def message(queue, number):
    headers = {"number": number, "raw": b"\xff\0", "nested": {"list": [1, "ü", None]}}
    properties = pika.BasicProperties(
        *("text/plain", "identity", headers, 2, 3, f"c{number}", "replies", "3600000"),
        *(f"m{number}", 1_700_000_000 + number, "kind", "guest", "app"),
    )
    return "orders", queue, properties, b"%d " % number * (40_000 if number % 500 == 7 else 3)


@contextmanager
def sender(url, queue):
    with drains.amqp_channel(url) as channel:

        def send(number):
            exchange, key, properties, body = message(queue, number)
            channel.basic_publish(exchange, key, body, properties, mandatory=True)

        yield send


def declare(channel):
    channel.exchange_declare("orders", "direct", durable=True)
    for queue, kind in QUEUES.items():
        channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
        channel.queue_bind(queue, "orders", queue)
    channel.queue_declare("plain.stream", durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_declare("plain.exclusive", exclusive=True)


async def test_every_message_arrives_in_order_despite_kills(cluster, client, tmp_path) -> None:
    ports = free_ports(4)
    url, password = f"amqp://127.0.0.1:{ports[0]}", tmp_path / "password"
    password.write_text("guest")
    addresses = {"rabbit:5672": f"127.0.0.1:{ports[0]}", "rabbit:15672": f"127.0.0.1:{ports[3]}"}
    dry_run, create, status, promote = drains.runbook(
        cluster, "RabbitMQ", password, addresses | {"admin": "guest"}
    )
    options = {"management": f"http://127.0.0.1:{ports[3]}", "message_ids": "unique"}
    create_unique = partial(
        client.mirrors.create_mirror, "unique", url, user="guest", password="guest", options=options
    )
    traffic = {queue: drains.Traffic(partial(sender, url, queue)) for queue in QUEUES}
    async with drains.flowing(traffic.values()) as stop_traffic:
        async with rabbitmq(tmp_path, ports):
            with drains.amqp_channel(url) as channel:
                declare(channel)
                plan = (await create_unique(dry_run=True)).plan
                assert "it is a stream" in await dry_run()
            obstacles = {item.name: item.obstacle for item in plan if item.obstacle}
            assert obstacles.keys() == {"plain.stream", "plain.exclusive"}
            assert {*QUEUES, "orders"} <= {item.name for item in plan}

            await create("--pattern", "^plain")
            await create_unique(pattern="^unique", drain=True)
            await drains.grows(client, QUEUES)
            killed = await drains.kill_controller(cluster, client)
            await drains.grows(client, QUEUES)
            await cluster.restart(killed)
        await drains.problem(client, "rabbit", "cannot connect")
        assert "cannot connect" in await status()
        async with rabbitmq(tmp_path, ports):
            await drains.grows(client, QUEUES)
            await stop_traffic()
            await asyncio.gather(promote(), drains.promote(client, "unique"))
            with drains.amqp_channel(url) as channel:
                for queue in QUEUES:
                    assert not channel.queue_declare(queue, passive=True).method.message_count

    for queue in QUEUES:
        received = await asyncio.to_thread(drains.amqp_messages, cluster.nodes[1].amqp_url, queue)
        numbers = [properties["headers"]["number"] for _, _, properties, _ in received]
        for number, found in zip(numbers, received, strict=True):
            exchange, key, properties, body = message(queue, number)
            assert found == (exchange, key, vars(properties), body)
        duplicates = traffic[queue].check(numbers)
        print(f"{queue}: {len(numbers)} messages, of which {duplicates} are duplicates")
        assert not (duplicates and queue.startswith("unique"))
    assert (
        await client.routing.publish("orders", b"", routing_key="plain.quorum")
    ).queue_count == 1


QUORUM, TIMED = {"x-queue-type": "quorum"}, {"x-consumer-timeout": 2_000}
KINDS = {
    "single": {"x-single-active-consumer": True},
    "single.quorum": QUORUM | {"x-single-active-consumer": True},
    "transient": {},
    "priority": {"x-max-priority": 5},
    "lazy": {"x-queue-mode": "lazy", "x-queue-version": 2},
    "bounded": {"x-max-length": 12, "x-overflow": "reject-publish"},
    "brief": {"x-message-ttl": 600_000},
    "unlimited.quorum": QUORUM | {"x-delivery-limit": -1, "x-quorum-initial-group-size": 1},
    "full": TIMED,
    "full.quorum": QUORUM | TIMED | {"x-delivery-limit": 1},
    "full.expiring": TIMED | {"x-expires": 15_000},
    "full.expiring.quorum": QUORUM | TIMED | {"x-expires": 15_000},
}


async def test_every_kind_of_queue_is_drained_once_although_consumers_time_out(
    cluster, client, tmp_path
) -> None:
    ports, sent = free_ports(4), [b"%d" % number for number in range(12)]
    url, limit = f"amqp://127.0.0.1:{ports[0]}", {"namespace": "kinds", "is_operator": True}
    await client.policies.set_policy("limit", "^full", length_max=2, **limit)
    async with rabbitmq(tmp_path, ports):
        with drains.amqp_channel(url) as channel:
            for queue, arguments in KINDS.items():
                channel.queue_declare(queue, durable=queue != "transient", arguments=arguments)
                for body in sent:
                    channel.basic_publish("", queue, body)
        login = {"user": "guest", "password": "guest"}
        options = {"management": f"http://127.0.0.1:{ports[3]}"}
        await client.mirrors.create_mirror(
            "kinds", url, drain=True, target_namespace="kinds", options=options, **login
        )

        async def has_outlasted_the_expiry():
            return (tmp_path / "rabbitmq.log").read_text().count("has timed out waiting") >= 14

        await drains.eventually(has_outlasted_the_expiry)
        await client.policies.delete_policy("limit", **limit)
        for queue in KINDS:
            await drains.reaches(client, queue, len(sent), "kinds")
        await client.mirrors.promote_mirror("kinds", allow_data_loss=True)
        await drains.promote(client, "kinds")
    here = f"amqp://{cluster.nodes[1].amqp_endpoint}/kinds"
    found = {queue: [one[3] for one in drains.amqp_messages(here, queue)] for queue in KINDS}
    assert found == dict.fromkeys(KINDS, sent)
