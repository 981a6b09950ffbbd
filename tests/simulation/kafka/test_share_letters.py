"""Checks the configs that decide what the dead-letter topic of a share group receives."""

import asyncio

import pytest

from quorumq.v1 import admin_pb2 as pb
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.kafka.records import TOPIC, batch_of, fetch, produce, values_in
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.kafka.shares import REJECT, ShareMember
from tests.simulation.kafka.test_security_admin import set_config
from tests.simulation.kafka.test_share_admin import queue_of, with_shares

ENABLE = "errors.deadletterqueue.group.enable"
TOPIC_RESOURCE = 2


async def configured_group(cluster, **configs):
    for topic in (TOPIC, "failed"):
        await cluster.connect().create_topic(topic)
    group = ShareAdmin(cluster)
    assert await group.configure(errors_deadletterqueue_topic_name="failed", **configs) == "NONE"
    await group.beat()
    return group


async def reject(cluster, value):
    await produce(cluster.connect(), batch_of(value))
    member = ShareMember(cluster, cluster.connect())
    (record,) = await member.fetch()
    assert await member.acknowledge((record.offset, record.offset, REJECT)) == "NONE"
    await asyncio.sleep(1)


async def dead_letters(cluster, wait_ms=0):
    client = cluster.connect()
    (partition,) = await fetch(client, 0, topic="failed", max_wait_ms=wait_ms, min_bytes=1)
    return list(values_in(partition).values())


@pytest.mark.longer
@with_shares
async def test_a_dead_letter_without_its_record_is_not_redriven(cluster):
    group = await configured_group(cluster, errors_deadletterqueue_copy_record_enable="false")
    await reject(cluster, b"secret")
    await group.configure(errors_deadletterqueue_copy_record_enable=None)
    await reject(cluster, b"copied")
    assert await dead_letters(cluster) == [None, b"copied"]

    admin = api_of(cluster).admin
    started = await admin.redrive(pb.RedriveRequest(dead_letter_topic="failed"), ANYONE)
    await asyncio.sleep(3)
    request = pb.GetOperationRequest(operation_id=started.operation.operation_id)
    ended = (await admin.get_operation(request, ANYONE)).operation
    assert ended.steps_done == 1
    assert "without a copy of its record" in ended.error.message


@with_shares
async def test_dead_letters_wait_while_their_topic_is_closed_to_groups(cluster):
    await configured_group(cluster)
    assert not await set_config(cluster.connect(), TOPIC_RESOURCE, "failed", ENABLE, "false")
    await reject(cluster, b"waiting")
    assert await dead_letters(cluster) == []
    assert f"{ENABLE}=false" in str(await queue_of(cluster))
    assert not await set_config(cluster.connect(), TOPIC_RESOURCE, "failed", ENABLE, "true")
    assert await dead_letters(cluster, wait_ms=10_000) == [b"waiting"]
