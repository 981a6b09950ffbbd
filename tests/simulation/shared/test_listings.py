"""Checks that listings, statistics and quotas cover shared topics, and stay bounded among many."""

import asyncio

import pytest

from node.base.rpc.paging import after_of
from node.delivery.subscriptions import readings
from node.delivery.subscriptions.readings import InstanceReader
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.redis import key_listing
from node.server.observability import replica_metrics as metrics
from node.store.metadata import listing, listing_pages, survey
from node.store.shared import largest
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import queues_pb2, security_pb2
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared
from tests.simulation.api.secured import batch, refused, root, secured
from tests.simulation.destinations.harness import with_destinations
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import restart_all, shared_replicas, until_parked

NAMES = ["_z", "a", "a.b", "a:b", "a_b", "b", "b@c", "c" * 300]
SHARED = {"placement": pb.PLACEMENT_SHARED}


@pytest.fixture(autouse=True)
def short_turns(monkeypatch):
    monkeypatch.setattr(listing, "ROWS_PER_TURN", 2)
    monkeypatch.setattr(listing, "NAMES_PER_TURN", 3)


@pytest.fixture
def crowded(monkeypatch):
    """Three shared topics are then too many to survey, and a page scans three names."""
    monkeypatch.setattr(survey, "SURVEYED_MAX", 2)
    monkeypatch.setattr(listing_pages, "SCANNED_NAMES_MAX", 3)


async def pages(call, request, context=ANYONE):
    found = [await call(request, context)]
    while found[-1].next_page_token:
        request.page_token = found[-1].next_page_token
        found.append(await call(request, context))
    return found


async def declare(cluster, name, **fields):
    request = queues_pb2.DeclareQueueRequest(name=name, **fields)
    await api_of(cluster).queues.declare_queue(request, ANYONE)


@pytest.mark.parametrize("is_crowded", [False, True])
def test_pages_have_each_queue_topic_and_subscription_once(is_crowded, request):
    if is_crowded:
        request.getfixturevalue("crowded")

    async def scenario(cluster):
        api = api_of(cluster)
        for name in NAMES:
            await declare(cluster, name, partitions=2 if name == "b" else None)

        async def queues(**fields):
            asked = queues_pb2.ListQueuesRequest(page_size=2, **fields)
            found = await pages(api.queues.list_queues, asked)
            names = [one.name for page in found for one in page.queues]
            return sorted(names) if is_crowded else names

        async def topics(**fields):
            found = await pages(api.admin.list_topics, pb.ListTopicsRequest(page_size=2, **fields))
            return [one.name for page in found for one in page.topics]

        assert await queues() == await queues(all_namespaces=True) == NAMES
        assert await queues(prefix="a") == NAMES[1:5]
        assert await queues(prefix="c" * 250) == NAMES[-1:]
        assert await queues(name_contains="B@") == await queues(names=["b@c", "x"]) == ["b@c"]
        assert len(names := await topics()) == len(NAMES)
        assert names == sorted(set(names))
        assert await topics(name_prefix="a_") == ["default/a_b"]
        assert await topics(name_contains=":") == ["default/a.3Ab.esc"]
        assert await topics(placement=pb.PLACEMENT_DEDICATED) == ["default/b"]
        found = await pages(api.admin.list_subscriptions, pb.ListSubscriptionsRequest(page_size=3))
        assert [one.topic for page in found for one in page.subscriptions] == names
        assert len(await api.admin.topology.all_topics(ANYONE)) == (1 if is_crowded else len(NAMES))
        assert (await api.admin.get_cluster(pb.GetClusterRequest(), ANYONE)).counts.topics == 8

    with_api.run(scenario, nodes=1)


@pytest.mark.longer
@pytest.mark.usefixtures("crowded")
@secured
async def test_the_token_of_a_short_page_names_no_hidden_topic(s):
    for name in (*(f"secret{n}" for n in range(8)), "visible"):
        await s.topic(f"shop/{name}", **SHARED)
    user = await s.user("reader", "describe shop/visible")
    found = await pages(s.api.admin.list_topics, pb.ListTopicsRequest(namespace="shop"), user())
    assert [one.name for page in found for one in page.topics] == ["shop/visible"]
    assert len(found) > 2
    assert not any("secret" in after_of(page.next_page_token) for page in found[:-1])


