"""Uses SQS through several nodes, under failures, and with rights and quotas."""

import asyncio

import pytest

from tests.simulation.api.secured import root, secured
from tests.simulation.sqs.harness import Sqs, arn, bodies, fails, redrive, with_sqs


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_a_receipt_works_on_every_node_after_a_failover(sqs):
    await sqs.create("jobs", VisibilityTimeout=8)
    await sqs.on(2).batch("SendMessage", "jobs", [{"MessageBody": body} for body in "abc"])
    a, b, c = await sqs.on(3).receive("jobs")
    sqs = await sqs.crash_leader("jobs")
    await sqs.delete("jobs", a)
    await sqs.hide("jobs", b, 60)
    (again,) = await sqs.receive("jobs", WaitTimeSeconds=20)
    assert again["MessageId"] == c["MessageId"]
    assert again["Attributes"] == c["Attributes"] | {"ApproximateReceiveCount": "2"}
    assert await sqs.counts("jobs") == (0, 2, 0)


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_a_queue_that_was_created_again_is_used_by_every_node_at_once(sqs):
    others = sqs.on(2), sqs.on(3)
    for number in range(3):
        await sqs.create("jobs")
        await others[number % 2].send("jobs", str(number))
        assert bodies(await others[1 - number % 2].receive("jobs")) == [str(number)]
        await sqs.call("DeleteQueue", "jobs")
    for other in others:
        with fails("QueueDoesNotExist"):
            await other.call("GetQueueUrl", QueueName="jobs")


@with_sqs(nodes=3)
async def test_without_a_majority_requests_fail_with_errors_that_sdks_retry(sqs):
    await sqs.create("jobs")
    await sqs.send("jobs", "a")
    (message,) = await sqs.receive("jobs")
    for node_id in (2, 3):
        await sqs.cluster.nodes[node_id].crash()
    await asyncio.sleep(3)
    failures = await asyncio.gather(
        sqs.send("jobs", "b"),
        sqs.batch("SendMessage", "jobs", [{"MessageBody": "c"}] * 2),
        sqs.receive("jobs"),
        sqs.batch("DeleteMessage", "jobs", [{"ReceiptHandle": message["ReceiptHandle"]}]),
        sqs.create("other"),
        sqs.send("unknown", "d"),  # It may exist by now.
        return_exceptions=True,
    )
    assert [one for one in failures if one.response.status not in (500, 503)] == []


@pytest.mark.longer
@secured
async def test_rights_and_quotas_apply(setup):
    async def client(name, *rights):
        return Sqs(setup.cluster, 2, await setup.user(name, *rights))

    owner = await client("owner", "admin default/*", "produce default/*")
    sender = await client("sender", "produce default/jobs")
    worker = await client("worker", "consume default/jobs")
    await owner.create("dead")
    await owner.create("jobs", RedrivePolicy=redrive("dead", 5))
    for user in sender, worker:
        assert await user.create("jobs", RedrivePolicy=redrive("dead", 5)) == user.url("jobs")
        assert await user.call("ListQueues") == {"QueueUrls": [user.url("jobs")]}
        assert await user.counts("jobs") == (0, 0, 0)
        for denied in (
            user.create("other"),
            user.set("jobs", DelaySeconds="1"),
            user.call("TagQueue", "jobs", Tags={"a": "b"}),
            user.call("PurgeQueue", "jobs"),
            user.call("DeleteQueue", "jobs"),
            user.call("GetQueueUrl", QueueName="dead"),
            user.call("StartMessageMoveTask", SourceArn=arn("dead")),
        ):
            with fails("AccessDenied"):
                await denied
    with fails("AccessDenied", "sender has no right on the queue dead. Sending needs 'produce'"):
        await sender.send("dead", "a")
    await sender.send("jobs", "a")
    (message,) = await worker.receive("jobs")
    assert message["Attributes"]["SenderId"] == "sender"
    for denied in worker.send("jobs", "b"), sender.receive("jobs"), sender.delete("jobs", message):
        with fails("AccessDenied"):
            await denied
    await worker.delete("jobs", message)
    await owner.call("StartMessageMoveTask", SourceArn=arn("dead"))

    await setup.quota(principal="sender", produce_bytes_per_s=1024)
    await sender.send("jobs", "a" * 10_000)
    with fails("RequestThrottled"):
        await sender.send("jobs", "a")
    assert await Sqs(setup.cluster, 1, root).counts("jobs") == (1, 0, 0)
