"""Every writer sends a key to the partition in which Kafka clients have stored it."""

import asyncio
from dataclasses import replace
from functools import partial
from zlib import crc32

import pytest

from node.api.records import encode_batch
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.cli.framework.failures import CommandFailed
from node.cli.messages.key_partitions import KeyPartitions, with_chosen_hash
from node.cli.messages.produce import produce_lines
from node.cli.messages.produce_input import ProduceSettings
from node.v1.wire_pb2 import ProduceRequest
from quorumq import errors
from quorumq.partitioner import kafka_partition_of, librdkafka_partition_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.backup.harness import BackupScene
from tests.simulation.kafka.admin import SET, alter
from tests.simulation.kafka.harness import KafkaCluster, with_kafka
from tests.simulation.kafka.records import TOPIC, batch_of, produce
from tests.simulation.mirrors.harness import two_sites

pytestmark = pytest.mark.longer

KEYS = [b"customer-%d" % number for number in range(20)]
JAVA = [kafka_partition_of(key, 3) for key in KEYS]
TOMBSTONES = ProduceSettings(None, None, [], None, None, None, None, False, tombstones=True)
JSONL = replace(TOMBSTONES, tombstones=False, input_format="jsonl")


def other_partition_of(key, partitions):
    return crc32(key[::-1]) % partitions


async def fill(cluster, partition_of, partitions=3, keys=KEYS):
    kafka = cluster.connect()
    for key in keys:
        batch = batch_of(b"old", key=key)
        assert await produce(kafka, batch, partition=partition_of(key, partitions)) >= 0


async def run_produce(client, file, lines, settings, topic=TOPIC):
    file.write_bytes(b"\n".join(lines))
    async with client.producer(topic) as producer:
        await produce_lines(producer, str(file), settings, KeyPartitions(client, topic))


async def partitions_of(client, value, topic=TOPIC):
    reader = client.reader(topic, follow=False)
    found = {record.key: record.partition async for record in reader if record.value == value}
    return [found[key] for key in KEYS]


async def publish(cluster, keys, **options):
    batch = encode_batch([Record(key=key, value=b"new") for key in keys])
    received = ReceivedProduce(ProduceRequest(topic=TOPIC), batch)
    response = await api_of(cluster).publish(received, ANYONE, **options)
    return [result.partition for result in response.results]


async def publish_as_http(cluster, keys):
    choose = api_of(cluster).admin.definitions.choose_key_hash
    return await publish(
        cluster, keys, choose_hash=partial(choose, pb.KEY_HASH_UNSPECIFIED, ANYONE)
    )


@pytest.mark.parametrize("partition_of", [kafka_partition_of, librdkafka_partition_of])
@with_kafka(nodes=1)
async def test_the_tools_use_the_hash_of_the_stored_keys(cluster, *, tmp_path, partition_of):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=2)
        await client.admin.alter_topic(TOPIC, partitions=3)  # Now no hash equals quorumq's.
        await fill(cluster, partition_of)
        expected = await partitions_of(client, b"old")
        await run_produce(client, tmp_path / "keys", KEYS, TOMBSTONES)
        assert await partitions_of(client, None) == expected
        assert await publish_as_http(cluster, KEYS) == expected
        assert [(await publish_as_http(cluster, [key]))[0] for key in KEYS] == expected


@with_kafka(nodes=1)
async def test_the_tools_refuse_keys_that_fit_no_hash_until_one_is_set(cluster, *, tmp_path):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=3)
        await fill(cluster, other_partition_of)
        with pytest.raises(CommandFailed, match=r"Set key_hash.*0 before it are stored"):
            await run_produce(client, tmp_path / "keys", KEYS, TOMBSTONES)
        with pytest.raises(RequestRefused, match="Set key_hash"):
            await publish_as_http(cluster, KEYS)
        await run_produce(client, tmp_path / "keys", KEYS, replace(TOMBSTONES, partition=1))
        await client.admin.alter_topic(TOPIC, key_hash="murmur2")
        assert await publish_as_http(cluster, KEYS) == JAVA


@pytest.mark.parametrize("partition_of", [kafka_partition_of, librdkafka_partition_of])
@with_kafka(nodes=1)
async def test_the_library_uses_the_hash_of_the_stored_keys(cluster, *, partition_of):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=2)
        await client.admin.alter_topic(TOPIC, partitions=3)
        await fill(cluster, partition_of)
        expected = await partitions_of(client, b"old")
        assert [(await client.send(TOPIC, None, key=key)).partition for key in KEYS] == expected
        async with client.transaction() as transaction:
            for key in KEYS:
                transaction.send(TOPIC, b"committed", key=key)
        assert await partitions_of(client, b"committed") == expected
        # A dedup id keeps its partition, whichever hash places the keys.
        async with client.producer(TOPIC, kafka_key_hash=True) as other:
            for name in map(bytes.decode, KEYS):
                first = await client.send(TOPIC, b"", dedup_id=name)
                assert (await other.send(b"", dedup_id=name)).partition == first.partition


@with_kafka(nodes=1)
async def test_the_library_refuses_only_tombstones_if_no_hash_fits(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=3)
        await fill(cluster, other_partition_of)
        await client.send(TOPIC, b"", key=KEYS[0])
        await client.send(TOPIC, None, key=KEYS[0], partition=1)
        with pytest.raises(errors.TransactionAborted, match="key_hash"):
            async with client.transaction() as transaction:
                transaction.send(TOPIC, None, key=KEYS[0])
        await client.admin.alter_topic(TOPIC, key_hash="murmur2")
        with pytest.raises(errors.InvalidRequest, match="key_hash"):
            await client.send(TOPIC, None, key=KEYS[0])
        await asyncio.sleep(1)  # The refusal makes the producer fetch the setting.
        assert [(await client.send(TOPIC, None, key=key)).partition for key in KEYS] == JAVA


