"""Tests a rolling upgrade under load from machine version 7 to 8, which Kafka clients need."""

import asyncio

import pytest
from confluent_kafka import Consumer, Producer

from node.local_cluster import LocalCluster
from node.local_node import free_ports
from quorumq import connect
from quorumq.errors import FeatureNotEnabled
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.backups import create, restore, values
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import until_none


def produce_and_consume(bootstrap):
    """Produces a record, and returns the first two values that the group `audit` receives."""
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    producer.produce("events", b"from Kafka", key=b"kafka")
    assert producer.flush(60) == 0
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "audit"})
    try:
        consumer.subscribe(["events"])
        return [message.value() for message in consumer.consume(2, timeout=60)]
    finally:
        consumer.close()


async def test_old_topics_gain_the_features_with_the_last_node(release, tmp_path):
    old = release("975d26f")
    async with (
        LocalCluster(environment=old.environment, settings=SETTINGS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("events")
        await client.admin.create_subscription("events", "audit", kind="stream", start="earliest")
        for value in (b"first", b"second"):
            await client.send("events", value, key=b"native")
        async with client.reader("events", max_records=1) as reader:
            await anext(reader)
            await reader.commit("audit")
        await create(client, tmp_path)
        listeners = [f"127.0.0.1:{port}" for port in free_ports(3)]

        async with QueueLoad(client, "load", pause_s=0.01).running() as load:
            for node, listener in zip(cluster.nodes.values(), listeners, strict=True):
                assert (await client.admin.get_cluster()).machine_version == 7
                if node.node_id > 1:
                    async with await connect(cluster.nodes[1].client_endpoint) as upgraded:
                        for change in ({"compaction": True}, {"partitions": 2}):
                            with pytest.raises(FeatureNotEnabled):
                                await upgraded.admin.alter_topic("events", **change)
                node.settings["kafka_listen"] = listener
                await upgrade(cluster, client, node.node_id)
                await load.progress(100)
            await until_none(lambda: outdated(cluster, client))
            await client.admin.alter_topic("load", partitions=6)
            await load.progress(100)

        received = await asyncio.to_thread(produce_and_consume, ",".join(listeners))
        assert received == [b"second", b"from Kafka"]
        await client.admin.alter_topic("events", compaction=True)

        async def superseded():
            return b"first" in await values(client, "events")

        await until_none(superseded)
        assert await old.program("read_values", cluster.servers, "events") == [
            "second",
            "from Kafka",
        ]
        await restore(client, tmp_path, {"events": "copy"})
        assert await values(client, "copy") == [b"first", b"second"]
