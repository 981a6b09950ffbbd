"""Tests how protocol adapters create, find, change and delete queues."""

import asyncio
import json
from dataclasses import replace

import pytest

from node.api.context import RequestContext
from node.api.queues.calls import QueueChange, QueueSpec
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api.adapters import ANYONE, api_of, receive, with_api
from tests.simulation.api.secured import TOPIC, refused, root, secured

SPEC = QueueSpec(attributes={"sqs": b"mine"})


async def round_trip(api, queue):
    record = Record(value=b"job")
    await api.publisher.publish(queue.topic, [record], ANYONE, topic_id=queue.topic_id)
    assert [one.record for one in await receive(api, queue)] == [record]


async def subscribe(api, topic, name, kind="QUEUE"):
    config = {"kind": f"SUBSCRIPTION_KIND_{kind}"}
    request = admin.CreateSubscriptionRequest(topic=topic, name=name, config=config)
    await api.admin.create_subscription(request, ANYONE)


async def resources(api):
    """Returns the names of the subscriptions of each topic."""
    topics = (await api.admin.list_topics(admin.ListTopicsRequest(), ANYONE)).topics
    rows = await api.admin.list_subscriptions(admin.ListSubscriptionsRequest(), ANYONE)
    return {
        topic.name: [row.name for row in rows.subscriptions if row.topic == topic.name]
        for topic in topics
    }


@pytest.mark.longer
@with_api
async def test_a_queue_is_usable_through_every_node_at_once_and_leaves_nothing_behind(cluster):
    queue, is_new = await api_of(cluster).queues.declare("orders", SPEC, ANYONE)
    assert is_new
    assert (queue.topic, queue.subscription, queue.partitions) == ("default/orders", "queue", 1)
    assert queue.topic_config.retention_consumed
    api = api_of(cluster, 3)
    found = await api.queues.find("orders", ANYONE)
    assert (found.attributes, found.revision) == ({"sqs": b"mine"}, queue.revision)
    assert await api.queues.find("orders", ANYONE) is found
    await round_trip(api, found)
    large = Record(value=bytes(1 << 20), headers=[Header(name="a" * 200)] * 10)
    assert (await api.publisher.publish("orders", [large], ANYONE))[0].offset == 1
    again, is_new = await api.queues.declare("orders", QueueSpec(), ANYONE)
    assert (is_new, again.attributes) == (False, {"sqs": b"mine"})
    assert await api.queues.delete("orders", ANYONE)
    assert not await api_of(cluster, 2).queues.delete("orders", ANYONE)
    assert await resources(api) == {}
    assert not cluster.nodes[3].broker.catalog.objects


@pytest.mark.longer
@with_api
async def test_of_concurrent_declarations_exactly_one_wins(cluster):
    def spec(number):
        config = admin.SubscriptionConfig(lease_ms=1_000 * number)
        return QueueSpec(subscription_config=config, attributes={"sqs": b"%d" % number})

    calls = (api_of(cluster, n % 3 + 1).queues.declare("q", spec(n), ANYONE) for n in range(1, 7))
    results = await asyncio.gather(*calls)
    (winner,) = (number for number, (_, is_new) in enumerate(results, start=1) if is_new)
    for queue, _ in results:
        assert queue.attributes == {"sqs": b"%d" % winner}
        assert queue.subscription_config.lease_ms == 1_000 * winner
    await round_trip(api_of(cluster), results[0][0])


@with_api
async def test_a_queue_whose_creator_died_is_completed_by_whoever_finds_it(cluster):
    # A shared queue is declared in one step.
    spec = replace(SPEC, prefers_shared=False)
    declaring = asyncio.create_task(api_of(cluster).queues.declare("q", spec, ANYONE))
    directory = api_of(cluster, 2).queues._directory
    await cluster.until(lambda: directory.get("default/q"), "the first step")
    declaring.cancel()
    await cluster.nodes[1].crash()
    assert directory.get("default/q").is_opening
    queue = await api_of(cluster, 2).queues.find("q", ANYONE)
    assert queue.owns_topic
    await round_trip(api_of(cluster, 3), queue)


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(1, 4))
@with_api
async def test_racing_declarations_changes_and_deletions_leave_whole_queues(cluster, *, seed):
    async def caller(queues):
        for _ in range(8):
            await asyncio.sleep(cluster.random.uniform(0, 0.2))
            try:
                match cluster.random.randrange(3):
                    case 0:
                        await queues.declare("q", SPEC, ANYONE)
                    case 1:
                        await queues.update("q", lambda _: QueueChange(), ANYONE)
                    case 2:
                        await queues.delete("q", ANYONE)
            except RequestRefused as failure:
                reason = failure.reason
                assert reason in ("SUBSCRIPTION_NOT_FOUND", "OPERATION_CONFLICT")

    await asyncio.gather(*(caller(api_of(cluster, n).queues) for n in (1, 2, 3, 1, 2, 3)))
    api = api_of(cluster)
    queue, _ = await api.queues.declare("q", SPEC, ANYONE)
    await round_trip(api, queue)
    await api.queues.delete("q", ANYONE)
    assert await resources(api) == {}