@with_kafka(nodes=1)
async def test_keys_from_a_single_partition_do_not_decide_the_hash(cluster, *, tmp_path):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC)
        await fill(cluster, kafka_partition_of, partitions=1)
        await client.admin.alter_topic(TOPIC, partitions=3)
        with pytest.raises(CommandFailed, match="Set key_hash"):
            await run_produce(client, tmp_path / "keys", KEYS, TOMBSTONES)
        with pytest.raises(RequestRefused, match="Set key_hash"):
            await publish_as_http(cluster, KEYS)
        await fill(cluster, kafka_partition_of)
        await asyncio.sleep(2)  # The node keeps an inconclusive result for a second.
        assert await publish_as_http(cluster, KEYS) == JAVA


@with_kafka(nodes=1)
async def test_a_key_that_both_hashes_place_alike_does_not_decide_the_hash(cluster):
    await cluster.connect().create_topic(TOPIC, 3)
    key = next(key for key in KEYS if kafka_partition_of(key, 3) == crc32(key) % 3)
    await fill(cluster, kafka_partition_of, keys=[key])
    with pytest.raises(RequestRefused, match="Set key_hash"):
        await publish_as_http(cluster, KEYS)


@with_kafka(nodes=1)
async def test_an_empty_topic_of_kafka_gets_the_default_hash(cluster):
    await cluster.connect().create_topic(TOPIC, 3)
    assert await publish_as_http(cluster, KEYS) == [crc32(key) % 3 for key in KEYS]


@pytest.mark.exhaustive
@with_kafka(nodes=1)
async def test_keys_that_a_native_program_has_placed_change_nothing(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=3)
        for key in KEYS:
            await client.send(TOPIC, b"", key=key, partition=kafka_partition_of(KEYS[0], 3))
            assert (await with_chosen_hash(client, TOPIC)).key_hash == pb.KEY_HASH_QUORUMQ
            await asyncio.sleep(11)  # The node keeps its result for ten seconds.


@with_kafka(nodes=1)
async def test_a_copy_takes_the_hash_of_its_source_only_in_a_topic_of_kafka(cluster, *, tmp_path):
    lines = [b'{"key": "%b", "value": "old", "key_hash": "murmur2"}' % key for key in KEYS]
    async with await ClusterBackend(cluster).connect() as client:
        await cluster.connect().create_topic(TOPIC, 3)
        await run_produce(client, tmp_path / "lines", lines, JSONL)
        assert await partitions_of(client, b"old") == JAVA
        await asyncio.sleep(2)  # The node remembers for a second that the topic was empty.
        assert (await with_chosen_hash(client, TOPIC)).key_hash == pb.KEY_HASH_MURMUR2
        await client.admin.create_topic("native", partitions=3)
        with pytest.raises(CommandFailed, match="Set key_hash"):
            await run_produce(client, tmp_path / "lines", lines, JSONL, "native")


@with_kafka
async def test_a_partition_without_a_leader_does_not_stop_the_choice(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=3, replication_factor=1)
        async with client.producer(TOPIC, kafka_key_hash=True) as producer:
            for key in KEYS:
                producer.send(b"", key=key)
        await cluster.nodes[3].crash()
        assert (await with_chosen_hash(client, TOPIC)).key_hash == pb.KEY_HASH_MURMUR2


@with_kafka
async def test_every_writer_obeys_the_setting_from_the_moment_of_its_change(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        await client.admin.create_topic(TOPIC, partitions=3)
        async with client.producer(TOPIC) as producer:
            await client.admin.alter_topic(TOPIC, key_hash="murmur2")
            for more in {}, {"dedup_id": "id"}:
                sent = [producer.send(b"", key=key, **more) for key in KEYS]
                assert [(await one).partition for one in sent] == JAVA
        assert await publish(cluster, KEYS) == JAVA
        assert [(await publish(cluster, [key]))[0] for key in KEYS] == JAVA
        # The gateways of AMQP, SQS, JMS and MQTT share this path.
        records = [Record(key=key, value=b"") for key in KEYS]
        published = await api_of(cluster).publisher.publish(TOPIC, records, ANYONE)
        assert [one.partition for one in published] == JAVA
        async with client.transaction() as transaction:
            for key in KEYS:
                transaction.send(TOPIC, b"committed", key=key)
        assert await partitions_of(client, b"committed") == JAVA
        await client.admin.create_topic(TOPIC, partitions=3)  # A program may not know the setting.
        await client.admin.alter_topic(TOPIC, key_hash="quorumq")
        async with client.producer(TOPIC, kafka_key_hash=True) as producer:
            sent = [producer.send(b"", key=key) for key in KEYS]
            assert [(await one).partition for one in sent] == [crc32(key) % 3 for key in KEYS]


@pytest.mark.parametrize("copy", ["backup", "mirror"])
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_copy_of_the_topic_keeps_the_setting(source, target, *, copy):
    await source.cluster.connect().create_topic(TOPIC, 3)
    if copy == "mirror":
        await target.mirror()
        await target.caught_up()
    await source.client.admin.alter_topic(TOPIC, key_hash="murmur2")
    assert await alter(source.cluster.connect(), ("retention.ms", SET, "99999999")) == 0
    await publish(source.cluster, KEYS)
    if copy == "backup":
        scene = BackupScene(source.cluster, source.client)
        await scene.create()
        await scene.restore(target.client)
    else:
        await target.caught_up()
        await target.promote()
    async with target.client.producer(TOPIC) as producer:
        sent = [producer.send(b"", key=key) for key in KEYS]
        assert [(await one).partition for one in sent] == JAVA
