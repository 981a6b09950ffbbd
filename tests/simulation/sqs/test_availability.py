"""Checks that a queue goes on working where SQS would."""

import asyncio

import pytest

from tests.simulation.sqs.harness import bodies, redrive, with_sqs


@with_sqs
async def test_receives_in_flight_are_not_limited_like_consumers(sqs):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("node.partition.queues.queue.SESSIONS_MAX", 3)
        await sqs.create("jobs")
        await sqs.batch("SendMessage", "jobs", [{"MessageBody": str(n)} for n in range(10)])
        for number in range(10):
            assert bodies(await sqs.receive("jobs", 1)) == [str(number)]


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_attributes_can_be_read_without_a_leader(sqs):
    await sqs.create("jobs", VisibilityTimeout=600)
    for body in "abc":
        await sqs.send("jobs", body)
    await sqs.receive("jobs", 1)
    await asyncio.sleep(1)
    for node_id in (2, 3):
        await sqs.cluster.nodes[node_id].crash()
    for _ in range(2):
        assert await sqs.counts("jobs") == (2, 1, 0)
        assert (await sqs.attributes("jobs"))["VisibilityTimeout"] == "600"


@with_sqs
async def test_messages_stay_available_while_their_dead_letter_queue_is_deleted(sqs):
    await sqs.create("dead")
    await sqs.create("jobs", RedrivePolicy=redrive("dead", 1))
    await sqs.call("DeleteQueue", "dead")
    await sqs.send("jobs", "a")
    for _ in range(3):
        assert bodies(await sqs.receive("jobs", VisibilityTimeout=0)) == ["a"]
    await sqs.create("dead")
    await sqs.receive("jobs", VisibilityTimeout=0)
    assert bodies(await sqs.drain("dead")) == ["a"]
    assert await sqs.counts("jobs") == (0, 0, 0)
