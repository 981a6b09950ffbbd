"""Checks redrive policies and move tasks."""

import asyncio
import json

import pytest

from tests.simulation.sqs.harness import FIFO, arn, bodies, fails, redrive, with_sqs


async def dead_letter(sqs, name, texts, **parameters):
    """Sends messages to a queue that allows one receive, and lets them fail. Returns their ids."""
    ids = [(await sqs.send(name, text, **parameters))["MessageId"] for text in texts]
    while await sqs.receive(name, VisibilityTimeout=0, WaitTimeSeconds=1):
        pass
    return ids


async def start(sqs, source="dead", **parameters):
    started = await sqs.call("StartMessageMoveTask", SourceArn=arn(source), **parameters)
    return started["TaskHandle"]


async def tasks(sqs, source="dead", **parameters):
    return (await sqs.call("ListMessageMoveTasks", SourceArn=arn(source), **parameters))["Results"]


async def ended(sqs, source="dead"):
    for _ in range(60):
        (task,) = await tasks(sqs, source)
        if task["Status"] != "RUNNING":
            return task
        await asyncio.sleep(0.5)
    raise AssertionError(f"the task does not end: {task}")


@pytest.mark.longer
@with_sqs
async def test_every_receive_counts_towards_the_dead_letter_queue(sqs):
    await sqs.create("dead")
    await sqs.create("jobs", RedrivePolicy=redrive("dead", 3))
    attributes = {"a": {"DataType": "Number.int", "StringValue": "1"}}
    await sqs.send("jobs", "a", MessageAttributes=attributes, DelaySeconds=15)
    (first,) = await sqs.receive("jobs", WaitTimeSeconds=20, VisibilityTimeout=0)
    await sqs.hide("jobs", (await sqs.receive("jobs"))[0], 0)
    await sqs.receive("jobs", VisibilityTimeout=5)
    assert await sqs.receive("dead", WaitTimeSeconds=4) == []
    (letter,) = await sqs.receive("dead", WaitTimeSeconds=3)
    assert (letter["MessageId"], letter["MessageAttributes"]) == (first["MessageId"], attributes)
    assert letter["Attributes"]["ApproximateReceiveCount"] == "4"
    assert letter["Attributes"]["DeadLetterQueueSourceArn"] == arn("jobs")
    assert letter["Attributes"]["SentTimestamp"] == first["Attributes"]["SentTimestamp"]
    assert await sqs.counts("jobs") == (0, 0, 0)

    await sqs.set("jobs", RedrivePolicy="")
    assert "RedrivePolicy" not in await sqs.attributes("jobs")
    await sqs.send("jobs", "b")
    for _ in range(25):
        assert bodies(await sqs.receive("jobs", VisibilityTimeout=0)) == ["b"]


@with_sqs
async def test_redrive_policies_are_checked_against_their_target(sqs):
    allow = {"redrivePermission": "byQueue", "sourceQueueArns": [arn("a"), arn("b")]}
    await sqs.create("dead", RedriveAllowPolicy=json.dumps(allow))
    await sqs.create("dead.fifo", **FIFO)
    for target, reason in (
        ("lost", "does not exist"),
        ("dead.fifo", "same type"),
        ("dead", "does not allow"),
    ):
        with fails("InvalidParameterValue", reason):
            await sqs.create("c", RedrivePolicy=redrive(target, 1))
    assert await sqs.call("ListDeadLetterSourceQueues", "dead") == {"queueUrls": []}
    await sqs.create("a", RedrivePolicy=redrive("dead", 2))
    await sqs.create("a", RedrivePolicy=redrive("dead", "2").replace("us-east-1", "eu-west-1"))
    assert (await sqs.attributes("a"))["RedrivePolicy"] == redrive("dead", 2)
    await sqs.create("b")
    await sqs.set("b", RedrivePolicy=redrive("dead", 1))
    page = await sqs.call("ListDeadLetterSourceQueues", "dead", MaxResults=1)
    assert page["queueUrls"] == [sqs.url("a")]
    page = await sqs.call("ListDeadLetterSourceQueues", "dead", NextToken=page["NextToken"])
    assert page == {"queueUrls": [sqs.url("b")]}


