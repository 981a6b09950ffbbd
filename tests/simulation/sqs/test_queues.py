"""Creates, changes, lists and deletes queues."""

import asyncio
import json
import logging

from node.api.auth.options import AuthMode
from node.api.auth.permissions import Principal
from node.api.context import RequestContext
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.events.harness import events
from tests.simulation.harness import simulated
from tests.simulation.sqs.harness import ACCOUNT, FIFO, Sqs, arn, bodies, fails, with_sqs


@with_sqs
async def test_creation_is_repeatable_with_equal_attributes(sqs):
    url = await sqs.create("_jobs", VisibilityTimeout="05")
    assert url == sqs.url("_jobs") == await sqs.create("_jobs")
    assert await sqs.create("_jobs", VisibilityTimeout=5, DelaySeconds=0, FifoQueue=False) == url
    with fails("QueueNameExists", "attribute DelaySeconds"):
        await sqs.create("_jobs", **{"DelaySeconds ": 1})
    await asyncio.sleep(2)
    await sqs.set("_jobs", MessageRetentionPeriod="120")
    attributes = await sqs.attributes("_jobs")
    assert int(attributes.pop("LastModifiedTimestamp")) > int(attributes.pop("CreatedTimestamp"))
    assert attributes == {
        "QueueArn": arn("_jobs"),
        "ApproximateNumberOfMessages": "0",
        "ApproximateNumberOfMessagesNotVisible": "0",
        "ApproximateNumberOfMessagesDelayed": "0",
        "VisibilityTimeout": "5",
        "MaximumMessageSize": "1048576",
        "MessageRetentionPeriod": "120",
        "DelaySeconds": "0",
        "ReceiveMessageWaitTimeSeconds": "0",
        "SqsManagedSseEnabled": "false",
    }
    assert await sqs.call("GetQueueAttributes", "_jobs") == {}
    with fails("InvalidAttributeName"):
        await sqs.attributes("_jobs", "Colour")


@with_sqs
async def test_invalid_names_and_attributes_change_nothing(sqs):
    for name in ("", "a.b", "a/b", "a" * 81, "a.fifo", "a\n"):
        with fails("InvalidParameterValue"):
            await sqs.create(name)
    for name in ("a", ".fifo", "a" * 76 + ".fifo"):
        with fails("InvalidParameterValue"):
            await sqs.create(name, **FIFO)
    with fails("InvalidAttributeValue"):
        await sqs.create("a.fifo", **FIFO, FifoThroughputLimit="perMessageGroupId")
    assert await sqs.call("ListQueues") == {}
    await sqs.create("_" * 80)
    before = await sqs.attributes("_" * 80)
    with fails("InvalidAttributeValue"):
        await sqs.set("_" * 80, DelaySeconds="1", VisibilityTimeout="-1")
    assert await sqs.attributes("_" * 80) == before


def calls_naming(sqs, account):
    """Returns each kind of request that names the account of the queue `dead`."""
    target = f"arn:aws:sqs:elasticmq:{account}:dead"
    policy = json.dumps({"deadLetterTargetArn": target, "maxReceiveCount": 1})
    return (
        sqs.create("jobs", RedrivePolicy=policy),
        sqs.call("SendMessage", QueueUrl=f"http://host/{account}/dead", MessageBody="a"),
        sqs.call("GetQueueUrl", QueueName="dead", QueueOwnerAWSAccountId=account),
        sqs.call("StartMessageMoveTask", SourceArn=target),
    )


@with_sqs
async def test_the_account_of_emulators_is_accepted_without_authentication(sqs):
    sources = ["arn:aws:sqs:us-east-1:000000000000:jobs"]
    allowed = {"redrivePermission": "byQueue", "sourceQueueArns": sources}
    url = await sqs.create("dead", RedriveAllowPolicy=json.dumps(allowed))
    create, send, get_url, move = calls_naming(sqs, "000000000000")
    await create
    await send
    assert bodies(await sqs.receive("dead")) == ["a"]
    assert await get_url == {"QueueUrl": url}
    assert "TaskHandle" in await move
    await sqs.call("DeleteQueue", "jobs")
    for call in calls_naming(sqs, "999999999999"):
        with fails(r"\w+", f"{ACCOUNT}; the setting sqs_account"):
            await call


