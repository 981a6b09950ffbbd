"""A redrive returns each dead letter once, and only to the subscription that it came from."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.records.batches import batch_of as batch_of_bytes
from node.delivery.dead_letters.letters import encoded
from node.partition.commands import Append
from node.partition.machine import PartitionMachine
from node.store.metadata.partition_router import propose
from node.store.replica.due_commands import due_trim
from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import errors_pb2, records_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask, create, refused
from tests.simulation.cluster import SimCluster
from tests.simulation.consume.record_harness import create_newest
from tests.simulation.consume.redrive_harness import (
    FAILED,
    SUCCEEDED,
    begin,
    dead_group,
    ended,
    leading,
    machine_of,
    redrive,
)
from tests.simulation.consuming_harness import SimConsumer, create_queue, settlement
from tests.simulation.reading_harness import at, batch_of, group_of, record, store, with_topic


async def give_up(cluster: SimCluster, count: int, *, name: str = "q") -> None:
    """So many records are stored and become dead letters of a new subscription."""
    await create_newest(cluster, name, failed_attempts_max=2, dead_letter_topic="dead")
    if name == "q":
        await create(cluster, 1, "dead", partitions=1, replication_factor=3)
        records = [record(b"%d" % n, key=b"%d" % (n % 2)) for n in range(count)]
        records[0].ttl_ms = 2_000
        await store(cluster, batch_of(records))
    end = dead(cluster).next_offset + count
    async with SimConsumer(cluster, 1, name=name, window_records=100) as consumer:
        await consumer.until(count)
        letter = pb.DeadLetter(reason=f"no {name}")
        await consumer.settle(settlement(d, dead_letter=letter) for d in consumer.received)
        await consumer.close()
    await cluster.until(lambda: dead(cluster).next_offset == end, "the dead letters")


def dead(cluster: SimCluster) -> PartitionMachine:
    return machine_of(cluster, dead_group(cluster))


def values(consumer: SimConsumer) -> list[bytes]:
    """In the order in which they were delivered."""
    return [
        delivery.batch.records.records[offset - delivery.base_offset].value
        for delivery in consumer.received
        for leased in delivery.ranges
        for offset in range(leased.first, leased.last + 1)
    ]


async def read(cluster: SimCluster, topic: str) -> list[bytes]:
    """All that a reader gets at the leader's node: others may be a moment behind."""
    group_id = dead_group(cluster) if topic == "dead" else group_of(cluster)
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    request = pb.ReadRequest(topic=topic, partitions=[at(0)])
    channel = cluster.clients.channel(leading(cluster, group_id).client_endpoint)
    found: list[bytes] = []
    async for response in channel.server_stream(methods.READ, request):
        found += (one.value for one in response.delivery.batch.records.records)
    return found


@pytest.mark.longer
@with_topic
async def test_they_go_to_their_subscription_alone_and_their_attempts_begin_anew(cluster):
    await give_up(cluster, 6)
    await create_queue(cluster, "other")
    await asyncio.sleep(2.0)  # longer than the first one lives
    operation = await redrive(cluster, max_records=4)
    assert (operation.state, operation.steps_done) == (SUCCEEDED, 4)
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(4)
        assert values(consumer) == [b"0", b"1", b"2", b"3"]
        (leased,) = consumer.received[0].ranges
        assert (leased.delivery_count, leased.failed_attempts) == (1, 0)
        (first, *_) = consumer.received[0].batch.records.records
        assert not first.headers, "it is the record that it was"
        await consumer.ack()
    assert await read(cluster, "dead") == [b"4", b"5"]
    gone = admin.GetRecordRequest(topic="dead", partition=0, offset=3)
    assert (await refused(cluster, 1, methods.GET_RECORD, gone)).reason == "RECORD_NOT_FOUND"
    assert await read(cluster, "t") == [b"0", b"1", b"2", b"3", b"4", b"5"]
    assert (await redrive(cluster)).steps_done == 2
    async with SimConsumer(cluster, 2, name="other", window_records=100) as consumer:
        await consumer.until(5)
        await consumer.ack()
        await asyncio.sleep(1.0)
        assert values(consumer) == [b"1", b"2", b"3", b"4", b"5"]
    assert await read(cluster, "dead") == []


@pytest.mark.longer
@with_topic
async def test_they_are_not_among_the_records_of_others(cluster: SimCluster) -> None:
    await give_up(cluster, 3)
    await create_queue(cluster, "other")
    await store(cluster, batch_of([record(b"before")]))  # nobody looks beyond it yet
    assert (await redrive(cluster)).steps_done == 3
    await store(cluster, batch_of([record(b"behind")]))
    for name, offsets in (("other", [0, 1, 2, 3, 7]), ("q", [3, 4, 5, 6, 7])):
        request = admin.BrowseRecordsRequest(topic="t", subscription=name, page_size=100)
        answer = await ask(cluster, 1, methods.BROWSE_RECORDS, request)
        assert [shown.offset for shown in answer.records] == offsets