@with_api(nodes=1)
async def test_an_existing_topic_keeps_its_settings_and_survives(cluster):
    api = api_of(cluster)
    request = admin.CreateTopicRequest(name="events", config={"partitions": 3})
    before = (await api.admin.create_topic(request, ANYONE)).topic.config
    await api.publisher.publish("events", [Record(value=b"history")], ANYONE)
    assert await api.queues.find("events", ANYONE) is None
    retention = admin.TopicConfig(retention_ms=60_000)
    queue, _ = await api.queues.declare("events", QueueSpec(topic_config=retention), ANYONE)
    await round_trip(api, queue)
    queue = await api.queues.update("events", lambda _: QueueChange(topic_config=retention), ANYONE)
    assert queue.topic_config == before
    await api.queues.delete("events", ANYONE)
    assert await resources(api) == {"default/events": []}


@pytest.mark.longer
@with_api
async def test_a_subscription_called_queue_is_a_queue_and_others_can_be_named(cluster):
    api = api_of(cluster)
    await api.admin.create_topic(admin.CreateTopicRequest(name="t"), ANYONE)
    for name, kind in (("queue", "QUEUE"), ("old", "QUEUE"), ("stream", "STREAM")):
        await subscribe(api, "t", name, kind)
    plain = await api_of(cluster, 2).queues.find("t", ANYONE)
    assert (plain.revision, plain.attributes) == (0, {})
    await api.queues.update("t", lambda _: QueueChange(attributes={"sqs": b"tags"}), ANYONE)
    for name in ("old", "new"):
        queue, _ = await api.queues.declare(name, QueueSpec(topic="t", subscription=name), ANYONE)
        assert (queue.topic, queue.subscription) == ("default/t", name)
    await round_trip(api, queue)
    with refused("ALREADY_EXISTS", "is a stream"):
        await api.queues.declare("s", QueueSpec(topic="t", subscription="stream"), ANYONE)
    assert [queue.name for queue in await api.queues.list(ANYONE)] == ["new", "old", "t"]
    assert api.queues.of_topic("t", ANYONE).attributes == {"sqs": b"tags"}
    for name in ("t", "old", "new"):
        assert await api.queues.delete(name, ANYONE)
    assert await resources(api) == {"default/t": ["old", "stream"]}
    assert await api.queues.list(ANYONE) == []


@with_api
async def test_the_topic_of_a_queue_stays_for_its_other_subscriptions(cluster):
    api = api_of(cluster)
    await api.queues.declare("q", SPEC, ANYONE)
    await subscribe(api, "q", "audit", "STREAM")
    await api.queues.delete("q", ANYONE)
    assert await resources(api) == {"default/q": ["audit"]}


@with_api(nodes=1)
async def test_names_are_escaped_and_kept_within_their_namespace(cluster):
    api, shop = api_of(cluster), RequestContext(namespace="shop")
    names = sorted(["_private", "celery@host", "default/a", "ü" * 255])
    for name in names:
        assert (await api.queues.declare(name, SPEC, shop))[0].topic.startswith("shop/")
    assert [queue.name for queue in await api.queues.list(shop)] == names
    assert [queue.name for queue in await api.queues.list(shop, prefix="celery@")] == [names[1]]
    assert await api.queues.list(ANYONE) == []
    with refused("BAD_NAME"):
        await api.queues.declare("", SPEC, shop)


