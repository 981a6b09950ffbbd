"""Plants recognizable text through every protocol, and searches files for it."""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

import pika
import redis
from confluent_kafka import Consumer, Producer, TopicPartition

from node.local_cluster import LocalCluster, LocalNode
from node.messaging.queues.transient.budget import QUEUE_BYTES_MAX
from node.store.salvage.checksums import Damage
from node.store.salvage.tables import Table
from quorumq import Client
from tests.integration.backups import produce
from tests.integration.command import quorumq
from tests.integration.sqs_calls import SqsCalls
from tests.integration.watching import until_none

_MARK = b"planted"
_PLANTED = re.compile(_MARK + rb"(?:-[a-z]+-\dz)?")
_WAIT_S = 60


class Planter:
    """`texts` has all that it has planted. Each `number` gives other texts."""

    def __init__(self, cluster: LocalCluster, client: Client, number: int) -> None:
        self.texts: set[bytes] = set()
        self._cluster, self._client, self._number = cluster, client, number

    def text(self, kind: str) -> str:
        self.texts.add((text := f"planted-{kind}-{self._number}z").encode())
        return text

    async def plant(self) -> None:
        nodes = self._cluster.nodes
        await self._client.admin.create_topic(self.text("kafkatopic"))
        await asyncio.gather(
            self._native(),
            self._tiered(),
            self._administer(),
            self._sqs(SqsCalls(nodes[1].sqs_url)),
            asyncio.to_thread(self._kafka),
            asyncio.to_thread(self._amqp, nodes[2]),
            asyncio.to_thread(self._redis, nodes[3]),
            asyncio.to_thread(self._stomp, nodes[1]),
        )

    async def _native(self) -> None:
        client, text = self._client, self.text
        shared = f"{text('namespace')}/{text('sharedtopic')}"
        for topic, placement in ((text("topic"), "dedicated"), (shared, "shared")):
            await client.admin.create_topic(topic, placement=placement)
            await client.admin.create_subscription(topic, text("subscription"), kind="queue")
            async with client.producer(topic) as producer:
                headers = {text("header"): text("headervalue")}
                producer.send(text("value").encode(), key=text("key").encode(), headers=headers)
            async with client.producer(topic) as producer:  # This goes to a blob file.
                producer.send(os.urandom(8_000) + text("largevalue").encode())
            assert await client.pull(topic, text("subscription"), 1, wait_ms=20_000)
        await client.schedules.create_schedule(
            text("scheduledvalue").encode(),
            topic=text("topic"),
            schedule_id=text("schedule"),
            cron="0 9 1 1 *",
        )

    async def _tiered(self) -> None:
        client, topic = self._client, self.text("tieredtopic")
        await client.admin.create_topic(topic, local_retention_bytes=1 << 20)
        for _ in range(8):
            await produce(client, topic, [os.urandom(400_000) + self.text("tieredvalue").encode()])

        async def is_local() -> bool:
            return not (await client.admin.describe_topic(topic)).partitions[0].local_offset

        await until_none(is_local)

    async def _administer(self) -> None:
        user, text = self.text("user"), self.text
        await self._client.security.create_user(user)
        await self._client.security.grant(user, "admin", topic=text("acl"))
        self.texts.add(
            (await self._client.security.create_token(user, access_key=True)).secret.encode()
        )
        policy = "policy", "set", text("policy"), "--pattern", text("pattern"), "--length-max", "9"
        assert (await quorumq(self._cluster, *policy)).code == 0

    async def _sqs(self, sqs: SqsCalls) -> None:
        text, name = self.text, self.text("sqsqueue") + ".fifo"
        tags = {text("sqstag"): text("sqstagvalue")}
        await sqs.call("CreateQueue", QueueName=name, Attributes={"FifoQueue": "true"}, tags=tags)
        attribute = {"DataType": "String", "StringValue": text("sqsattributevalue")}
        await sqs.on_queue(
            name,
            "SendMessage",
            MessageBody=text("sqsbody"),
            MessageGroupId=text("sqsgroup"),
            MessageDeduplicationId="once",
            MessageAttributes={text("sqsattribute"): attribute},
        )

    def _kafka(self) -> None:
        text, topic = self.text, self.text("kafkatopic")
        common = {"bootstrap.servers": self._cluster.kafka_bootstrap, "log_level": 0}
        producer = Producer({**common, "transactional.id": text("transaction")})
        producer.init_transactions(_WAIT_S)
        producer.begin_transaction()
        headers = {text("kafkaheader"): "1"}
        producer.produce(topic, text("kafkavalue"), text("kafkakey"), headers=headers)
        producer.commit_transaction(_WAIT_S)
        consumer = Consumer({**common, "group.id": text("kafkagroup")})
        offsets = [TopicPartition(topic, 0, 1, text("kafkametadata"))]
        assert not consumer.commit(offsets=offsets, asynchronous=False)[0].error
        consumer.close()

    def _amqp(self, node: LocalNode) -> None:
        text = self.text
        with pika.BlockingConnection(pika.URLParameters(node.amqp_url)) as connection:
            channel, exchange, key = connection.channel(), text("exchange"), text("routingkey")
            channel.confirm_delivery()
            channel.exchange_declare(exchange, durable=True)
            channel.queue_declare(queue := f"{text('amqpqueue')} with spaces", durable=True)
            channel.queue_bind(queue, exchange, key)
            properties = pika.BasicProperties(headers={text("amqpheader"): 1})
            channel.basic_publish(exchange, key, text("amqpbody"), properties)

    def _redis(self, node: LocalNode) -> None:
        text, stream = self.text, f"{self.text('stream')}:1"
        with redis.Redis.from_url(node.redis_url) as client:
            client.xadd(stream, {text("field"): text("fieldvalue")})
            client.xgroup_create(stream, text("redisgroup"), "0")
            assert client.xreadgroup(text("redisgroup"), text("consumer"), {stream: ">"})

    def _stomp(self, node: LocalNode) -> None:
        text, (host, _, port) = self.text, node.stomp_endpoint.rpartition(":")
        frames = (
            f"CONNECT\naccept-version:1.2\nhost:localhost\nclient-id:{text('clientid')}\n\n\0"
            f"SUBSCRIBE\nid:1\ndestination:/topic/{text('jmstopic')}\n"
            f"activemq.subscriptionName:{text('durable')}\nselector:a='{text('selector')}'\n\n\0"
            f"SEND\ndestination:/queue/{text('jmsqueue')}\npersistent:true\nreceipt:sent\n\n"
            f"{text('stompbody')}\0"
        )
        with socket.create_connection((host, int(port)), _WAIT_S) as connection:
            connection.sendall(frames.encode())
            with connection.makefile("rb") as replies:
                assert b"receipt-id:sent\n" in replies

    def overfill_a_queue(self, node: LocalNode) -> pika.BlockingConnection:
        """Makes an exclusive queue spill. It lasts until the connection is closed."""
        connection = pika.BlockingConnection(pika.URLParameters(f"{node.amqp_url}?heartbeat=0"))
        channel = connection.channel()
        channel.confirm_delivery()
        queue = channel.queue_declare("", exclusive=True).method.queue
        body = self.text("spilled").encode().ljust(512 << 10)
        for _ in range(QUEUE_BYTES_MAX // len(body) + 8):
            channel.basic_publish("", queue, body)
        return connection


def found_in(
    folder: Path, secrets: set[bytes], omitted: Collection[Path] = ()
) -> dict[bytes, Path]:
    """Returns the planted texts, the fragments of any, and the `secrets`, each with a file that has
    it. Files may come and go meanwhile."""
    found = {}
    secrets = {one for one in secrets if not one.startswith(_MARK)}
    for path in set(_paths(folder)) - set(omitted):
        with suppress(FileNotFoundError):
            for data in _contents(path, folder):
                hits = _PLANTED.findall(data) if _MARK in data else []
                found |= dict.fromkeys([*hits, *(one for one in secrets if one in data)], path)
                if _MARK.hex().upper().encode() in data:  # RocksDB logs keys like this.
                    found[_MARK] = path
    return found


def table_keys(folder: Path) -> Iterator[bytes]:
    for path in _paths(folder):
        if path.suffix == ".sst":
            with suppress(FileNotFoundError):
                yield from (row.key for row in Table(path, Damage()).versions())


def _paths(folder: Path) -> Iterator[Path]:
    """Unlike `rglob`, this skips a directory that is deleted meanwhile."""
    for parent, directories, files in os.walk(folder):
        yield from (Path(parent, name) for name in (*directories, *files))


def _contents(path: Path, folder: Path) -> Iterator[bytes]:
    yield bytes(path.relative_to(folder))
    if path.is_file():
        yield path.read_bytes()
    if path.suffix == ".sst":  # Its blocks are compressed, and its keys share their prefixes.
        table = Table(path, Damage())
        yield b"\0".join(row.key + row.value for row in (*table.versions(), *table.range_deletions))
