"""Gives each protocol a producer and a consumer on one node, behind a common interface.

`create` makes the queue `t` in the way that is usual for the protocol, and `open` attaches to it.
`send` returns with the confirmation, `receive` waits for a message, and `acknowledge` returns with
the reply, if the protocol has one.
"""

import json

from kafka.protocol.consumer.group import OffsetCommitRequest

from node.protocols.activemq.openwire import commands as openwire
from node.protocols.amqp import methods as amqp
from node.server.http_port import HttpPort
from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import records_pb2
from tests.simulation.admin_harness import ask, create
from tests.simulation.consuming_harness import create_queue, settlement
from tests.simulation.kafka import records as kafka
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.openwire.client import JmsClient
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.redis.harness import WireClient as RedisClient
from tests.simulation.sockets import SingleRequest
from tests.simulation.sqs.harness import Sqs
from tests.simulation.stomp.harness import StompCluster

_BATCH = records_pb2.RecordBatch(record_count=1, records={"records": [{"value": b"job"}]})
_PRODUCE = pb.ProduceRequest(topic="t", partition=0, batch=_BATCH)


class Clients:
    def __init__(self, cluster, node_id):
        self.cluster, self.node_id, self.node = cluster, node_id, cluster.nodes[node_id]

    async def create(self):
        await create(self.cluster, self.node_id, "t", partitions=1)
        await create_queue(self.cluster)

    async def open(self):
        pass

    async def close(self):
        pass


class GrpcStream(Clients):
    async def open(self):
        channel = self.cluster.clients.channel(self.node.client_endpoint)
        self._producer = channel.bidi_stream(methods.PRODUCE_STREAM)
        self._consumer = channel.bidi_stream(methods.CONSUME)
        opened = pb.OpenSession(topic="t", subscription="q", window_records=100)
        await self._consumer.write(pb.ConsumeRequest(open=opened))

    async def send(self):
        await self._producer.write(pb.ProduceStreamRequest(produce=_PRODUCE))
        assert not (await anext(self._producer)).produced.HasField("error")

    async def receive(self):
        return await self._next("delivery")

    async def acknowledge(self, delivery):
        settle = pb.Settle(settle_id=1, settlements=[settlement(delivery)])
        await self._consumer.write(pb.ConsumeRequest(settle=settle))
        await self._next("settled")

    async def _next(self, event):
        async for response in self._consumer:
            if response.HasField(event):
                return getattr(response, event)
        raise AssertionError("the stream has ended")


class GrpcPull(Clients):
    async def open(self):
        self._pulls = 0

    async def send(self):
        await ask(self.cluster, self.node_id, methods.PRODUCE, _PRODUCE)

    async def receive(self):
        self._pulls += 1
        request = pb.PullRequest(
            topic="t", subscription="q", request_id=str(self._pulls), max_records=1, wait_ms=5_000
        )
        (delivery,) = (await ask(self.cluster, self.node_id, methods.PULL, request)).deliveries
        return delivery

    async def acknowledge(self, delivery):
        request = pb.AckRequest(topic="t", subscription="q", settlements=[settlement(delivery)])
        await ask(self.cluster, self.node_id, methods.ACK, request)


class Http(Clients):
    async def open(self):
        self._adapter = HttpPort(server_parts(self.node, self.node.broker), NO_PORT)
        await self._adapter._runner.setup()

    async def close(self):
        await self._adapter.close(grace_s=0.0)

    async def send(self):
        await self._post("topics/t/records", records=[{"value": "job"}])

    async def receive(self):
        (record,) = (await self._post("topics/t/subscriptions/q/pull", wait_ms=5_000))["records"]
        return record

    async def acknowledge(self, record):
        await self._post("settle", action="ack", receipts=[record["receipt"]])

    async def _post(self, path, **document):
        body = json.dumps(document)
        head = f"POST /api/v1/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(body)}"
        request = f"{head}\r\nContent-Type: application/json\r\n\r\n{body}"
        socket = SingleRequest(self._adapter, ("10.0.0.1", 1), request.encode())
        await socket.closed.wait()
        status, _, body = socket.response.partition(b"\r\n\r\n")
        assert status.split()[1] == b"200", socket.response
        return json.loads(body)


