"""Restores declared queues with their priorities, death histories and dead letters."""

import asyncio

import aio_pika
import pytest

from node.local_cluster import LocalCluster
from node.v1.backup_pb2 import EndRestoreRequest
from quorumq import connect
from tests.integration.backups import create, eventually, pull, restore

INTO_RANKED = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "ranked"}


@pytest.mark.longer
async def test_a_restore_loses_no_message_of_a_declared_queue(tmp_path):
    async with (
        LocalCluster(1, amqp=True) as old,
        await connect(old.servers) as client,
        await aio_pika.connect(old.nodes[1].amqp_url) as connection,
    ):
        channel = await connection.channel()
        await channel.declare_queue("ranked", arguments={"x-max-priority": 255})
        work = await channel.declare_queue("work", auto_delete=True, arguments=INTO_RANKED)
        publish = channel.default_exchange.publish
        await publish(aio_pika.Message(b"low", priority=10), "ranked")
        await publish(aio_pika.Message(b"rejected", priority=200), "work")
        await channel.set_qos(prefetch_count=2)
        inbox = asyncio.Queue()
        await work.consume(inbox.put)
        await (await inbox.get()).reject()
        await publish(aio_pika.Message(b"held"), "work")
        await inbox.get()
        await publish(aio_pika.Message(b"expired", priority=100, expiration=2), "work")
        # A leased message does not expire. One that moved during the backup could appear twice.
        await inbox.get()

        async def has_moved():
            ranked = await channel.declare_queue("ranked", passive=True)
            return ranked.declaration_result.message_count == 2

        await eventually(has_moved)
        await create(client, tmp_path)

    async def delay_the_destination(request):
        if isinstance(request, EndRestoreRequest) and request.topic == "default/ranked":
            await asyncio.sleep(2)  # Meanwhile, the message in `work` expires.

    async with LocalCluster(1, amqp=True) as new, await connect(new.servers) as client:
        await restore(client, tmp_path, before=delay_the_destination)
        async with await aio_pika.connect(new.nodes[1].amqp_url) as connection:
            channel = await connection.channel()

            async def has_all():
                ranked = await channel.declare_queue("ranked", passive=True)
                return ranked.declaration_result.message_count == 3

            await eventually(has_all)
            first = await (await channel.get_queue("ranked")).get(no_ack=True)
            assert (first.body, first.priority) == (b"rejected", 200)
            assert [death["reason"] for death in first.headers["x-death"]] == ["rejected"]
        rest = await pull(client, "ranked", "queue", 2)
        assert [(one.record.value, one.record.priority) for one in rest] == [
            (b"expired", 100),
            (b"low", 10),
        ]
        assert [one.record.value for one in await pull(client, "work", "queue", 1)] == [b"held"]