@pytest.mark.usefixtures("crowded")
def test_a_scan_survives_deletions_and_uses_the_prefix_of_its_pattern(monkeypatch):
    monkeypatch.setattr(key_listing, "SCANNED_TOPICS_MIN", 3)
    monkeypatch.setattr(key_listing, "KEYS_MAX", 5)
    keys = [b"%s:%d" % (kind, n) for kind in (b"job", b"user") for n in range(4)] + [b"user:\xff"]

    async def scenario(cluster):
        client = cluster.connect()
        for key in keys:
            await client.call("XADD", key, 1, "f", "v")
        assert await client.call("DBSIZE") == len(keys)
        assert await client.call("RANDOMKEY") in keys
        assert sorted(await client.call("KEYS", "user:*")) == keys[4:]
        assert "use SCAN" in str(await client.send("KEYS", "*"))
        assert await client.call("SCAN", 0, "MATCH", "job:[12]", "COUNT", 5) == [b"0", keys[1:3]]
        cursor, seen = await client.call("SCAN", 0)
        assert b"job:2" not in seen
        await client.call("DEL", "job:2", *seen)  # The cursor stands for the former.
        while cursor != b"0":
            cursor, some = await client.call("SCAN", cursor)
            seen += some
        assert sorted(seen) == [key for key in keys if key != b"job:2"]
        await client.call("FLUSHDB")
        assert await client.call("DBSIZE") == 0

    with_redis.run(scenario, nodes=1)


@pytest.mark.usefixtures("crowded")
@with_destinations
async def test_a_wildcard_follows_new_queues_unless_too_many_begin_like_it(cluster):
    jms = cluster.jms()
    await jms.send("many.a,many.b,many.c,few.old", "old")
    consumer = await jms.subscribe("few.*")
    await jms.send("few.new", "new")
    assert sorted(await consumer.bodies(2)) == ["new", "old"]
    with pytest.raises(DestinationError, match="use a longer beginning"):
        await jms.subscribe("many.*")


@pytest.mark.usefixtures("crowded")
@with_destinations
async def test_a_durable_wildcard_works_however_many_topics_begin_like_it(cluster):
    jms = await cluster.named("app")
    for name in "abc":
        await jms.send(f"topic://t.{name}", "early")
    consumer = await jms.subscribe("topic://t.>", durable_name="d")
    for name in "az":
        await jms.send(f"topic://t.{name}", name)
    assert sorted(await consumer.bodies(2)) == ["a", "z"]
    with pytest.raises(DestinationError, match="use a longer beginning"):
        await jms.subscribe("topic://t.>")


async def gauge(readers, name):
    samples = [
        sample
        for broker, reader in readers
        for family in await metrics.replica_metrics(
            broker.cluster, broker.catalog, broker.replicas.all(), reader
        )
        if family.name == f"quorumq_{name}"
        for sample in family.samples
    ]
    return {sample.labels["topic"]: sample.value for sample in samples}


@pytest.mark.exhaustive
@with_api
async def test_parked_queues_show_their_backlog_and_stay_parked(cluster):
    readers = [(broker, InstanceReader(broker.router)) for broker in cluster.brokers()]
    queues = [Declared(cluster, name) for name in "abc"]
    for queue in queues:
        await queue.declare()
    for count in (1, 2):
        for queue in queues:
            await queue.publish(b"job")
        await until_parked(cluster)
        for _ in range(2):
            await asyncio.sleep(10)
            expected = {f"default/{queue.name}": count for queue in queues}
            found = await api_of(cluster).admin.get_statistics(pb.GetStatisticsRequest(), ANYONE)
            assert {one.topic: one.backlog_records for one in found.subscriptions} == expected
            assert await gauge(readers, "subscription_backlog_records") == expected
            ages_s = await gauge(readers, "subscription_oldest_unsettled_seconds")
            age_s = found.subscriptions[0].oldest_unsettled_ms / 1000
            assert ages_s["default/a"] == pytest.approx(age_s, abs=1)
            assert not any(one.store.cache.held for one in shared_replicas(cluster))
    assert age_s > 40


