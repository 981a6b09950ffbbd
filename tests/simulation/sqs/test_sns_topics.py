"""Checks the creation, attributes, listings and deletion of SNS topics and subscriptions."""

import asyncio
import json

import pytest

from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.protocols.sqs.sns import subscriptions, topics
from quorumq.v1 import routing_pb2 as pb
from tests.simulation.harness import simulated
from tests.simulation.sqs.harness import ACCOUNT, Sqs, arn
from tests.simulation.sqs.sns_harness import RAW, Sns, redrive_to, refused, topic_arn, with_sns

POLICY = '{"colour": ["red"]}'


async def listed(sns, operation, member, **parameters):
    """Returns the pages of a listing."""
    page = await sns.call(operation, **parameters)
    pages = [page[member]]
    while "NextToken" in page:
        page = await sns.call(operation, NextToken=page["NextToken"], **parameters)
        pages.append(page[member])
    return pages


async def bindings(sns):
    request = pb.ListBindingsRequest()
    return (await sns.sqs.api.routing.list_bindings(request, RequestContext())).bindings


@with_sns
async def test_a_repeated_creation_is_harmless_and_a_conflicting_one_fails(sns):
    tags = [{"Key": "<k>", "Value": "a & b"}]
    given = {"DisplayName": "<Orders>", "Policy": '{ "Statement": [] }'}
    for _ in range(2):
        await sns.call("CreateTopic", Name="t", Attributes=given, Tags=tags)
    assert await sns.create("t", Policy='{"Statement":[]}', FifoTopic="false") == topic_arn("t")
    assert given.items() <= (await sns.attributes("t")).items()
    with refused("InvalidParameter", "already exists with different attributes"):
        await sns.create("t", DisplayName="other")
    with refused("InvalidParameter", "already exists with different tags"):
        await sns.call("CreateTopic", Name="t", Tags=[{"Key": "other", "Value": ""}])
    assert await sns.call("ListTagsForResource", ResourceArn=topic_arn("t")) == {"Tags": tags}

    first = await sns.subscribe("t", "q", **RAW, FilterPolicy=POLICY)
    assert await sns.subscribe("t", "q") == first
    assert await sns.subscribe("t", "q", FilterPolicy='{"colour":["red"]}') == first
    with refused("InvalidParameter", "already exists with different attributes"):
        await sns.subscribe("t", "q", RawMessageDelivery="false")
    assert (await sns.attributes("t"))["SubscriptionsConfirmed"] == "1"


@with_sns
async def test_attributes_read_back_as_they_were_set(sns):
    await sns.create("t")
    subscription = await sns.subscribe("t", "q")
    initial = await sns.subscription(subscription)
    assert initial == {
        "SubscriptionArn": subscription,
        "TopicArn": topic_arn("t"),
        "Owner": ACCOUNT,
        "Protocol": "sqs",
        "Endpoint": arn("q"),
        "RawMessageDelivery": "false",
        "SubscriptionPrincipal": f"arn:aws:iam::{ACCOUNT}:root",
        "PendingConfirmation": "false",
        "ConfirmationWasAuthenticated": "true",
    }
    largest = json.dumps({"a": ["x" * 260_000]})
    changes = {"FilterPolicyScope": "MessageBody", "FilterPolicy": largest, **redrive_to("dead")}
    await sns.set(subscription, **changes)
    assert await sns.subscription(subscription) == initial | changes
    assert [row.queue for row in await bindings(sns)] == ["q", "dead"]
    await sns.set(subscription, FilterPolicy="{}", RedrivePolicy="")
    assert await sns.subscription(subscription) == initial
    assert [row.queue for row in await bindings(sns)] == ["q"]


@pytest.mark.longer
@simulated(until_s=600)
async def test_concurrent_changes_through_several_nodes_all_count(cluster):
    clients = [Sns(Sqs(cluster, node_id)) for node_id in (1, 2, 3)]
    await asyncio.gather(*(sns.create("t") for sns in clients))
    (subscription,) = set(await asyncio.gather(*(sns.subscribe("t", "q") for sns in clients)))
    changes = [RAW, {"FilterPolicy": POLICY}, redrive_to("dead")]
    calls = []
    for number, (sns, change) in enumerate(zip(clients, changes, strict=True)):
        tags = [{"Key": str(number), "Value": ""}]
        calls.append(sns.call("TagResource", ResourceArn=topic_arn("t"), Tags=tags))
        calls.append(sns.set(subscription, **change))
    await asyncio.gather(*calls)
    for sns in clients:
        attributes = await sns.subscription(subscription)
        assert all(change.items() <= attributes.items() for change in changes)
        tags = await sns.call("ListTagsForResource", ResourceArn=topic_arn("t"))
        assert [tag["Key"] for tag in tags["Tags"]] == ["0", "1", "2"]


