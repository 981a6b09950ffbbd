"""A Kafka group keeps its offsets, and moves from the controller to its partition."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from confluent_kafka import TopicPartition

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.kafka.confluent import ConfluentClients, numbers
from tests.kafka.test_groups import PollingMember, settle
from tests.kafka.waiting import PATIENCE_S

NAME = "carried-over"
_SETTINGS = {"enable_auto_commit": False}


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    with ConfluentClients(cluster.kafka_bootstrap) as kafka:
        await asyncio.to_thread(kafka.create, NAME, 2)
        await asyncio.to_thread(_consume, kafka, 0)
    yield
    with ConfluentClients(cluster.kafka_bootstrap) as kafka:
        members = await asyncio.to_thread(_consume, kafka, 20)
        assert len((await client.admin.describe_topic("$internal/groups")).partitions) == 8
        described = await client.admin.describe_consumer_group(NAME)
        assert described.group.lag_records == 0
        ids = {member.consumer.memberid() for member in members}
        assert {member.member_id for member in described.members} == ids


def _consume(kafka: ConfluentClients, done: int) -> list[PollingMember]:
    """Checks the offsets so far, and then receives and commits 20 more records."""
    members = [PollingMember(kafka, [NAME], **_SETTINGS) for _ in range(2)]
    partitions = [TopicPartition(NAME, number) for number in range(2)]
    committed = members[0].consumer.committed(partitions, PATIENCE_S)
    assert sum(max(0, one.offset) for one in committed) == done
    settle(members, [1, 1], 0)
    producer = kafka.producer(enable_idempotence=True)
    for number, value in enumerate(numbers(done, done + 20)):
        producer.produce(NAME, value, partition=number % 2)
    assert not producer.flush(PATIENCE_S)
    settle(members, [1, 1], 20)
    assert sorted(members[0].values + members[1].values, key=int) == numbers(done, done + 20)
    for member in members:
        member.consumer.commit(asynchronous=False)
    return members
