"""Starts consumers while their committed offsets cannot be fetched."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka import TopicPartition as AioPartition
from confluent_kafka import TopicPartition
from kafka import KafkaConsumer
from kafka import TopicPartition as PythonPartition

from node.store.metadata.coordinator_placement import COORDINATORS, group_among
from node.store.metadata.topics.model import GROUPS_TOPIC
from node.store.metadata.topics.names import escape
from tests.kafka.confluent import numbers, receive, values
from tests.kafka.waiting import PATIENCE_S, until
from tests.kafka.wire import WireConnection

NOT_COORDINATOR = 16


@pytest.fixture
def consumer(kafka, name):
    """Has committed offset 4 of ten records, so it knows the coordinator."""
    kafka.create(name)
    kafka.send_numbers(name, 0, 10)
    consumer = kafka.consumer(name, enable_auto_commit=False)
    consumer.commit(offsets=[TopicPartition(name, 0, 4)], asynchronous=False)
    return consumer


@pytest.fixture
def move_coordinator(cluster, client, name):
    """The old coordinator keeps running, so clients notice the move only by its responses."""

    def error_of(node_id):
        with WireConnection(cluster.nodes[node_id].kafka_endpoint) as connection:
            return connection.call("OffsetFetch", 7, group_id=name, topics=[]).error_code

    async def move() -> None:
        # librdkafka's admin client would fail if the cluster moved the coordinator meanwhile.
        old, *_ = until(lambda: [node_id for node_id in cluster.nodes if not error_of(node_id)])
        shard = group_among(tuple(range(COORDINATORS)), escape(name))
        await client.admin.transfer_leader(GROUPS_TOPIC, shard, to_node_id=old % 3 + 1)
        until(lambda: error_of(old) == NOT_COORDINATOR)

    return move


async def test_librdkafka_follows_a_moved_coordinator(consumer, move_coordinator, name) -> None:
    await move_coordinator()
    consumer.assign([TopicPartition(name, 0)])
    assert values(receive(consumer, 6)) == numbers(4, 10)


@pytest.mark.usefixtures("consumer")
async def test_aiokafka_keeps_its_offset_when_the_coordinator_moves(
    cluster, move_coordinator, name
) -> None:
    settings = {"group_id": name, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    partition = AioPartition(name, 0)
    async with AIOKafkaConsumer(bootstrap_servers=cluster.kafka_bootstrap, **settings) as reader:
        assert await reader.committed(partition) == 4
        await move_coordinator()
        reader.assign([partition])
        assert (await asyncio.wait_for(reader.getone(), PATIENCE_S)).offset == 4


@pytest.mark.usefixtures("consumer")
async def test_kafka_python_follows_a_moved_coordinator(cluster, move_coordinator, name) -> None:
    servers, partition = cluster.kafka_bootstrap.split(","), PythonPartition(name, 0)
    with KafkaConsumer(bootstrap_servers=servers, group_id=name) as reader:
        assert reader.committed(partition) == 4
        await move_coordinator()
        assert reader.committed(partition) == 4