@pytest.mark.longer
@with_topic
async def test_a_stream_that_has_read_all_others_has_nothing_old_left(cluster: SimCluster) -> None:
    await give_up(cluster, 3)
    config = admin.SubscriptionConfig(kind=admin.SUBSCRIPTION_KIND_STREAM)
    stream = admin.CreateSubscriptionRequest(topic="t", name="s", config=config)
    await ask(cluster, 1, methods.CREATE_SUBSCRIPTION, stream)
    assert (await redrive(cluster)).steps_done == 3
    await asyncio.sleep(2.0)
    describe = admin.DescribeSubscriptionRequest(topic="t", name="s")
    (seen,) = (await ask(cluster, 1, methods.DESCRIBE_SUBSCRIPTION, describe)).partitions
    assert (seen.ack_floor, seen.backlog_records, seen.oldest_unsettled_ms) == (3, 0, 0)


@pytest.mark.exhaustive
def test_each_goes_once_though_leaders_are_killed_at_every_step() -> None:
    steps: list[Callable[[PartitionMachine, PartitionMachine, int], bool]] = [
        lambda dead, source, done: dead.redrives.departing is not None,
        lambda dead, source, done: source.next_offset > 12 + done,
        lambda dead, source, done: dead.redrives.departed.floor > done,
    ]

    async def scenario(cluster: SimCluster) -> None:
        await give_up(cluster, 12)
        groups = CONTROLLER_GROUP_ID, dead_group(cluster), group_of(cluster)
        done = 0
        for group_id in groups:
            for has_come in steps:
                operation = await begin(cluster, max_records=1)
                moments = 0
                while not has_come(dead(cluster), machine_of(cluster, groups[2]), done):
                    moments += 1
                    assert moments < 100_000, "nothing happens"
                    await asyncio.sleep(0.0001)
                victim = leading(cluster, group_id)
                await victim.crash()
                operation = await ended(cluster, operation)
                assert (operation.state, operation.steps_done) == (SUCCEEDED, 1)
                done += 1
                victim.start()
                assert await read(cluster, "dead") == [b"%d" % n for n in range(done, 12)]
        async with SimConsumer(cluster, 2, window_records=100) as consumer:
            await consumer.until(done)
            await consumer.ack()
            await asyncio.sleep(1.0)
            assert values(consumer) == [b"%d" % n for n in range(done)]

    with_topic.run(scenario)


@pytest.mark.longer
@with_topic
async def test_what_nobody_can_have_stays_and_is_told(cluster: SimCluster) -> None:
    await give_up(cluster, 4)
    await give_up(cluster, 4, name="gone")
    deletion = admin.DeleteSubscriptionRequest(topic="t", name="gone")
    await ask(cluster, 1, methods.DELETE_SUBSCRIPTION, deletion)
    operation = await redrive(cluster)
    assert (operation.state, operation.steps_done) == (FAILED, 4)
    assert operation.error.reason == errors_pb2.REASON_SUBSCRIPTION_NOT_FOUND
    assert "4 dead letters stay" in operation.error.message
    assert await read(cluster, "dead") == [b"0", b"1", b"2", b"3"]
    named = admin.RedriveRequest(
        dead_letter_topic="dead", source_topic="t", source_subscription="gone"
    )
    error = await refused(cluster, 2, methods.REDRIVE, named)
    assert error.reason == "SUBSCRIPTION_NOT_FOUND"
    operation = await redrive(cluster, source_topic="t", source_subscription="gone", discard=True)
    assert (operation.state, operation.steps_done) == (SUCCEEDED, 4)
    await cluster.until(
        lambda: dead(cluster).first_offset == 8, "the room of what is gone given back"
    )


async def store_unchecked(cluster: SimCluster, group_id: int, records: list[bytes]) -> None:
    """As an older version may have stored them."""
    await cluster.until(lambda: cluster.leader(group_id), "a leader")
    local = cluster.leader(group_id)
    assert local is not None
    await propose(local, Append(local.store.stamp(), batch_of_bytes(records), len(records)))


