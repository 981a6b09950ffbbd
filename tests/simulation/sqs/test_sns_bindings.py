"""Checks that whatever carries or changes bindings treats an SNS subscription as one thing."""

import json

import pytest

from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq import errors
from quorumq.v1 import routing_pb2
from tests.simulation.api.secured import caller, root, secured
from tests.simulation.backup.harness import with_backups
from tests.simulation.definitions.harness import as_root
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.management.harness import with_shop
from tests.simulation.sqs.harness import Sqs, arn
from tests.simulation.sqs.sns_harness import (
    RAW,
    Sns,
    declare_limited,
    messages_in,
    redrive_to,
    refused,
)

pytestmark = pytest.mark.longer

SUBSCRIPTION = {"x-sns": "subscription"}


def arguments(**attributes):
    return SUBSCRIPTION | {f"x-sns-{name}": value for name, value in attributes.items()}


def file(queue="q", kind="fanout", **attributes):
    binding = {"source": "t", "queue": queue, "arguments": arguments(**attributes)}
    return json.dumps({"exchanges": [{"name": "t", "type": kind}], "bindings": [binding]})


def as_operator(operator):
    return Sns(Sqs(operator.cluster, 1, caller(ROOT_TOKEN)))


async def subscriptions(sns):
    listed = (await sns.call("ListSubscriptionsByTopic", "t"))["Subscriptions"]
    return [await sns.subscription(one["SubscriptionArn"]) for one in listed]


@as_root
async def test_a_file_states_and_updates_a_subscription(operator):
    sns = as_operator(operator)
    for queue in ("q", "dead", "other"):
        await sns.sqs.create(queue)
    await operator.apply(file())
    (created,) = await subscriptions(sns)
    await sns.publish("t", "a")
    assert messages_in(await sns.bodies("q")) == ["a"]

    policy = {"FilterPolicyScope": "MessageBody", "FilterPolicy": {"n": [1]}}
    (change,) = await operator.apply(file(RawMessageDelivery=True, **policy))
    assert change == "updated SNS subscription t -> q"
    for number in (1, 2):
        await sns.publish("t", json.dumps({"n": number}))
    assert await sns.bodies("q") == ['{"n": 1}']

    await sns.sqs.call("DeleteQueue", "q")
    for target in ("other", "dead"):
        await operator.apply(file(RedrivePolicy={"deadLetterTargetArn": arn(target)}), prunes=True)
    await sns.publish("t", "b")
    assert messages_in(await sns.bodies("dead")) == ["b"]
    assert [one.queue for one in await operator.client.routing.list_bindings()] == ["q", "dead"]
    assert "redrive:" not in await operator.export()
    (updated,) = await subscriptions(sns)
    assert updated["SubscriptionArn"] == created["SubscriptionArn"]

    await operator.apply('{"namespaces": ["default"], "bindings": []}', prunes=True)
    assert await operator.client.routing.list_bindings() == []


@as_root
async def test_a_file_and_a_binding_are_checked_as_subscribe_is(operator):
    await as_operator(operator).create("t")
    routing = operator.client.routing
    for attributes, problem in [
        ({"RawMessageDelivery": "yes"}, "Must be true or false"),
        ({"RawMessageDelivry": "true"}, "Unknown attribute"),
        ({"FilterPolicy": '{"a": "b"}'}, "FilterPolicy"),
        ({"FilterPolicyScope": "Body"}, "FilterPolicyScope"),
        ({"RedrivePolicy": "dead"}, "failed to parse"),
        ({"RedrivePolicy": '{"deadLetterTargetArn": "dead"}'}, "invalid arn"),
        (redrive_to("dead.fifo"), "standard queue"),
        ({"Endpoint": arn("another")}, "Endpoint"),
        ({"Id": "1"}, "UUID"),
        ({"DeliveryPolicy": 1}, "must be a string"),
    ]:
        with pytest.raises(InvalidDefinitions, match=problem):
            await operator.compare(file(**attributes))
        with pytest.raises(errors.InvalidRequest, match=problem):
            await routing.bind("t", queue="q", arguments=arguments(**attributes))
    for text in (file("q.fifo"), file(kind="direct").replace('"t"', '"other"')):
        assert (await operator.compare(text)).problems
    with pytest.raises(errors.InvalidRequest, match="FIFO"):
        await routing.bind("t", queue="q.fifo", arguments=SUBSCRIPTION)
    with pytest.raises(errors.InvalidRequest, match="fanout"):
        await routing.bind("amq.direct", queue="q", arguments=SUBSCRIPTION)
    assert await routing.list_bindings() == []


