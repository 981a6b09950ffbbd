"""Older records keep their timestamps when a topic gets LogAppendTime."""

from __future__ import annotations

from collections.abc import AsyncIterator

from confluent_kafka import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.kafka.confluent import ConfluentClients, receive, result
from tests.kafka.waiting import until

TOPIC = "append-times"


def configure(kafka: ConfluentClients) -> None:
    entry = ConfigEntry(
        "message.timestamp.type", "LogAppendTime", incremental_operation=AlterConfigOpType.SET
    )
    resource = ConfigResource("topic", TOPIC, incremental_configs=[entry])
    result(kafka.admin.incremental_alter_configs([resource]))


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    with ConfluentClients(cluster.kafka_bootstrap) as kafka:
        kafka.create(TOPIC)
        kafka.send(TOPIC, [{"value": b"old", "timestamp": 5}])
    yield
    with ConfluentClients(cluster.kafka_bootstrap) as kafka:
        configure(kafka)
        (sent,) = until(
            lambda: kafka.send(TOPIC, [{"value": b"new", "timestamp": 5}]),
            lambda reports: reports[0].timestamp()[0] == TIMESTAMP_LOG_APPEND_TIME,
        )
        old, *_, new = receive(kafka.reader(TOPIC), sent.offset() + 1)
        assert (old.timestamp(), new.timestamp()) == ((TIMESTAMP_CREATE_TIME, 5), sent.timestamp())