@pytest.mark.longer
@with_sqs(nodes=3)
async def test_a_task_returns_undeleted_dead_letters_to_their_sources(sqs):
    await sqs.create("dead")
    ids = {}
    for name in "ab":
        await sqs.create(name, RedrivePolicy=redrive("dead", 1))
        ids[name] = await dead_letter(sqs, name, "123")
    await sqs.delete("dead", (await sqs.receive("dead", 1))[0])
    await start(sqs.on(2))
    task = await ended(sqs.on(3))
    assert task.pop("StartedTimestamp") <= sqs.cluster.clock.wall_ms()
    assert task == {
        "Status": "COMPLETED",
        "SourceArn": arn("dead"),
        "ApproximateNumberOfMessagesMoved": 5,
        "ApproximateNumberOfMessagesToMove": 5,
    }
    assert await sqs.counts("dead") == (0, 0, 0)
    for name, expected in (("a", ids["a"][1:]), ("b", ids["b"])):
        messages = await sqs.drain(name)
        assert [message["MessageId"] for message in messages] == expected
        assert messages[0]["Attributes"]["ApproximateReceiveCount"] == "1"
        assert "DeadLetterQueueSourceArn" not in messages[0]["Attributes"]


@with_sqs
async def test_fifo_messages_keep_their_order_and_are_not_taken_for_duplicates(sqs):
    await sqs.create("dead.fifo", **FIFO)
    await sqs.create("jobs.fifo", **FIFO, RedrivePolicy=redrive("dead.fifo", 1))
    ids = await dead_letter(sqs, "jobs.fifo", "12345", MessageGroupId="g")
    assert bodies(await sqs.receive("dead.fifo", VisibilityTimeout=0)) == list("12345")
    await start(sqs, "dead.fifo")
    assert (await ended(sqs, "dead.fifo"))["Status"] == "COMPLETED"
    assert [message["MessageId"] for message in await sqs.drain("jobs.fifo")] == ids


@with_sqs
async def test_a_task_with_a_destination_keeps_its_rate_and_can_be_cancelled(sqs):
    for name in ("dead", "other"):
        await sqs.create(name)
    with fails("InvalidParameterValue", "must be configured as a Dead Letter Queue"):
        await start(sqs)
    await sqs.create("jobs", RedrivePolicy=redrive("dead", 1))
    with fails("ResourceNotFoundException", "DestinationArn"):
        await start(sqs, DestinationArn=arn("lost"))
    await sqs.batch("SendMessage", "dead", [{"MessageBody": str(n)} for n in range(10)])
    await start(sqs)
    assert (await ended(sqs))["FailureReason"] == "CouldNotDetermineMessageSource"

    handle = await start(sqs, DestinationArn=arn("other"), MaxNumberOfMessagesPerSecond=1)
    with fails("InvalidParameterValue", "already a task running"):
        await start(sqs)
    await asyncio.sleep(4)
    running, failed = await tasks(sqs, MaxResults=10)
    assert (running["TaskHandle"], running["DestinationArn"]) == (handle, arn("other"))
    assert (running["MaxNumberOfMessagesPerSecond"], failed["Status"]) == (1, "FAILED")
    cancelled = await sqs.call("CancelMessageMoveTask", TaskHandle=handle)
    assert 1 <= cancelled["ApproximateNumberOfMessagesMoved"] <= 6
    assert (await ended(sqs))["Status"] == "CANCELLED"
    with fails("ResourceNotFoundException"):
        await sqs.call("CancelMessageMoveTask", TaskHandle=handle)
    with fails("InvalidParameterValue", "TaskHandle"):
        await sqs.call("CancelMessageMoveTask", TaskHandle="nonsense")
    moved, left = bodies(await sqs.drain("other")), bodies(await sqs.drain("dead"))
    assert (moved + left, bool(left)) == (list("0123456789"), True)


@with_sqs
async def test_a_queue_that_is_its_own_dead_letter_queue_keeps_its_messages(sqs):
    await sqs.create("dead")
    await sqs.create("jobs", RedrivePolicy=redrive("dead", 1))
    await sqs.set("jobs", RedrivePolicy=redrive("jobs", 1))
    await sqs.create("jobs", RedrivePolicy=redrive("jobs", 1))
    assert (await sqs.attributes("jobs"))["RedrivePolicy"] == redrive("jobs", 1)
    assert await sqs.call("ListDeadLetterSourceQueues", "jobs") == {"queueUrls": [sqs.url("jobs")]}
    sent = await sqs.send("jobs", "a")
    for count in "123":
        (message,) = await sqs.receive("jobs", VisibilityTimeout=0, WaitTimeSeconds=1)
        assert message["MessageId"] == sent["MessageId"]
        assert message["Attributes"]["ApproximateReceiveCount"] == count
    await sqs.set("jobs", RedrivePolicy="")
    assert "RedrivePolicy" not in await sqs.attributes("jobs")
