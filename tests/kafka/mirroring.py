"""Has the steps that the tests of mirrors of Kafka share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from confluent_kafka import (
    AcknowledgeType,
    ConsumerGroupTopicPartitions,
    KafkaError,
    ShareConsumer,
    TopicPartition,
)
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from quorumq import Client
from quorumq.v1 import mirrors_pb2 as pb
from tests.kafka.confluent import ConfluentClients, result
from tests.kafka.waiting import PATIENCE_S, until

_GROUP_SOURCE = 8


def partitions_of(kafka: ConfluentClients, topic: str) -> list[int]:
    return sorted(kafka.admin.list_topics(topic, PATIENCE_S).topics[topic].partitions)


def contents(kafka: ConfluentClients, topic: str) -> dict[tuple[int, int], tuple[Any, ...]]:
    """Returns every committed record, by partition and offset."""
    consumer = kafka.consumer(
        "comparison", enable_auto_commit=False, enable_partition_eof=True, fetch_wait_max_ms=20
    )
    unread, found = set(until(lambda: partitions_of(kafka, topic))), {}
    consumer.assign([TopicPartition(topic, one, -2) for one in unread])

    def poll() -> bool:
        for one in consumer.consume(100_000, 0.05):
            if one.error():
                assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
                unread.discard(one.partition())
            else:
                record = one.key(), one.value(), one.headers(), one.timestamp()
                assert found.setdefault((one.partition(), one.offset()), record) is record
        return not unread

    until(poll)
    consumer.unassign()
    return found


def bounds(kafka: ConfluentClients, topic: str) -> list[tuple[int, int]]:
    consumer = kafka.consumer("comparison", enable_auto_commit=False)
    places = (TopicPartition(topic, one) for one in partitions_of(kafka, topic))
    return [consumer.get_watermark_offsets(place, PATIENCE_S) for place in places]


def group_offsets(kafka: ConfluentClients, group: str) -> dict[tuple[str, int], tuple[int, str]]:
    listed = result(kafka.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
    return {
        (one.topic, one.partition): (one.offset, one.metadata or "")
        for one in listed.topic_partitions
        if one.offset >= 0
    }


async def mirror_when(
    client: Client,
    name: str,
    is_ready: Callable[[pb.Mirror], object],
    patience_s: float = PATIENCE_S,
) -> pb.Mirror:
    deadline = asyncio.get_running_loop().time() + patience_s
    while not is_ready(mirror := await client.mirrors.get_mirror(name)):
        assert asyncio.get_running_loop().time() < deadline, f"still {mirror}"
        await asyncio.sleep(0.1)
    return mirror


def has_problem(text: str) -> Callable[[pb.Mirror], bool]:
    return lambda mirror: any(text in note.message for note in mirror.problems)


def has_notice(text: str) -> Callable[[pb.Mirror], bool]:
    return lambda mirror: any(text in note.message for note in mirror.notices)


def has_offsets(*ends: int) -> Callable[[pb.Mirror], bool]:
    """Takes the next offset of each partition, in the order of their names."""

    def is_there(mirror: pb.Mirror) -> bool:
        parts = sorted((one.subject, one.next_offset) for one in mirror.parts if ":" in one.subject)
        return tuple(offset for _, offset in parts) == ends

    return is_there


def is_promoted(mirror: pb.Mirror) -> bool:
    return mirror.state == pb.MIRROR_STATE_PROMOTED


def set_group_configs(
    kafka: ConfluentClients, group: str, configs: Mapping[str, str | None]
) -> None:
    """A value of None removes the config."""
    kinds = AlterConfigOpType.SET, AlterConfigOpType.DELETE
    entries = [
        ConfigEntry(n, v, incremental_operation=kinds[v is None]) for n, v in configs.items()
    ]
    resource = ConfigResource("group", group, incremental_configs=entries)
    result(kafka.admin.incremental_alter_configs([resource]))
    given = {name: value for name, value in configs.items() if value is not None}
    until(lambda: {n: v for n, v in group_configs(kafka, group).items() if n in configs} == given)


def group_configs(kafka: ConfluentClients, group: str) -> dict[str, str]:
    described = result(kafka.admin.describe_configs([ConfigResource("group", group)]))
    return {name: one.value for name, one in described.items() if one.source == _GROUP_SOURCE}


@contextmanager
def share_member(address: str, group: str, topic: str) -> Iterator[ShareConsumer]:
    settings = {"bootstrap.servers": address, "group.id": group}
    with ShareConsumer(settings | {"share.acknowledgement.mode": "explicit"}) as consumer:
        consumer.subscribe([topic])
        yield consumer


def work_off(consumer: ShareConsumer, last: int) -> list[int]:
    """Accepts all records up to an offset, and returns their offsets."""
    offsets: list[int] = []

    def poll() -> bool:
        for message in consumer.poll(0.1):
            offsets.append(message.offset())
            consumer.acknowledge(message, AcknowledgeType.ACCEPT)
        return last in offsets

    until(poll)
    assert not any(consumer.commit_sync().values())
    return offsets


async def move_share_groups(source: str, target: str, here: Client, name: str) -> list[int]:
    """Moves a share group that has done its work, and one that has accepted the first 20 of 30
    records. Returns the offsets that the latter receives here, where one more is added."""
    done, busy = f"{name} done", f"{name} busy"
    configs = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "9"}
    how = {"pattern": name, "options": {"quiet_ms": "300"}}
    with ConfluentClients(source) as kafka, ConfluentClients(target) as copy:
        kafka.create(name)
        kafka.send_numbers(name, 0, 20)
        for group in (done, busy):
            set_group_configs(kafka, group, configs)
        with share_member(source, done, name) as member:
            with share_member(source, busy, name) as other:
                assert work_off(member, 19) == work_off(other, 19) == list(range(20))
            kafka.send_numbers(name, 20, 30)
            work_off(member, 29)
            trial = await here.mirrors.create_mirror(name, f"kafka://{source}", dry_run=True, **how)
            assert [(one.kind, one.name, bool(one.obstacle)) for one in trial.plan] == [
                ("group", busy, True),
                ("topic", name, False),
                *(
                    (kind, group, False)
                    for kind in ("group", "group config")
                    for group in (busy, done)
                ),
            ]
            await here.mirrors.create_mirror(name, f"kafka://{source}", **how)
            await here.mirrors.promote_mirror(name)
            await mirror_when(here, name, has_problem(f"{done} have active members"))
        # A member whose leave was lost to a move of its coordinator expires after 45 s.
        await mirror_when(here, name, is_promoted, 75)

        assert group_configs(copy, done) == group_configs(copy, busy) == configs
        queues = await here.admin.list_subscriptions(name)
        assert [queue.config.failed_attempts_max for queue in queues] == [9, 9]
        copy.send_numbers(name, 30, 31)
        with share_member(target, done, name) as member, share_member(target, busy, name) as other:
            assert work_off(member, 30) == [30]
            return work_off(other, 30)
