"""Mirrors the Kafka port of another cluster. parity/test_mirror.py does it with Apache Kafka."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio
from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource, NewPartitions

from node.local_cluster import LocalCluster
from quorumq import Client, QuorumqError, connect
from tests.kafka.confluent import ConfluentClients, numbers, receive, result, values
from tests.kafka.mirroring import (
    bounds,
    contents,
    group_configs,
    group_offsets,
    has_notice,
    has_offsets,
    has_problem,
    is_promoted,
    mirror_when,
    move_share_groups,
    set_group_configs,
    share_member,
    work_off,
)
from tests.kafka.test_security import PASSWORD, USER, secure, settings
from tests.kafka.waiting import until
from tests.real_nodes import cluster_fixture

__all__ = ["secure"]

QUICK = {"quiet_ms": "300"}


destination = cluster_fixture(1, kafka=True, scope="module")


@pytest_asyncio.fixture(loop_scope="session")
async def here(destination: LocalCluster) -> AsyncIterator[Client]:
    async with await connect(destination.servers) as client:
        yield client


@pytest.fixture
def copy(destination: LocalCluster) -> Iterator[ConfluentClients]:
    with ConfluentClients(destination.kafka_bootstrap) as clients:
        yield clients


def write_transactions(kafka, topic):
    producer = kafka.producer(transactional_id=topic, compression_type="lz4")
    producer.init_transactions()
    for number in range(6):
        producer.begin_transaction()
        for text in numbers(0, 20):
            producer.produce(topic, text, text, partition=0)
        producer.flush()
        producer.abort_transaction() if number % 2 else producer.commit_transaction()
    return producer


async def test_a_group_resumes_where_it_stopped(cluster, kafka, here, copy, name) -> None:
    kafka.create(name, config={"retention.ms": "-1", "segment.ms": "77"})
    odd = [("", b"nameless"), ("a", None), ("a", b"twice")]
    kafka.send(name, [{"key": b"k", "headers": odd, "timestamp": 1_000}, {"value": b""}])
    producer = write_transactions(kafka, name)
    source = f"kafka://{cluster.kafka_bootstrap}"
    await here.mirrors.create_mirror(name, source, pattern=name, options=QUICK)
    # librdkafka does not repeat a LeaveGroup, which is lost if the coordinator has just moved.
    # The member must then expire within this test's patience.
    timeouts = {"session_timeout_ms": 10_000, "heartbeat_interval_ms": 500}
    consumer = kafka.consumer(name, enable_auto_commit=False, **timeouts)
    consumer.subscribe([name])
    read = receive(consumer, 30)
    place = TopicPartition(name, 0, read[-1].offset() + 1, "a note", 5)
    consumer.commit(offsets=[place], asynchronous=False)
    result(kafka.admin.create_partitions([NewPartitions(name, 2)]))
    producer.begin_transaction()
    producer.produce(name, b"last", partition=0)
    producer.flush()

    await here.mirrors.promote_mirror(name)
    await mirror_when(here, name, has_problem(f"the groups {name} have active members"))
    await mirror_when(here, name, has_problem("transactions are still open"))
    producer.commit_transaction()
    consumer.close()
    await mirror_when(here, name, is_promoted)

    records = contents(kafka, name)
    assert len(records) == 63
    assert contents(copy, name) == records
    assert bounds(copy, name) == bounds(kafka, name)
    assert group_offsets(copy, name) == {(name, 0): (place.offset, "a note")}
    configs = result(copy.admin.describe_configs([ConfigResource("topic", name)]))
    assert (configs["retention.ms"].value, configs["segment.ms"].value) == ("-1", "77")
    copy.send(name, [{"value": b"new", "partition": 0}])
    resumed = copy.consumer(name)
    assert resumed.committed([TopicPartition(name, 0)])[0].leader_epoch == 5
    resumed.assign([TopicPartition(name, 0)])
    assert values(receive(resumed, 34)) == [*numbers(8, 20), *numbers(0, 20), b"last", b"new"]


@pytest.mark.timeout(300)
async def test_share_groups_resume_with_their_configs(cluster, destination, here, name) -> None:
    addresses = cluster.kafka_bootstrap, destination.kafka_bootstrap
    assert await move_share_groups(*addresses, here, name) == list(range(20, 31))


@pytest.mark.exhaustive
async def test_a_copied_group_follows_its_source(cluster, destination, kafka, here, copy, name):
    """The source deletes records, changes the group's type and removes a config during pauses."""
    source, target, topic = cluster.kafka_bootstrap, destination.kafka_bootstrap, f"{name}/{name}"
    letters = "errors.deadletterqueue.topic.name"
    kafka.create(name)
    kafka.send_numbers(name, 0, 10)
    kafka.consumer(name).commit(offsets=[TopicPartition(name, 0, 1)], asynchronous=False)
    await here.mirrors.create_mirror(name, f"kafka://{source}", pattern=name, target_namespace=name)
    await mirror_when(here, name, has_offsets(10))
    until(lambda: group_offsets(copy, name))

    await here.mirrors.pause_mirror(name)
    result(kafka.admin.delete_consumer_groups([name]))
    set_group_configs(kafka, name, {letters: "failed"})
    with share_member(source, name, name) as member:
        until(lambda: kafka.send_numbers(name, 0, 1) and (member.poll(0.5) or None))
    await here.mirrors.resume_mirror(name)
    await mirror_when(here, name, has_notice("delivery counts"))
    assert group_configs(copy, name) == {letters: f"{name}/failed"}
    (queue,) = await here.admin.list_subscriptions(topic)
    assert queue.config.dead_letter_topic == f"{name}/failed"

    await here.mirrors.pause_mirror(name)
    set_group_configs(kafka, name, {letters: None})
    end = kafka.send_numbers(name, 0, 10)[-1].offset() + 1
    result(kafka.admin.delete_records([TopicPartition(name, 0, end - 2)]))
    await here.mirrors.resume_mirror(name)
    await mirror_when(here, name, has_offsets(end))
    until(lambda: not group_configs(copy, name))
    await here.mirrors.promote_mirror(name)
    await mirror_when(here, name, is_promoted)
    (queue,) = await here.admin.list_subscriptions(topic)
    assert not queue.config.dead_letter_topic
    with share_member(target, name, topic) as member:
        assert work_off(member, end - 1) == [end - 2, end - 1]