@simulated(nodes=1, auth=AuthMode.REQUIRED)
async def test_with_authentication_the_error_names_the_setting(cluster):
    sqs = Sqs(cluster, context=lambda: RequestContext(Principal("operator")))
    await sqs.create("dead")
    for call in calls_naming(sqs, "000000000000"):
        with fails(r"\w+", f"{ACCOUNT}; the setting sqs_account"):
            await call


@with_sqs
async def test_queues_are_found_by_name_by_any_host_and_by_page(sqs):
    for name in ("b1", "a", "b3", "b2"):
        await sqs.create(name)
    await sqs.create_topic("b-topic")
    assert await sqs.call("GetQueueUrl", QueueName="a") == {"QueueUrl": sqs.url("a")}
    for url in ("a", f"https://sqs.eu-west-1.amazonaws.com/{ACCOUNT}/a/"):
        assert await sqs.call("ListQueueTags", QueueUrl=url) == {}
    for url in ("http://host/999999999999/a", sqs.url("b-topic"), sqs.url("é"), "http://host/"):
        with fails("QueueDoesNotExist"):
            await sqs.call("ListQueueTags", QueueUrl=url)
    first = await sqs.call("ListQueues", QueueNamePrefix="b", MaxResults=2)
    assert first["QueueUrls"] == [sqs.url("b1"), sqs.url("b2")]
    await sqs.call("DeleteQueue", "b2")
    rest = await sqs.call("ListQueues", MaxResults=1, NextToken=first["NextToken"])
    assert rest == {"QueueUrls": [sqs.url("b3")]}
    with fails("InvalidParameterValue", "NextToken"):
        await sqs.call("ListQueues", NextToken="é")
    with fails("QueueDoesNotExist"):
        await sqs.call("DeleteQueue", "b2")


@with_sqs
async def test_a_purge_removes_visible_delayed_and_in_flight_messages(sqs):
    await sqs.create("jobs", VisibilityTimeout=2)
    for delay_s in (0, 0, 2):
        await sqs.send("jobs", "old", DelaySeconds=delay_s)
    (held,) = await sqs.receive("jobs", 1)
    await sqs.call("PurgeQueue", "jobs")
    await sqs.send("jobs", "new")
    await sqs.delete("jobs", held)
    await asyncio.sleep(3)
    assert bodies(await sqs.drain("jobs")) == ["new"]


@with_sqs
async def test_settings_changed_by_a_native_client_are_reported(sqs):
    for name in ("jobs", "dead"):
        await sqs.create(name)
    config = {"dead_letter_topic": "dead", "failed_attempts_max": 7}
    request = admin.AlterSubscriptionRequest(topic="jobs", name="queue", config=config)
    await sqs.api.admin.alter_subscription(request, sqs.context())
    request = admin.AlterTopicRequest(name="jobs", config={"retention_ms": 90_000})
    await sqs.api.admin.alter_topic(request, sqs.context())
    attributes = await sqs.attributes("jobs")
    assert attributes["MessageRetentionPeriod"] == "90"
    assert json.loads(attributes["RedrivePolicy"]) == {
        "deadLetterTargetArn": arn("dead"),
        "maxReceiveCount": 7,
    }


