"""Restores a consumer group, while its member is still running, into another cluster."""

import asyncio
import time

import pytest
from confluent_kafka import OFFSET_INVALID, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.backups import create, restore

GROUP = "billing@shop"


def consumer_of(cluster):
    settings = {"group.id": GROUP, "enable.auto.commit": False}
    return Consumer({"bootstrap.servers": cluster.kafka_bootstrap, **settings})


def join_and_commit(consumer):
    consumer.subscribe(["orders"])
    deadline = time.monotonic() + 60
    while not consumer.assignment():
        assert time.monotonic() < deadline
        consumer.poll(0.05)
    consumer.commit(offsets=[TopicPartition("orders", 0, 7, "note")], asynchronous=False)


def state_of(cluster):
    admin, consumer = (
        AdminClient({"bootstrap.servers": cluster.kafka_bootstrap}),
        consumer_of(cluster),
    )
    try:
        found = consumer.committed([TopicPartition("orders", n) for n in (0, 1)], timeout=60)
    finally:
        consumer.close()
    listed = admin.list_consumer_groups(request_timeout=60).result().valid
    groups = [(group.group_id, group.state.name) for group in listed]
    return groups, [(one.offset, one.metadata) for one in found]


@pytest.mark.longer
async def test_a_restored_group_has_its_offsets_and_no_members(tmp_path):
    async with LocalCluster(1, kafka=True) as old, await connect(old.servers) as client:
        await client.admin.create_topic("orders", partitions=2)
        consumer = consumer_of(old)
        try:
            await asyncio.to_thread(join_and_commit, consumer)
            await create(client, tmp_path)
        finally:
            await asyncio.to_thread(consumer.close)
    async with LocalCluster(1, kafka=True) as new, await connect(new.servers) as client:
        await restore(client, tmp_path)
        groups, offsets = await asyncio.to_thread(state_of, new)
    assert (groups, offsets) == ([(GROUP, "EMPTY")], [(7, "note"), (OFFSET_INVALID, None)])
