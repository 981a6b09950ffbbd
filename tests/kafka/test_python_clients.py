"""Runs kafka-python and aiokafka, which choose their request versions in their own ways."""

from __future__ import annotations

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from kafka import KafkaConsumer, KafkaProducer, OffsetAndMetadata, TopicPartition

from tests.kafka.waiting import PATIENCE_S


def test_kafka_python_resumes_in_a_group(cluster, name) -> None:
    servers = {"bootstrap_servers": cluster.kafka_bootstrap.split(",")}
    for offset in range(2):
        with KafkaProducer(**servers) as producer:
            assert producer.send(name, b"%d" % offset).get(PATIENCE_S).offset == offset
        with KafkaConsumer(name, group_id=name, auto_offset_reset="earliest", **servers) as group:
            assert next(group).value == b"%d" % offset
            group.commit()


async def test_aiokafka_resumes_in_a_group(cluster, name) -> None:
    servers = {"bootstrap_servers": cluster.kafka_bootstrap}
    for offset in range(2):
        async with AIOKafkaProducer(enable_idempotence=True, **servers) as producer:
            assert (await producer.send_and_wait(name, b"%d" % offset)).offset == offset
        consumer = AIOKafkaConsumer(name, group_id=name, auto_offset_reset="earliest", **servers)
        async with consumer:
            assert (await consumer.getone()).value == b"%d" % offset


def test_kafka_python_runs_transactions(cluster, name) -> None:
    servers = {"bootstrap_servers": cluster.kafka_bootstrap.split(",")}
    with KafkaProducer(transactional_id=name, **servers) as producer:
        producer.init_transactions()
        for offset, end in enumerate([producer.abort_transaction, producer.commit_transaction]):
            producer.begin_transaction()
            producer.send(name, b"%d" % offset).get(PATIENCE_S)
            position = {TopicPartition(name, 0): OffsetAndMetadata(offset, "", -1)}
            producer.send_offsets_to_transaction(position, name)
            end()
    settings = {"group_id": name, "auto_offset_reset": "earliest", **servers}
    with KafkaConsumer(name, isolation_level="read_committed", **settings) as group:
        assert next(group).value == b"1"
        assert group.committed(TopicPartition(name, 0)) == 1


async def test_aiokafka_runs_transactions(cluster, name) -> None:
    servers = {"bootstrap_servers": cluster.kafka_bootstrap}
    async with AIOKafkaProducer(transactional_id=name, **servers) as producer:
        for offset, end in enumerate([producer.abort_transaction, producer.commit_transaction]):
            await producer.begin_transaction()
            stored = await producer.send_and_wait(name, b"%d" % offset)
            await producer.send_offsets_to_transaction({stored.topic_partition: offset}, name)
            await end()
    settings = {"group_id": name, "auto_offset_reset": "earliest", **servers}
    async with AIOKafkaConsumer(name, isolation_level="read_committed", **settings) as group:
        assert (await group.getone()).value == b"1"
        assert await group.committed(stored.topic_partition) == 1
