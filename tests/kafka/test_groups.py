"""Runs consumer groups with confluent-kafka."""

from __future__ import annotations

import subprocess
import sys

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, TopicPartition

from tests.kafka.confluent import ConfluentClients, numbers, receive, result, values
from tests.kafka.waiting import PATIENCE_S, until


class PollingMember:
    """A consumer that records its messages and the number of partitions in each revocation."""

    def __init__(self, kafka: ConfluentClients, topics: list[str], **settings: object) -> None:
        self.consumer = kafka.consumer(topics[0], **settings)
        self.revoked: list[int] = []
        self.values: list[bytes] = []
        self.consumer.subscribe(topics, on_revoke=lambda _, lost: self.revoked.append(len(lost)))

    def poll(self) -> int:
        """Returns the number of assigned partitions."""
        messages = self.consumer.consume(1000, 0.02)
        assert not any(message.error() for message in messages)
        self.values += values(messages)
        return len(self.consumer.assignment())


def settle(members: list[PollingMember], shares: list[int], received: int) -> None:
    def poll() -> tuple[list[int], int]:
        return [m.poll() for m in members], sum(len(m.values) for m in members)

    until(poll, lambda found: found == (shares, received))


@pytest.mark.parametrize(
    ("settings", "revoked"),
    [({}, 8), ({"partition_assignment_strategy": "cooperative-sticky"}, 4)],
    ids=["eager", "cooperative"],
)
def test_members_share_two_topics_and_repeat_nothing(kafka, name, settings, revoked) -> None:
    topics = [name, f"{name}-2"]

    def send(start: int) -> None:
        kafka.send_numbers(topics[0], start, start + 50)
        kafka.send_numbers(topics[1], start + 50, start + 100)

    for topic in topics:
        kafka.create(topic, 4)
    send(0)
    first = PollingMember(kafka, topics, **settings)
    settle([first], [8], 100)
    second = PollingMember(kafka, topics, **settings)
    settle([first, second], [4, 4], 100)
    assert first.revoked == [revoked]
    send(100)
    settle([first, second], [4, 4], 200)
    assert second.values

    first.consumer.close()
    send(200)
    settle([second], [8], 300 - len(first.values))
    assert sorted(first.values + second.values, key=int) == numbers(0, 300)


def test_a_static_member_restarts_without_a_rebalance(kafka, name) -> None:
    kafka.create(name, 2)
    stays, restarts = (PollingMember(kafka, [name], group_instance_id=n) for n in "ab")
    settle([stays, restarts], [1, 1], 0)
    share, revocations = restarts.consumer.assignment(), len(stays.revoked)
    restarts.consumer.close()
    restarted = PollingMember(kafka, [name], group_instance_id="b")
    kafka.send_numbers(name, 0, 20)
    settle([stays, restarted], [1, 1], 20)
    assert (restarted.consumer.assignment(), len(stays.revoked)) == (share, revocations)

    # librdkafka can deadlock if it is closed while its assignment arrives.
    settle([PollingMember(kafka, [name], group_instance_id="b")], [1], 0)
    fenced = until(lambda: restarted.consumer.poll(0.1), lambda message: message is not None)
    assert fenced.error().code() == KafkaError._FATAL
    assert "fenced" in fenced.error().str()


def test_a_group_resumes_at_its_commits(kafka, name) -> None:
    kafka.create(name, 2)
    kafka.send(name, ({"value": text, "partition": 0} for text in numbers(0, 10)))
    first = kafka.consumer(name, enable_auto_commit=False)
    first.subscribe([name])
    first.commit(receive(first, 4)[-1], asynchronous=False)
    committed = first.committed([TopicPartition(name, n) for n in (0, 1)], PATIENCE_S)
    assert [position.offset for position in committed] == [4, OFFSET_INVALID]
    first.close()
    second = kafka.consumer(name)
    second.subscribe([f"^{name}$"])
    assert values(receive(second, 6)) == numbers(4, 10)


def test_a_group_appears_in_the_lag_command(cluster, kafka, name) -> None:
    kafka.create(name)
    kafka.send_numbers(name, 0, 1000)
    consumer = kafka.consumer("billing", enable_auto_commit=False)
    consumer.commit(offsets=[TopicPartition(name, 0, 223)], asynchronous=False)
    command = [sys.executable, "-m", "node", "--server", cluster.servers, "lag", name]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert any("billing" in line and "777" in line for line in shown.splitlines()), shown


def test_groups_are_listed_described_and_deleted(kafka, name) -> None:
    def listed() -> bool:
        found = kafka.admin.list_consumer_groups().result(PATIENCE_S)
        assert found.errors == []
        return name in [group.group_id for group in found.valid]

    kafka.create(name, 2)
    kafka.send_numbers(name, 0, 10)
    member = PollingMember(kafka, [name], client_id="worker")
    settle([member], [2], 10)
    group = result(kafka.admin.describe_consumer_groups([name]))
    assert (group.state.name, group.partition_assignor) == ("STABLE", "range")
    shares = [(m.client_id, len(m.assignment.topic_partitions)) for m in group.members]
    assert shares == [("worker", 2)]
    assert listed()
    member.consumer.close()
    result(kafka.admin.delete_consumer_groups([name]))
    assert not listed()