class Amqp(Clients):
    async def create(self):
        self._producer = await self.cluster.channel(self.node_id)
        await self._producer.declare("t", durable=True)

    async def open(self):
        await self._producer.call(amqp.ConfirmSelect())
        self._consumer = await self.cluster.channel(self.node_id)
        await self._consumer.consume("t")

    async def send(self):
        self._producer.publish("t", b"job")
        await self._producer.take(kind=amqp.BasicAck)

    async def receive(self):
        return (await self._consumer.take())[0]

    async def acknowledge(self, message):
        self._consumer.ack(message.method.delivery_tag)


class Kafka(Clients):
    async def create(self):
        self._producer = KafkaCluster.connect(self.cluster, self.node_id)
        self._consumer = KafkaCluster.connect(self.cluster, self.node_id)
        self._offset = 0
        await self._producer.create_topic("t")

    async def send(self):
        offset = await kafka.produce(self._producer, kafka.batch_of(b"job"), topic="t")
        assert isinstance(offset, int), offset

    async def receive(self):
        (found,) = await kafka.fetch(self._consumer, self._offset, topic="t", max_wait_ms=5_000)
        assert kafka.values_in(found) == {self._offset: b"job"}
        self._offset += 1
        return self._offset

    async def acknowledge(self, offset):
        topic = OffsetCommitRequest.OffsetCommitRequestTopic
        one = topic.OffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
        request = OffsetCommitRequest(
            group_id="g",
            member_id="",
            generation_id_or_member_epoch=-1,
            topics=[topic(name="t", partitions=[one])],
        )
        assert not (await self._consumer.call(request, 8)).topics[0].partitions[0].error_code


class SqsQueue(Clients):
    async def create(self):
        self._sqs = Sqs(self.cluster, self.node_id)
        await self._sqs.create("t")

    async def send(self):
        await self._sqs.send("t", "job")

    async def receive(self):
        (message,) = await self._sqs.receive("t", WaitTimeSeconds=5)
        return message

    async def acknowledge(self, message):
        await self._sqs.delete("t", message)


class RedisGroup(Clients):
    async def create(self):
        self._producer = RedisClient(self.node.redis, ("10.0.0.1", 1))
        self._consumer = RedisClient(self.node.redis, ("10.0.0.1", 2))
        await self._consumer.call("XGROUP", "CREATE", "t", "g", "$", "MKSTREAM")

    async def send(self):
        await self._producer.call("XADD", "t", "*", "body", "job")

    async def receive(self):
        read = "XREADGROUP", "GROUP", "g", "c", "BLOCK", 5_000, "STREAMS", "t", ">"
        ((_, ((entry_id, _),)),) = await self._consumer.call(*read)
        return entry_id

    async def acknowledge(self, entry_id):
        assert await self._consumer.call("XACK", "t", "g", entry_id) == 1


class OpenWire(Clients):
    _QUEUE = openwire.WireQueue("t")

    async def create(self):
        await (await self._connect(1)).consume(self._QUEUE, 0)

    async def open(self):
        self._producer = await self._connect(2)
        self._consumer = await (await self._connect(3)).consume(self._QUEUE)

    async def _connect(self, port):
        client = JmsClient(f"ID:host-1-1700000000000-1:{port}")
        client.attach(self.node.openwire, ("10.0.0.1", port))
        await client.open(client_id=f"client-{port}")
        return client

    async def send(self):
        await self._producer.send(self._QUEUE, "job")

    async def receive(self):
        return await self._consumer.receive()

    async def acknowledge(self, dispatch):
        await self._consumer.client.call(self._consumer.ack_command([dispatch]))


class Stomp(Clients):
    async def create(self):
        self._producer = await self._connect()
        await self._producer.subscribe("/queue/t")
        await self._producer.call("UNSUBSCRIBE", id="s")

    async def open(self):
        self._consumer = await self._connect()
        await self._consumer.subscribe("/queue/t", "client-individual")

    async def _connect(self):
        client = StompCluster.socket(self.cluster, self.node_id)
        await client.open()
        return client

    async def send(self):
        await self._producer.publish("/queue/t", b"job")

    async def receive(self):
        return (await self._consumer.take())[0]

    async def acknowledge(self, message):
        await self._consumer.ack(message)


PROTOCOLS = {
    "gRPC streams": GrpcStream,
    "gRPC pull": GrpcPull,
    "HTTP": Http,
    "AMQP": Amqp,
    "Kafka": Kafka,
    "SQS": SqsQueue,
    "Redis": RedisGroup,
    "OpenWire": OpenWire,
    "STOMP": Stomp,
}