@pytest.mark.longer
@with_api
async def test_concurrent_changes_all_apply_and_a_refused_one_changes_nothing(cluster):
    queues = api_of(cluster).queues
    await queues.declare("q", QueueSpec(attributes={"sqs": b"", "amqp": b"kept"}), ANYONE)

    def grow(queue):
        marks = queue.attributes["sqs"] + b"x"
        return QueueChange(
            attributes={"sqs": marks},
            subscription_config=admin.SubscriptionConfig(lease_ms=1_000 * len(marks)),
            topic_config=admin.TopicConfig(retention_ms=60_000 * len(marks)),
        )

    await asyncio.gather(*(api_of(cluster, n).queues.update("q", grow, ANYONE) for n in (1, 2, 3)))
    before = await queues.find("q", ANYONE, fresh=True)
    assert before.attributes == {"sqs": b"xxx", "amqp": b"kept"}
    assert (before.subscription_config.lease_ms, before.topic_config.retention_ms) == (3e3, 18e4)
    version = cluster.nodes[1].broker.catalog.version
    for bad in (
        {"subscription_config": admin.SubscriptionConfig(lease_ms=1)},
        {"topic_config": admin.TopicConfig(retention_ms=1)},
        {"attributes": {"sqs": bytes(61 << 10)}},
    ):
        with refused("BAD_CONFIG"):
            await queues.update("q", lambda _, bad=bad: QueueChange(**bad), ANYONE)
        with refused("BAD_CONFIG"):
            await queues.declare("other", QueueSpec(**bad), ANYONE)
    with pytest.raises(KeyError):
        await queues.update("q", lambda queue: queue.attributes["missing"], ANYONE)
    with refused("SUBSCRIPTION_NOT_FOUND"):
        await queues.update("other", grow, ANYONE)
    assert cluster.nodes[1].broker.catalog.version == version
    reset = await queues.update("q", lambda _: QueueChange(topic_fields=["retention_ms"]), ANYONE)
    assert not reset.topic_config.retention_ms


@pytest.mark.longer
@secured
async def test_rights_follow_the_topic_and_changes_are_audited(setup):
    def shop(who):
        context = who()
        context.namespace = "shop"
        return context

    queues = setup.api.queues
    owner = await setup.user("owner", "admin shop/own*")
    sender = await setup.user("sender", f"produce {TOPIC}")
    await queues.declare("own", SPEC, shop(owner))
    await queues.declare("own-alias", QueueSpec(topic="jobs", subscription="other"), shop(root))
    assert [queue.name for queue in await queues.list(shop(sender))] == ["jobs", "own-alias"]
    assert (await queues.find("own-alias", shop(sender))).topic == TOPIC
    assert await queues.find("own-missing", shop(owner)) is None
    letters = admin.SubscriptionConfig(dead_letter_topic="jobs")
    for call in (
        queues.find("own", shop(sender)),
        queues.find("missing", shop(sender)),
        queues.declare("jobs", SPEC, shop(sender)),
        queues.delete("jobs", shop(sender)),
        queues.update("jobs", lambda _: QueueChange(), shop(sender)),
        queues.declare("own-2", QueueSpec(topic="jobs"), shop(owner)),
        queues.declare("taken", QueueSpec(topic="own"), shop(owner)),
        queues.declare("own-3", QueueSpec(subscription_config=letters), shop(owner)),
        queues.update("own", lambda _: QueueChange(subscription_config=letters), shop(owner)),
        queues.declare("own-alias", SPEC, shop(owner)),
        queues.delete("own-alias", shop(owner)),
    ):
        with refused("PERMISSION_DENIED"):
            await call
    await setup.quota(namespace="shop", partitions_max=2)
    with refused("QUOTA") as caught:
        await queues.declare("own-4", SPEC, shop(owner))
    assert caught.value.error.limit.name == "partitions_per_namespace"
    change = QueueChange(subscription_config=admin.SubscriptionConfig(lease_ms=5_000))
    await queues.update("own", lambda _: change, shop(owner))
    await queues.delete("own", shop(owner))
    entries = map(json.loads, (setup.folder / "audit").read_text().splitlines())
    done = {
        one["operation"]: one["request"]
        for one in entries
        if (one["principal"], one["outcome"]) == ("owner", "OK")
    }
    assert list(done) == ["DeclareQueue", "UpdateQueue", "DeleteQueue"]
    assert done["UpdateQueue"] == {"name": "shop/own", "subscription_config": {"lease_ms": 5_000}}
