"""Produces and fetches with confluent-kafka."""

from __future__ import annotations

import random
import time

import pytest
from confluent_kafka import OFFSET_END, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import NewPartitions

from tests.kafka.confluent import numbers, receive, result, values
from tests.kafka.waiting import PATIENCE_S, until

HEADERS = [("trace", b"\x00\xff"), ("empty", b""), ("null", None), ("trace", b"again")]


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_an_idempotent_producer_round_trips_with_each_codec(kafka, name, codec) -> None:
    kafka.create(name)
    now_ms = int(time.time() * 1000)
    records = [
        {"key": text, "value": text * 40, "headers": HEADERS, "timestamp": now_ms - int(text)}
        for text in numbers(0, 2000)
    ]
    settings = {"enable_idempotence": True, "compression_type": codec, "batch_num_messages": 100}
    reports = kafka.send(name, records, **settings)
    assert [report.offset() for report in reports] == list(range(2000))
    received = [
        {"key": m.key(), "value": m.value(), "headers": m.headers(), "timestamp": m.timestamp()[1]}
        for m in receive(kafka.reader(name), 2000)
    ]
    assert received == records


def test_the_largest_default_messages_and_batches_fit(kafka, name) -> None:
    kafka.create(name)
    large = [random.Random(seed).randbytes(999_000) for seed in range(3)]
    small = [b"x"] * 30_000
    kafka.send(name, ({"value": value} for value in large + small), linger_ms=200)
    assert values(receive(kafka.reader(name), 30_003)) == large + small


def test_producing_creates_a_missing_topic(kafka, name) -> None:
    kafka.send_numbers(name, 0, 3)
    assert values(receive(kafka.reader(name), 3)) == numbers(0, 3)


def test_offsets_are_found_by_the_time_of_creation(kafka, name) -> None:
    kafka.create(name)
    start_ms = int(time.time() * 1000) - 60_000
    kafka.send(name, ({"value": b"x", "timestamp": start_ms + 10 * n} for n in range(100)))
    consumer = kafka.consumer(name)

    def offset_at(time_ms: int) -> int:
        return consumer.offsets_for_times([TopicPartition(name, 0, time_ms)], PATIENCE_S)[0].offset

    assert [offset_at(start_ms + ms) for ms in (-5, 420, 421, 991)] == [0, 42, 43, OFFSET_END]
    assert consumer.get_watermark_offsets(TopicPartition(name, 0), PATIENCE_S) == (0, 100)


def test_a_reader_below_the_log_start_is_reset(kafka, name) -> None:
    kafka.create(name)
    kafka.send_numbers(name, 0, 10)
    assert result(kafka.admin.delete_records([TopicPartition(name, 0, 7)])).low_watermark == 7
    assert values(receive(kafka.reader(name, offset=2), 3)) == numbers(7, 10)


def test_compaction_keeps_the_last_value_of_each_key(kafka, name) -> None:
    kafka.create(name, config={"cleanup.policy": "compact", "min.compaction.lag.ms": "0"})
    updates = [{"key": b"%d" % (n % 3), "value": b"%d" % n} for n in range(300)]
    kafka.send(name, [*updates, {"key": b"0", "value": None}], batch_num_messages=50)
    reader = kafka.reader(name, enable_partition_eof=True)

    def read_all() -> list[tuple[int, bytes | None]]:
        reader.assign([TopicPartition(name, 0, 0)])
        found = []
        while not (message := reader.poll(PATIENCE_S)).error():
            found.append((message.offset(), message.value()))
        assert message.error().code() == KafkaError._PARTITION_EOF
        return found

    until(read_all, lambda found: found == [(298, b"298"), (299, b"299"), (300, None)])


def test_an_open_producer_and_a_group_follow_added_partitions(kafka, name) -> None:
    kafka.create(name, 2)
    # By default, clients look for new partitions every five minutes.
    refresh = {"topic_metadata_refresh_interval_ms": 500}
    producer = kafka.producer(enable_idempotence=True, **refresh)
    consumer = kafka.consumer(name, **refresh)
    consumer.subscribe([name])
    producer.produce(name, b"before", partition=1)
    assert values(receive(consumer, 1)) == [b"before"]

    result(kafka.admin.create_partitions([NewPartitions(name, 4)]))
    until(lambda: len(producer.list_topics(name, PATIENCE_S).topics[name].partitions) == 4)
    for partition in range(4):
        producer.produce(name, b"after", partition=partition)
    received = sorted((m.partition(), m.offset()) for m in receive(consumer, 4))
    assert received == [(0, 0), (1, 1), (2, 0), (3, 0)]


def test_only_committed_records_and_offsets_are_seen(kafka, name) -> None:
    kafka.create(name)
    producer, consumer = kafka.producer(transactional_id=name), kafka.reader(name)
    producer.init_transactions(PATIENCE_S)
    group = consumer.consumer_group_metadata()
    for offset, end in enumerate([producer.abort_transaction, producer.commit_transaction] * 2):
        producer.begin_transaction()
        producer.produce(name, b"%d" % offset)
        producer.send_offsets_to_transaction([TopicPartition(name, 0, offset)], group, PATIENCE_S)
        assert producer.flush(PATIENCE_S) == 0
        end(PATIENCE_S)
    assert values(receive(consumer, 2)) == [b"1", b"3"]
    assert consumer.committed([TopicPartition(name, 0)], PATIENCE_S)[0].offset == 3

    kafka.producer(transactional_id=name).init_transactions(PATIENCE_S)
    producer.begin_transaction()
    with pytest.raises(KafkaException, match="fenced") as refusal:
        producer.send_offsets_to_transaction([TopicPartition(name, 0, 9)], group, PATIENCE_S)
    assert refusal.value.args[0].fatal()


async def test_kafka_and_native_clients_share_records_and_offsets(kafka, client, name) -> None:
    kafka.create(name)
    kafka.send(name, [{"key": b"k", "value": b"from Kafka", "headers": [("h", b"1")]}])
    async with client.producer(name) as producer:
        stored = await producer.send_and_wait(b"native", headers={"text": "ü", "number": 7})
    first = await client.admin.get_record(name, 0, 0)
    assert (first.key, first.value, first.header_map) == (b"k", b"from Kafka", {"h": b"1"})
    _, second = receive(kafka.reader(name), 2)
    assert (second.offset(), second.key(), second.value()) == (stored.offset, None, b"native")
    assert second.headers() == [("text", "ü".encode()), ("number", b"7")]


def test_a_consumer_passes_aborted_records_without_errors_or_lag(kafka, name) -> None:
    kafka.create(name)
    producer, reader = kafka.producer(transactional_id=name), kafka.reader(name)
    producer.init_transactions(PATIENCE_S)

    def position() -> int:
        assert reader.poll(0.05) is None
        return reader.position([TopicPartition(name, 0)])[0].offset

    # librdkafka doubles its fetch size at each response that it cannot use, and then fails.
    for end in range(1, 13):
        producer.begin_transaction()
        producer.produce(name, b"aborted")
        producer.flush(PATIENCE_S)
        producer.abort_transaction(PATIENCE_S)
        until(position, end.__eq__)