@with_sqs(nodes=3)
async def test_concurrent_changes_through_all_nodes_are_all_kept(sqs):
    nodes = [sqs.on(node_id) for node_id in (1, 2, 3)]
    await asyncio.gather(
        *(node.call("CreateQueue", QueueName="a", tags={"x": ""}) for node in nodes)
    )
    await asyncio.gather(
        *(node.call("TagQueue", "a", Tags={str(node.node_id): "v"}) for node in nodes),
        nodes[1].set("a", DelaySeconds="3"),
        nodes[2].call("UntagQueue", "a", TagKeys=["x", "unknown"]),
    )
    with fails("InvalidParameterValue", "Too many tags"):
        await sqs.call("TagQueue", "a", Tags={f"k{number}": "" for number in range(48)})
    assert await sqs.call("ListQueueTags", "a") == {"Tags": {"1": "v", "2": "v", "3": "v"}}
    assert await sqs.attributes("a", "DelaySeconds") == {"DelaySeconds": "3"}


def test_protections_are_stored_and_reported_to_have_no_effect(caplog):
    async def scenario(sqs):
        await sqs.create("jobs", SqsManagedSseEnabled=True)
        assert "SqsManagedSseEnabled has no effect" in sqs.warning
        await sqs.set("jobs", KmsMasterKeyId="alias/a")
        assert "KmsMasterKeyId has no effect" in sqs.warning
        attributes = await sqs.attributes("jobs")
        assert sqs.warning.count("no effect") == 1
        assert attributes["KmsDataKeyReusePeriodSeconds"] == "300"
        assert attributes["SqsManagedSseEnabled"] == "false"
        permission = {"Label": "a", "AWSAccountIds": [ACCOUNT], "Actions": ["SendMessage"]}
        await sqs.call("AddPermission", "jobs", **permission)
        assert "Policy has no effect" in sqs.warning
        (statement,) = json.loads((await sqs.attributes("jobs"))["Policy"])["Statement"]
        assert (statement["Sid"], statement["Action"]) == ("a", "SQS:SendMessage")
        with fails("InvalidParameterValue", "Already exists"):
            await sqs.call("AddPermission", "jobs", **permission)
        with fails("OverLimit"):
            await sqs.call("AddPermission", "jobs", **permission | {"Actions": ["*"] * 8})
        await sqs.call("RemovePermission", "jobs", Label="a")
        assert "Policy has no effect" in sqs.warning
        await sqs.set("jobs", KmsMasterKeyId="")
        assert (await sqs.attributes("jobs", "Policy", "KmsMasterKeyId"), sqs.warning) == ({}, "")
        await sqs.send("jobs", "a", MessageDeduplicationId="1")
        assert "MessageDeduplicationId has no effect" in sqs.warning

    with caplog.at_level(logging.WARNING, "node.protocols.sqs"):
        with_sqs.run(scenario)
    logged = [line.split(" has no effect")[0] for line in caplog.messages if "no effect" in line]
    names = ("SqsManagedSseEnabled", "KmsMasterKeyId", "Policy", "Policy")
    assert logged == [f"SQS queue jobs: {name}" for name in names]


@with_sqs(nodes=3)
async def test_a_new_delay_of_a_fifo_queue_is_reported_once_if_messages_keep_the_old_one(sqs):
    await sqs.create("jobs.fifo", FifoQueue=True, DelaySeconds=5)
    await sqs.send("jobs.fifo", "a", MessageGroupId="g", MessageDeduplicationId="a")
    await sqs.set("jobs.fifo", DelaySeconds="5")
    assert not sqs.warning
    for node_id, delay_s in (1, "0"), (2, "7"), (2, "9"):
        node = sqs.on(node_id)
        await node.set("jobs.fifo", DelaySeconds=delay_s)
        assert "DelaySeconds has no effect" in node.warning
    assert await sqs.attributes("jobs.fifo", "DelaySeconds") == {"DelaySeconds": "9"}
    (ignored,) = await events(sqs.api, operation="IgnoredSetting")
    assert (ignored.name, ignored.count) == ("jobs.fifo", 1)
    await asyncio.sleep(6)
    await sqs.set("jobs.fifo", DelaySeconds="0")
    assert not sqs.warning
    await sqs.set("jobs.fifo", DelaySeconds="9")
    assert "DelaySeconds has no effect" in sqs.warning