@as_root
async def test_bind_and_unbind_keep_a_redrive_policy_and_its_binding_together(operator):
    sns = as_operator(operator)
    routing = operator.client.routing
    await sns.create("t")
    stated = arguments(RawMessageDelivery=True, **redrive_to("dead"))
    assert await routing.bind("t", queue="q", arguments=stated)
    assert not await routing.bind("t", queue="q", arguments=stated)
    assert await routing.unbind("t", queue="dead", arguments={"x-sns": "redrive:q"})
    (left,) = await subscriptions(sns)
    assert left["RawMessageDelivery"] == "true"
    assert "RedrivePolicy" not in left

    for named in (stated, SUBSCRIPTION):
        await routing.bind("t", queue="q", arguments=stated)
        assert not await routing.unbind("t", queue="q", arguments=arguments(**RAW))
        assert await routing.unbind("t", queue="q", arguments=named)
        assert await routing.list_bindings() == []


@secured
async def test_the_owner_of_a_topic_sees_and_ends_every_subscription(setup):
    admin = Sns(Sqs(setup.cluster, 1, root))
    owner = Sns(Sqs(setup.cluster, 1, await setup.user("shop", "admin default/t")))
    publisher = Sns(Sqs(setup.cluster, 1, await setup.user("app", "produce default/t")))
    await owner.create("t")
    await declare_limited(admin, "full", length_max=0)
    blocking = await admin.subscribe("t", "full")
    await admin.subscribe("t", "other", **redrive_to("dead"))
    with refused("InvalidState", "queue full "):
        await publisher.publish("t", "m")
    assert await subscriptions(publisher) == []
    assert await subscriptions(owner) == await subscriptions(admin)
    with refused("AuthorizationError"):
        await owner.set(blocking, **RAW)
    await owner.call("Unsubscribe", SubscriptionArn=blocking)
    await publisher.publish("t", "m")

    routing, context = owner.sqs.api.routing, owner.sqs.context
    other, _ = (await routing.list_bindings(routing_pb2.ListBindingsRequest(), context())).bindings
    await routing.unbind(routing_pb2.UnbindRequest(bindings=[other]), context())
    assert not (await routing.list_bindings(routing_pb2.ListBindingsRequest(), root())).bindings


@with_shop
async def test_the_management_api_exports_and_imports_a_subscription_without_its_queue(
    cluster, api
):
    sns = Sns(Sqs(cluster, 1, root))
    await sns.create("t")
    await sns.subscribe("t", "q", **RAW, **redrive_to("dead"))
    before = await subscriptions(sns)
    exported = await api.get("definitions/%2F")
    await sns.call("DeleteTopic", "t")
    await api.require("POST", "definitions/%2F", exported)
    assert await subscriptions(sns) == before
    assert [one["destination"] for one in await api.get("bindings/%2F")] == ["q", "dead"]


@with_backups
async def test_a_restored_queue_gets_its_subscriptions_back(scene):
    sns = Sns(Sqs(scene.cluster))
    await sns.create("t")
    own = await sns.subscribed("t", "q", **RAW, **redrive_to("dead"))
    before = await subscriptions(sns)
    other = await sns.subscribed("t", "other", **redrive_to("q"))
    await scene.create()
    for subscription in (own, other):
        await sns.call("Unsubscribe", SubscriptionArn=subscription)
    await sns.sqs.call("DeleteQueue", "q")
    await scene.restore(scene.client, names={"q": "q"})
    assert await subscriptions(sns) == before
    assert [one.queue for one in await scene.client.routing.list_bindings()] == ["q", "dead"]
