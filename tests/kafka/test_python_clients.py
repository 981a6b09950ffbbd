"""Runs kafka-python and aiokafka, which choose their request versions in their own ways."""

from __future__ import annotations

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from kafka import KafkaConsumer, KafkaProducer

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