@pytest.mark.usefixtures("crowded")
@with_api(nodes=1)
async def test_among_many_the_statistics_cover_a_parked_queue_if_it_is_named(
    cluster, *, monkeypatch
):
    monkeypatch.setattr(readings, "_LATEST_SHOWN_MAX", 0)
    monkeypatch.setattr(largest, "LARGEST_MAX", 1)
    for queue in (Declared(cluster, name) for name in "abcc"):
        await queue.declare()
        await queue.publish(b"job")
    await until_parked(cluster)
    await asyncio.sleep(2)
    get = api_of(cluster).admin.get_statistics
    found = await get(pb.GetStatisticsRequest(), ANYONE)
    assert (found.totals.topics, len(found.topics)) == (3, 1)
    assert [(one.kind, one.topic) for one in found.problems] == [("no_consumers", "default/c")]
    found = await get(pb.GetStatisticsRequest(topics=["b"]), ANYONE)
    assert [(one.topic, one.backlog_records) for one in found.subscriptions] == [("default/b", 1)]


@pytest.mark.exhaustive
@secured
async def test_the_storage_quota_counts_parked_and_busy_topics(s):
    async def stored_bytes():
        await asyncio.sleep(5)
        listed = await s.api.security.list_quotas(security_pb2.ListQuotasRequest(), root())
        return listed.quotas[0].stored_bytes

    for name in ("depot/a", "depot/b", "other/c"):
        await s.topic(name, **SHARED)
        await s.api.publish(batch(name, size=30_000), root())
    await until_parked(s.cluster)
    await restart_all(s.cluster)
    await s.quota(namespace="depot", stored_bytes_max=100_000)
    assert await stored_bytes() == pytest.approx(60_000, rel=0.01)

    async def fill():
        for _ in range(40):  # It is never idle for long enough to be parked.
            await s.api.publish(batch("depot/a", size=10_000), root())
            await asyncio.sleep(0.3)

    with refused("QUOTA", "namespace depot stores"):
        await fill()
    await s.manage.admin.delete_topic(pb.DeleteTopicRequest(name="depot/a"), root())
    assert await stored_bytes() == pytest.approx(30_000, rel=0.01)


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_parked_topic_has_no_backlog_series_until_it_is_read(cluster, *, monkeypatch):
    readers = [(broker, InstanceReader(broker.router)) for broker in cluster.brokers()]
    queue = Declared(cluster, "a")
    await queue.declare()
    await queue.publish(b"job")
    await until_parked(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(metrics, "READING_S", 0)
        assert "default/a" not in await gauge(readers, "topic_backlog_records")
    assert (await gauge(readers, "topic_backlog_records"))["default/a"] == 1


def test_searches_find_the_names_that_the_tools_show():
    async def scenario(cluster):
        api = api_of(cluster)
        namespaces = ["default", ".2Fprod.esc", "shop.2Feu.esc"]
        for namespace in namespaces:
            await declare(cluster, "jobs:1", namespace=namespace)

        async def found_in(text):
            asked = queues_pb2.ListQueuesRequest(all_namespaces=True, name_contains=text)
            queues = (await api.queues.list_queues(asked, ANYONE)).queues
            topics = await api.admin.list_topics(pb.ListTopicsRequest(name_contains=text), ANYONE)
            asked = pb.ListSubscriptionsRequest(name_contains=text)
            subscriptions = (await api.admin.list_subscriptions(asked, ANYONE)).subscriptions
            stored = {one.topic for one in queues}
            assert stored == {one.name for one in topics.topics}
            assert stored == {one.topic for one in subscriptions}
            return {one.namespace for one in queues}

        for text in ("shop/eu/jobs:1", "EU/jo", "shop.2Feu.esc/jobs.3A1.esc"):
            assert await found_in(text) == {"shop.2Feu.esc"}
        assert await found_in("/prod/") == {".2Fprod.esc"}
        assert await found_in("default/jobs") == await found_in("//jobs") == {"default"}
        assert await found_in("jobs:") == set(namespaces)
        assert await found_in("fault") == await found_in("esc") == set()

    with_api.run(scenario, nodes=1)
