"""Kills nodes under confluent-kafka clients."""

from __future__ import annotations

from confluent_kafka import TopicPartition

from tests.kafka.confluent import numbers, receive, result, values
from tests.kafka.waiting import PATIENCE_S


async def test_a_killed_leader_loses_and_repeats_nothing(cluster, kafka, name) -> None:
    kafka.create(name)
    producer, reports = kafka.producer(enable_idempotence=True, batch_num_messages=20), []
    reader = kafka.reader(name)
    for text in numbers(0, 5000):
        producer.produce(name, text, on_delivery=lambda _, sent: reports.append(sent))
        if text == b"0":
            producer.flush(PATIENCE_S)
            leader = producer.list_topics(name, PATIENCE_S).topics[name].partitions[0].leader
    while len(reports) < 100:
        producer.poll(0.01)
    cluster.kill(leader)
    producer.produce(name, b"5000", on_delivery=lambda _, sent: reports.append(sent))
    assert producer.flush(PATIENCE_S) == 0
    assert [(sent.error(), sent.offset()) for sent in reports] == [(None, n) for n in range(5001)]
    assert values(receive(reader, 5001)) == numbers(0, 5001)


async def test_a_group_survives_its_coordinator_without_a_rebalance(cluster, kafka, name) -> None:
    kafka.create(name)
    kafka.send_numbers(name, 0, 10)
    consumer, revoked = kafka.consumer(name, enable_auto_commit=False), []
    consumer.subscribe([name], on_revoke=lambda _, lost: revoked.append(lost))
    consumer.commit(receive(consumer, 10)[-1], asynchronous=False)

    cluster.kill(result(kafka.admin.describe_consumer_groups([name])).coordinator.id)
    assert consumer.committed([TopicPartition(name, 0)], PATIENCE_S)[0].offset == 10
    kafka.send_numbers(name, 10, 20)
    messages = receive(consumer, 10)
    consumer.commit(messages[-1], asynchronous=False)
    assert (values(messages), revoked) == (numbers(10, 20), [])
