"""Tests that records without a key share the partition of their message group."""

import asyncio

import pytest

from node.api.records import decode_delivery
from node.store.metadata.topics.key_hashes import partition_of_key
from quorumq.v1.messaging_pb2 import PullRequest
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api import letters
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.consume.redrive_harness import redrive
from tests.simulation.growth.harness import create, produce, topic_of

GROUPS = [b"group %d" % number for number in range(8)]


def member_of(group, **fields):
    return Record(value=group, headers=[Header(name="JMSXGroupID", value=group)], **fields)


def partitions_of_groups(cluster):
    return {group: partition_of_key(topic_of(cluster), group) for group in GROUPS}


@pytest.mark.parametrize("has_ids", [False, True])
@with_api(nodes=1)
async def test_a_node_chooses_the_partition_by_the_group(cluster, *, has_ids):
    def members(prefix):
        return [member_of(one, dedup_id=f"{prefix} {one}" if has_ids else "") for one in GROUPS]

    await create(cluster, 4)
    await produce(cluster, members("batch"))
    for record in members("single"):
        await produce(cluster, [record])
    records = await stored(api_of(cluster), "jobs")
    placed = [(record.value, partition) for (partition, _), record in records.items()]
    assert sorted(placed) == sorted(2 * list(partitions_of_groups(cluster).items()))


@pytest.mark.exhaustive
@with_api
async def test_a_routed_dead_letter_goes_by_its_group(cluster):
    await letters.create(cluster, "jobs", partitions=4)
    await letters.bind(cluster, "amq.fanout", "jobs")
    source = await declared(cluster, dead_letter_exchange="amq.fanout")
    await source.publish(*map(member_of, GROUPS))
    await letters.reject(source, len(GROUPS))
    await asyncio.sleep(letters.RETRY_S)
    records = await stored(api_of(cluster), "jobs")
    placed = {one.value: place[0] for place, one in records.items()}
    assert placed == partitions_of_groups(cluster)


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_redriven_record_goes_by_its_group(cluster):
    await letters.create(cluster, "dead", partitions=1)
    await letters.create(cluster, "jobs", partitions=4)
    await letters.create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*map(member_of, GROUPS))
    await letters.reject(source, len(GROUPS))
    await asyncio.sleep(1)
    await redrive(cluster, destination_topic="jobs", destination_subscription="queue")
    pull = PullRequest(
        topic="jobs", subscription="queue", request_id="1", max_records=100, wait_ms=3_000
    )
    placed = {}
    while deliveries := (await source.api.receive(pull, ANYONE)).deliveries:
        for delivery in deliveries:
            delivered = decode_delivery(delivery)
            placed |= {one.record.value: delivery.partition for one in delivered}
            await source.settle(delivered, ack={})
    assert placed == partitions_of_groups(cluster)
