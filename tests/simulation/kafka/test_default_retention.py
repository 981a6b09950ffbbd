"""Kafka's default retention spares the backlog of a queue, but a chosen retention does not."""

import asyncio

import pytest

from node.protocols.kafka.admin import config_types
from node.store.metadata.topics import topic_settings
from quorumq import QuorumqError
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.kafka.admin import alter
from tests.simulation.kafka.harness import with_kafka
from tests.simulation.kafka.records import TOPIC

pytestmark = pytest.mark.longer

DEFAULT_MS = 21_000
DELETE = 1  # the operation of IncrementalAlterConfigs


def test_the_broker_recognizes_the_defaults_of_kafka():
    assert config_types.DEFAULTS["retention.ms"] == str(topic_settings.KAFKA_RETENTION_MS)
    assert config_types.DEFAULTS["max.message.bytes"] == str(topic_settings.KAFKA_RECORD_BYTES)


@pytest.fixture
def short_default(monkeypatch):
    monkeypatch.setitem(config_types.DEFAULTS, "retention.ms", str(DEFAULT_MS))
    monkeypatch.setattr(topic_settings, "KAFKA_RETENTION_MS", DEFAULT_MS)


async def fill(native):
    """Stores five records, of which the queue has settled two."""
    await native.routing.declare_queue(TOPIC)
    async with native.producer(TOPIC) as producer:
        for _ in range(5):
            await producer.send(b"order")
            await asyncio.sleep(0.1)
    records = await native.pull(TOPIC, "queue", 2, wait_ms=1_000)
    await native.settle([one.receipt for one in records])


async def kept(native):
    await asyncio.sleep(60)
    described = await native.admin.describe_topic(TOPIC)
    return described.partitions[0].record_count


@pytest.mark.parametrize(
    ("configs", "change", "expected"),
    [
        ({}, {}, 3),
        ({"max.message.bytes": "5000"}, {}, 3),
        ({}, {"batch_bytes_max": 2 << 20}, 3),
        ({"retention.ms": str(DEFAULT_MS)}, {}, 0),
        ({}, {"retention_ms": 30_000}, 0),
        ({}, {"retention_keeps_backlog": False}, 0),
    ],
)
@with_kafka(nodes=1)
async def test_a_kafka_topic(cluster, *, short_default, configs, change, expected):
    await cluster.connect().create_topic(TOPIC, 1, configs)
    async with await ClusterBackend(cluster).connect() as native:
        if change:
            await native.admin.alter_topic(TOPIC, **change)
        await fill(native)
        assert await kept(native) == expected


@pytest.mark.parametrize(("is_reset", "expected"), [(False, 0), (True, 3)])
@with_kafka(nodes=1)
async def test_a_native_topic(cluster, *, short_default, is_reset, expected):
    async with await ClusterBackend(cluster).connect() as native:
        await native.admin.create_topic(TOPIC, retention_ms=DEFAULT_MS + is_reset)
        if is_reset:
            assert await alter(cluster.connect(), ("retention.ms", DELETE, None)) == 0
        await fill(native)
        assert await kept(native) == expected


@with_kafka(nodes=1)
async def test_even_a_longer_retention_of_a_policy_needs_consent(cluster, *, short_default):
    await cluster.connect().create_topic(TOPIC, 1, {})
    async with await ClusterBackend(cluster).connect() as native:
        await fill(native)
        assert await kept(native) == 3
        with pytest.raises(QuorumqError, match="3 messages"):
            await native.policies.set_policy("old", "", retention_ms=30_000)
        await native.policies.set_policy("old", "", retention_ms=30_000, allow_data_loss=True)
        assert await kept(native) == 0