@with_topic
async def test_a_header_without_name_that_is_stored_already_holds_nothing_up(cluster: SimCluster):
    await create_newest(cluster, failed_attempts_max=2, dead_letter_topic="dead")
    await create(cluster, 1, "dead", partitions=1, replication_factor=3)
    nameless = record(b"0", headers=[records_pb2.Header(value=b"v")]).SerializeToString()
    await store_unchecked(cluster, group_of(cluster), [nameless, nameless])
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(2)
        await consumer.settle(settlement(d, dead_letter=pb.DeadLetter()) for d in consumer.received)
        await cluster.until(lambda: dead(cluster).next_offset == 2, "the dead letters")
        operation = await redrive(cluster)
        assert (operation.state, operation.steps_done) == (SUCCEEDED, 2)
        await consumer.until(4)


@pytest.mark.longer
@with_topic
async def test_what_is_refused_for_good_stays_and_the_others_go(cluster: SimCluster) -> None:
    await give_up(cluster, 1)
    told = encoded([("reason", "no"), ("topic", "t"), ("partition", 0), ("subscription", "q")])
    letters = [record(b"%d" % n).SerializeToString() + told for n in range(1, 6)]
    letters[2] += record(b"bad", subject="s" * 2_000).SerializeToString()
    await store_unchecked(cluster, dead_group(cluster), letters)
    operation = await redrive(cluster)
    assert (operation.state, operation.steps_done) == (FAILED, 5)
    assert operation.error.reason == errors_pb2.REASON_MALFORMED_BATCH
    assert "1 dead letters stay" in operation.error.message
    assert await read(cluster, "dead") == [b"bad"]
    async with SimConsumer(cluster, 2, window_records=100) as consumer:
        await consumer.until(5)
        assert values(consumer) == [b"0", b"1", b"2", b"4", b"5"]
    assert (await redrive(cluster, discard=True)).state == SUCCEEDED
    assert await read(cluster, "dead") == []


@pytest.mark.longer
@with_topic
async def test_filters_and_a_dry_run(cluster: SimCluster) -> None:
    await give_up(cluster, 6)
    await give_up(cluster, 6, name="other")
    for count, wanted in (
        (12, {}),
        (6, {"key": b"1"}),
        (6, {"reason_contains": "other"}),
        (3, {"source_topic": "t", "source_subscription": "q", "key": b"0"}),
        (0, {"source_topic": "dead"}),
    ):
        operation = await redrive(cluster, dry_run=True, **wanted)
        assert (operation.state, operation.steps_done) == (SUCCEEDED, count), wanted
    assert len(await read(cluster, "dead")) == 12, "nothing was moved"
    await redrive(cluster, key=b"1", reason_contains="no q")
    assert await read(cluster, "dead") == [b"0", b"2", b"4", *(b"%d" % n for n in range(6))]


@pytest.mark.longer
@with_topic
async def test_it_keeps_its_rate_and_can_be_cancelled(cluster: SimCluster) -> None:
    await give_up(cluster, 12)
    operation = await begin(cluster, records_per_s_max=2)
    error = await refused(
        cluster, 1, methods.REDRIVE, admin.RedriveRequest(dead_letter_topic="dead")
    )
    assert error.reason == "OPERATION_CONFLICT"
    await asyncio.sleep(3.0)
    cancel = admin.CancelOperationRequest(operation_id=operation.operation_id)
    answer = await ask(cluster, 3, methods.CANCEL_OPERATION, cancel)
    assert answer.operation.state == admin.OPERATION_STATE_CANCELLED
    await asyncio.sleep(1.0)
    left = len(await read(cluster, "dead"))
    assert 4 <= 12 - left <= 8
    await asyncio.sleep(5.0)
    assert len(await read(cluster, "dead")) == left
    assert (await redrive(cluster)).steps_done == left


@pytest.mark.longer
@with_topic
async def test_who_takes_over_passes_what_is_gone_already(cluster: SimCluster) -> None:
    """Also if nothing is left up to where the redrive ends, and only newer letters come after."""
    await give_up(cluster, 2)
    await give_up(cluster, 2, name="other")
    operation = await begin(cluster, reason_contains="no other", records_per_s_max=1)
    await cluster.until(lambda: dead(cluster).redrives.is_used, "a redrive that has begun")
    await give_up(cluster, 2, name="later")
    await cluster.until(lambda: not dead(cluster).redrives.present(2, 2), "both are back")
    local = cluster.leader(dead_group(cluster))
    assert local is not None
    trim = due_trim(local.store, retention_ms=0, retention_bytes=0)
    assert trim is not None
    await propose(local, trim)
    assert len(dead(cluster).holes) == 1
    await leading(cluster, dead_group(cluster)).crash()
    operation = await ended(cluster, operation)
    assert (operation.state, operation.steps_done) == (SUCCEEDED, 2)