async def test_a_dry_run_names_groups_that_exist_here(cluster, kafka, here, copy, name) -> None:
    for side, topic, limit in ((kafka, name, "3"), (copy, f"own-{name}", "4")):
        side.create(topic)
        side.send_numbers(topic, 0, 1)
        configs = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": limit}
        set_group_configs(side, name, configs)
    set_group_configs(kafka, f"{name}-unused", configs)
    copy.consumer(name).commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    with share_member(cluster.kafka_bootstrap, name, name) as member:
        work_off(member, 0)
    source = f"kafka://{cluster.kafka_bootstrap}"
    plan = (await here.mirrors.create_mirror(name, source, pattern=name, dry_run=True)).plan
    assert [item.obstacle for item in plan if item.kind != "topic"] == [
        "this cluster has a group of that name and another type",
        "its configs are not copied: this cluster has other configs for the group",
    ]
    plan = (await here.mirrors.create_mirror(name, source, dry_run=True)).plan
    assert ("group config", f"{name}-unused") in [(item.kind, item.name) for item in plan]


async def test_gaps_and_recreated_topics_are_reported(cluster, kafka, here, copy, name) -> None:
    kafka.create(name)
    kafka.send_numbers(name, 0, 10)
    result(kafka.admin.delete_records([TopicPartition(name, 0, 4)]))
    await here.mirrors.create_mirror(name, f"kafka://{cluster.kafka_bootstrap}", pattern=name)
    assert not (await mirror_when(here, name, has_offsets(10))).notices
    await here.mirrors.pause_mirror(name)
    kafka.send_numbers(name, 10, 30)
    result(kafka.admin.delete_records([TopicPartition(name, 0, 25)]))
    await here.mirrors.resume_mirror(name)
    await mirror_when(here, name, has_notice("deleted 15 offsets below 25"))
    await mirror_when(here, name, has_offsets(30))
    assert contents(copy, name) == contents(kafka, name)

    await here.mirrors.pause_mirror(name)
    result(kafka.admin.delete_topics([name]))
    kafka.create(name)
    kafka.send_numbers(name, 100, 140)
    await here.mirrors.resume_mirror(name)
    assert (await mirror_when(here, name, has_offsets(40))).set_aside_topics == 1
    assert values(receive(copy.reader(name), 40)) == numbers(100, 140)
    await here.mirrors.delete_mirror(name, delete_topics=True)


async def test_a_dry_run_lists_what_cannot_be_copied(cluster, kafka, here, copy, name) -> None:
    kafka.create(name, config={"max.message.bytes": "50000000"})
    kafka.create(f"{name}-taken")
    copy.create(f"{name}-taken")
    kafka.send_numbers(name, 0, 3)
    kafka.consumer(name).commit(offsets=[TopicPartition(name, 0, 1)], asynchronous=False)
    source = f"kafka://{cluster.kafka_bootstrap}"
    plan = (await here.mirrors.create_mirror(name, source, pattern=name, dry_run=True)).plan
    assert [(item.kind, item.name, bool(item.obstacle)) for item in plan] == [
        ("config", name, True),
        ("topic", f"{name}-taken", True),
        ("topic", name, False),
        ("group", name, False),
    ]
    assert "up to 3 records" in plan[2].detail
    with pytest.raises(QuorumqError, match="has no quiet for a Kafka source"):
        await here.mirrors.create_mirror(name, source, options={"quiet": "1"})


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
async def test_a_mirror_logs_in_with_tls(secure, here, name, mechanism) -> None:
    with ConfluentClients(secure.kafka_bootstrap, **settings(secure, mechanism)) as kafka:
        kafka.create(name)
        kafka.send_numbers(name, 0, 3)
    source = f"kafka://{secure.kafka_bootstrap}"
    login = {"tls": True, "ca_pem": secure.tls.ca_file.read_text(), "user": USER}
    login |= {"options": {"sasl_mechanism": mechanism}, "pattern": name}
    with pytest.raises(QuorumqError, match="refused the login"):
        await here.mirrors.create_mirror(name, source, password="wrong", **login)
    await here.mirrors.create_mirror(name, source, password=PASSWORD, **login)
    await mirror_when(here, name, has_offsets(3))
    await here.mirrors.delete_mirror(name, delete_topics=True)
