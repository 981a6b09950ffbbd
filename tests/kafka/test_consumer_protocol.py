"""Runs the Java client, confluent-kafka and franz-go with `group.protocol=consumer`."""

from __future__ import annotations

import pytest
from confluent_kafka import ConsumerGroupType, TopicPartition

from tests.kafka.confluent import numbers, receive, result, values
from tests.kafka.java_tools import BUILD
from tests.kafka.programs import output_of
from tests.kafka.waiting import PATIENCE_S, until
from tests.kafka.wire import WireConnection


@pytest.fixture
def group(cluster, name):
    """Has a short heartbeat interval, since each step of a rebalance waits for a heartbeat.

    Clients do not repeat a leave, which is lost if the coordinator has just moved. The member must
    then expire within the tests' patience."""
    configs = [
        {"name": f"consumer.{key}.ms", "config_operation": 0, "value": value}
        for key, value in (("heartbeat.interval", "200"), ("session.timeout", "20000"))
    ]
    resource = {"resource_type": 32, "resource_name": name, "configs": configs}
    with WireConnection(cluster.nodes[1].kafka_endpoint) as connection:
        response = connection.call("IncrementalAlterConfigs", 1, resources=[resource])
    assert response.responses[0].error_code == 0
    return name


def share_evenly(consumers, partitions):
    """Returns the messages that arrive until each consumer has as many partitions."""
    messages = []

    def poll():
        for consumer in consumers:
            messages.extend(consumer.consume(100, 0.02))
        assert [message.error() for message in messages if message.error()] == []
        return [len(consumer.assignment()) for consumer in consumers]

    until(poll, lambda counts: counts == [partitions // len(consumers)] * len(consumers))
    return messages


def test_a_second_member_takes_only_the_partitions_that_move(kafka, group) -> None:
    kafka.create(group, 4)
    kafka.send_numbers(group, 0, 20)
    first, second = (kafka.consumer(group, group_protocol="consumer") for _ in range(2))
    revoked = []
    first.subscribe([group], on_revoke=lambda _, partitions: revoked.extend(partitions))
    assert sorted(values(receive(first, 20))) == sorted(numbers(0, 20))
    second.subscribe([f"^{group[:-1]}."])
    assert share_evenly([first, second], 4) == []
    assert {one.partition for one in revoked} == {one.partition for one in second.assignment()}
    described = result(kafka.admin.describe_consumer_groups([group]))
    assert (described.type, described.partition_assignor) == (ConsumerGroupType.CONSUMER, "uniform")


def test_a_transaction_commits_an_offset_with_its_leader_epoch(kafka, group) -> None:
    kafka.create(group)
    kafka.send_numbers(group, 0, 5)
    settings = {"group_protocol": "consumer", "enable_auto_commit": False}
    consumer, producer = kafka.consumer(group, **settings), kafka.producer(transactional_id=group)
    consumer.subscribe([group])
    receive(consumer, 5)
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    offsets = [TopicPartition(group, 0, 3, leader_epoch=7)]
    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), PATIENCE_S)
    producer.commit_transaction(PATIENCE_S)
    (found,) = consumer.committed([TopicPartition(group, 0)], PATIENCE_S)
    assert (found.offset, found.leader_epoch) == (3, 7)
    consumer.unsubscribe()
    successor = kafka.consumer(group, **settings)
    successor.subscribe([group])
    until(lambda: consumer.poll(0.02) is None and not consumer.assignment())
    assert values(receive(successor, 2)) == numbers(3, 5)


@pytest.mark.exhaustive
@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_a_rolling_restart_changes_the_protocol_and_back(kafka, group, strategy) -> None:
    kafka.create(group, 4)
    classic = {"partition_assignment_strategy": strategy, "heartbeat_interval_ms": 200}
    consumers, messages = [], []
    for turn, is_new in enumerate([False, False, True, True, False, False]):
        if len(consumers) == 2:
            consumers.pop(0).close()
        settings = {"group_protocol": "consumer"} if is_new else classic
        consumers.append(kafka.consumer(group, **settings))
        consumers[-1].subscribe([group])
        messages += share_evenly(consumers, 4)
        kafka.send_numbers(group, 10 * turn, 10 * turn + 10)
        wanted = set(numbers(0, 10 * turn + 10))
        while set(values(messages)) != wanted:
            messages += until(lambda: [m for one in consumers for m in one.consume(100, 0.02)])
        for consumer in consumers:
            if read := [one for one in consumer.position(consumer.assignment()) if one.offset >= 0]:
                consumer.commit(offsets=read, asynchronous=False)
    assert len(messages) == 60
    assert result(kafka.admin.describe_consumer_groups([group])).type == ConsumerGroupType.CLASSIC


@pytest.mark.exhaustive
async def test_a_member_keeps_its_partitions_when_its_coordinator_dies(cluster, kafka, group):
    kafka.create(group)
    kafka.send_numbers(group, 0, 10)
    consumer = kafka.consumer(group, group_protocol="consumer", enable_auto_commit=False)
    revoked = []
    consumer.subscribe([group], on_revoke=lambda _, lost: revoked.append(lost))
    consumer.commit(receive(consumer, 10)[-1], asynchronous=False)
    cluster.kill(result(kafka.admin.describe_consumer_groups([group])).coordinator.id)
    assert consumer.committed([TopicPartition(group, 0)], PATIENCE_S)[0].offset == 10
    kafka.send_numbers(group, 10, 20)
    messages = receive(consumer, 10)
    consumer.commit(messages[-1], asynchronous=False)
    assert (values(messages), revoked) == (numbers(10, 20), [])


@pytest.mark.exhaustive
@pytest.mark.parametrize("check", ["pattern", "transactions", "rolling"])
def test_the_java_client_passes(java, cluster, group, check) -> None:
    done = java.main("ConsumerGroupChecks", check, cluster.kafka_bootstrap, group)
    assert done.status == 0, done.errors


@pytest.mark.exhaustive
def test_franz_go_passes(cluster, group) -> None:
    variables = {"KAFKA_BOOTSTRAP": cluster.kafka_bootstrap, "KAFKA_GROUP": group}
    shown = output_of(BUILD / "franz-go", "-test.v", "-test.run=ServerSide", **variables)
    assert shown.count("--- PASS") == 1