@with_sns
async def test_listings_have_pages_and_deletions_can_be_repeated(sns, *, monkeypatch):
    for module in (topics, subscriptions):
        monkeypatch.setattr(module, "PAGE_SIZE", 2)
    names = ["a", "a" * 256, "b"]
    arns = []
    for name in names:
        await sns.create(name)
        arns += [await sns.subscribe(name, queue, **redrive_to("dead")) for queue in "pqr"]
    pages = await listed(sns, "ListTopics", "Topics")
    assert [len(page) for page in pages] == [2, 1]
    assert [row["TopicArn"] for page in pages for row in page] == list(map(topic_arn, names))
    pages = await listed(sns, "ListSubscriptions", "Subscriptions")
    assert [row["SubscriptionArn"] for page in pages for row in page] == arns
    pages = await listed(sns, "ListSubscriptionsByTopic", "Subscriptions", topic="b")
    assert [row["SubscriptionArn"] for page in pages for row in page] == arns[6:]

    for _ in range(2):
        await sns.call("Unsubscribe", SubscriptionArn=arns[-1])
        await sns.call("DeleteTopic", names[0])
        await sns.call("DeleteTopic", names[1])
    assert [row.queue for row in await bindings(sns)] == ["p", "dead", "q", "dead"]
    with refused("NotFound", "Topic does not exist"):
        await sns.attributes("a")
    for gone in (arns[0], arns[-1]):
        with refused("NotFound", "Subscription does not exist"):
            await sns.subscription(gone)


@with_sns
async def test_permissions_and_tags_are_edited(sns):
    resource = {"ResourceArn": await sns.create("t")}
    original = json.loads((await sns.attributes("t"))["Policy"])
    permission = {"Label": "a", "AWSAccountId": [ACCOUNT], "ActionName": ["Publish"]}
    await sns.call("AddPermission", "t", **permission)
    with refused("InvalidParameter", "Statement already exists"):
        await sns.call("AddPermission", "t", **permission)
    _, added = json.loads((await sns.attributes("t"))["Policy"])["Statement"]
    assert (added["Sid"], added["Action"]) == ("a", "SNS:Publish")
    await sns.call("RemovePermission", "t", Label="a")
    assert json.loads((await sns.attributes("t"))["Policy"]) == original

    tags = [{"Key": f"{number:0128}", "Value": "v" * 256} for number in range(51)]
    await sns.call("TagResource", **resource, Tags=tags[:50])
    with refused("TagLimitExceeded"):
        await sns.call("TagResource", **resource, Tags=tags[50:])
    await sns.call("UntagResource", **resource, TagKeys=[tag["Key"] for tag in tags[1:]])
    assert await sns.call("ListTagsForResource", **resource) == {"Tags": tags[:1]}
    assert sns.cluster.brokers()[0].catalog.binding_bytes == 0


@with_sns
async def test_invalid_requests_store_nothing(sns):
    for name, attributes in [
        ("", {}),
        ("a b", {}),
        ("a" * 257, {}),
        ("a.fifo", {}),
        ("a", {"FifoTopic": "true"}),
        ("a", {"ContentBasedDeduplication": "true"}),
        ("a", {"Policy": "["}),
        ("a", {"DisplayName": "\0"}),
        ("a", {"Unknown": "1"}),
    ]:
        with refused("InvalidParameter"):
            await sns.create(name, **attributes)
    assert await sns.call("ListTopics") == {"Topics": []}

    await sns.create("t")
    for queue, attributes, match in [
        ("q.fifo", {}, "FIFO SQS Queues can not be subscribed"),
        ("a/b", {}, "SQS endpoint ARN"),
        ("q", {"RawMessageDelivery": "yes"}, "Must be true or false"),
        ("q", {"FilterPolicy": '{"a": 1}'}, "FilterPolicy"),
        ("q", {"FilterPolicy": '{"a": {"b": [1]}}'}, "nested"),
        ("q", {"FilterPolicyScope": "Body"}, "FilterPolicyScope"),
        ("q", {"RedrivePolicy": '{"deadLetterTargetArn": 1}'}, "invalid arn"),
        ("q", {"Id": "1"}, "Unknown attribute"),
    ]:
        with refused("InvalidParameter", match):
            await sns.subscribe("t", queue, **attributes)
    with refused("InvalidParameter", "Only the protocol sqs"):
        await sns.call("Subscribe", "t", Protocol="https", Endpoint="https://example.invalid/")
    with refused("InvalidParameter", "NextToken"):
        await sns.call("ListTopics", NextToken="!x")
    with refused("InvalidParameter", "at least 6 elements"):
        await sns.call("GetTopicAttributes", TopicArn="t")
    with refused("InvalidAction"):
        await sns.call("ListPlatformApplications")
    assert await bindings(sns) == []


@with_sns
async def test_the_routing_api_checks_the_arguments_of_a_subscription(sns):
    routing = sns.sqs.api.routing
    await sns.create("t")
    await sns.subscribe("t", "q", FilterPolicy=POLICY)
    (binding,) = await bindings(sns)
    for name in ("x-sns", "x-sns-Id", "x-sns-FilterPolicy"):
        request = pb.BindRequest(bindings=[binding])
        next(one for one in request.bindings[0].arguments if one.name == name).value = b"bad"
        with pytest.raises(RequestRefused, match="BAD_REQUEST"):
            await routing.bind(request, RequestContext())
    assert await bindings(sns) == [binding]

    config = pb.ExchangeConfig(type=pb.EXCHANGE_TYPE_DIRECT)
    await routing.declare_exchange(
        pb.DeclareExchangeRequest(name="d", config=config), RequestContext()
    )
    with refused("InvalidParameter", "exchange of another kind"):
        await sns.create("d")
    binding.source = "d"
    with pytest.raises(RequestRefused, match="fanout"):
        await routing.bind(pb.BindRequest(bindings=[binding]), RequestContext())
