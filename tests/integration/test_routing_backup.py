"""Restores exchanges and bindings into another cluster."""

import aio_pika
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect, methods
from quorumq.v1 import queues_pb2
from quorumq.v1 import routing_pb2 as pb
from tests.integration.backups import create, restore

BINDINGS = [
    pb.Binding(source="durable", queue="a:b"),
    pb.Binding(source="durable", queue="plain"),
    pb.Binding(source="amq.topic", exchange="durable", routing_key="x.#"),
    pb.Binding(source="passing", queue="plain"),
    pb.Binding(source="durable", exchange="passing"),
]


async def reached(client):
    request = pb.PublishRequest(exchange="amq.topic", records=[{"subject": "x.y"}])
    (result,) = (await client.admin._call(methods.PUBLISH, request)).results
    assert not result.HasField("error")
    return sorted(result.queues)


@pytest.mark.longer
async def test_a_backup_keeps_the_durable_topology(tmp_path):
    async with LocalCluster(1, amqp=True) as old, await connect(old.servers) as client:
        call = client.admin._call
        for name in ("durable", "passing"):
            config = pb.ExchangeConfig(type=pb.EXCHANGE_TYPE_FANOUT, durable=name == "durable")
            await call(
                methods.DECLARE_EXCHANGE, pb.DeclareExchangeRequest(name=name, config=config)
            )
        for name in ("a:b", "plain"):
            await call(methods.DECLARE_QUEUE, queues_pb2.DeclareQueueRequest(name=name))
        await call(methods.BIND, pb.BindRequest(bindings=BINDINGS))
        async with await aio_pika.connect(old.nodes[1].amqp_url) as connection:
            queue = await (await connection.channel()).declare_queue("in-memory", exclusive=True)
            await queue.bind("durable")
            await create(client, tmp_path)
        saved = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        assert b"default/plain" in saved
        assert b"in-memory" not in saved
    async with LocalCluster(1) as new, await connect(new.servers) as client:
        call = client.admin._call
        await restore(client, tmp_path)
        listed = (await call(methods.LIST_BINDINGS, pb.ListBindingsRequest())).bindings
        for row in listed:
            row.ClearField("namespace")
        assert list(listed) == BINDINGS[:3]
        assert await reached(client) == ["a:b", "plain"]

        await call(methods.DELETE_QUEUE, queues_pb2.DeleteQueueRequest(name="plain"))
        await restore(client, tmp_path, {"plain": "copy"})
        assert await reached(client) == ["a:b"]
        await restore(client, tmp_path, {"plain": "plain"})
        assert await reached(client) == ["a:b", "plain"]
