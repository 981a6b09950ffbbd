"""Checks the counts and states in lists of queues, when these are idle, slow or without leader."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1 import queues_pb2 as pb
from tests.simulation.amqp import streams
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.management.harness import ROOT, with_shop
from tests.simulation.shared.harness import lead_on, shared_replicas, until_parked
from tests.simulation.sqs.harness import Sqs, fails

pytestmark = pytest.mark.longer


async def listed(cluster):
    request = pb.ListQueuesRequest(with_counts=True)
    response = await api_of(cluster).queues.list_queues(request, ANYONE)
    return {info.name: info for info in response.queues}


def held(cluster):
    return sum(len(local.store.cache.held) for local in shared_replicas(cluster))


def figures(info):
    counts = info.ready_messages, info.unacknowledged_messages, info.delayed_messages
    return info.HasField("ready_messages"), *counts, info.consumers, info.account


async def lead_all_on(cluster, node_id):
    for local in cluster.nodes[node_id].broker.replicas.all():
        await lead_on(cluster, local.group_id, node_id)
    await asyncio.sleep(0.5)


def delay_answers(cluster, node_id, delay_s):
    """Makes a node slow to describe anything, while its heartbeats and replication go on."""
    calls = cluster.nodes[node_id].broker.cluster.calls
    answer = type(calls).answer

    async def answer_late(name, request):
        if any(word in name for word in ("count", "escribe", "consumers")):
            await asyncio.sleep(delay_s)
        return await answer(calls, name, request)

    calls.answer = answer_late


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("pause_s", [0, 2, 8, 100])
@with_api(nodes=1)
async def test_a_list_has_the_counts_that_each_queue_reports(cluster, *, is_shared, pause_s):
    configs = {
        "plain": {},
        "watched": {"dead_letter_exchange": "amq.fanout"},
        "short": {"length_max": 2},
        "expiring": {"message_ttl_ms": 6_000},
        "priorities": {"priority_max": 3},
        "selective": {"selector": "color = 'red'"},
    }
    queues = []
    for name, config in configs.items():
        for use in ("empty", "ready", "delayed", "retried"):
            queue = Declared(cluster, f"{name}-{use}")
            request = pb.DeclareQueueRequest(name=queue.name, config=config, shared=is_shared)
            await queue.api.queues.declare_queue(request, ANYONE)
            queues.append(queue)
    for queue in queues:
        if not queue.name.endswith("empty"):
            await queue.publish(*numbers(3))
        if queue.name.endswith("delayed"):
            await queue.publish(b"soon", delay_ms=5_000)
            await queue.publish(b"late", delay_ms=900_000)
        if queue.name.endswith("retried") and (taken := await queue.get(2)):
            await queue.settle(taken[:1], retry={"delay_ms": 5_000})
    await asyncio.sleep(pause_s)
    found = await listed(cluster)
    for queue in queues:
        assert figures(found[queue.name]) == figures(await queue.info()), queue.name


@pytest.mark.exhaustive
@with_api
async def test_a_list_neither_loads_idle_queues_nor_keeps_them_loaded(cluster):
    for name, config in {"a": {}, "b": {"message_ttl_ms": 900_000}, "c": {"stream": True}}.items():
        queue = Declared(cluster, name)
        request = pb.DeclareQueueRequest(name=name, config=config | {"durable": True}, shared=True)
        await queue.api.queues.declare_queue(request, ANYONE)
        await queue.publish(*numbers(2))
        await queue.info()
    await queue.api.queues.declare_queue(pb.DeclareQueueRequest(name="new"), ANYONE)
    assert held(cluster)
    for _ in range(5):
        await asyncio.sleep(10)
        counts = {name: info.ready_messages for name, info in (await listed(cluster)).items()}
        assert counts == {"a": 2, "b": 2, "c": 2, "new": 0}
    assert not held(cluster)


@with_api(nodes=1)
async def test_a_parked_queue_shows_the_rate_of_its_publishers(cluster):
    queue = await declared(cluster)
    await queue.publish(*numbers(7))
    await asyncio.sleep(60)
    await until_parked(cluster)
    assert (await listed(cluster))["q"].activity.published == pb.MessageMeter(total=7)
    await queue.publish(*numbers(20))
    published = (await listed(cluster))["q"].activity.published
    assert (published.total, published.per_second, held(cluster)) == (27, 2, 0)


@with_api(nodes=1)
async def test_a_list_counts_the_consumers_and_their_messages(cluster):
    queue = await declared(cluster)
    async with queue.consumer(window=2):
        for added, ready in (2, 0), (3, 3):
            await queue.publish(*numbers(added))
            await asyncio.sleep(1)
            assert figures((await listed(cluster))["q"])[:5] == (True, ready, 2, 0, 1)


@with_api
async def test_the_queues_of_an_earlier_release_are_counted_one_by_one(cluster):
    for name, config in {"a": {}, "log": {"stream": True}}.items():
        await (await declared(cluster, name, durable=True, **config)).publish(b"x")
    await lead_all_on(cluster, 2)
    served = cluster.nodes[2].broker.cluster.calls._served
    del served["queue.count_idle"], served["stream.all_consumers"]
    assert [info.ready_messages for info in (await listed(cluster)).values()] == [1, 1]


@with_api
async def test_a_queue_that_is_deleted_meanwhile_does_not_disturb_the_others(cluster):
    queues = [await declared(cluster, name) for name in "abc"]
    for count, queue in enumerate(queues):
        await queue.publish(*numbers(count + 1))
    await lead_all_on(cluster, 2)
    del cluster.nodes[2].broker.cluster.calls._served["queue.count_idle"]
    delay_answers(cluster, 2, 1)
    listing = asyncio.ensure_future(listed(cluster))
    await asyncio.sleep(0.5)
    await api_of(cluster, 2).queues.delete_queue(pb.DeleteQueueRequest(name="a"), ANYONE)
    counts = {name: figures(info)[:2] for name, info in (await listing).items()}
    assert counts == {"a": (False, 0), "b": (True, 2), "c": (True, 3)}


async def fill_shop(cluster):
    """Gives node 2 a queue, a stream and an exclusive queue, each with a message."""
    channel = await cluster.channel(2, **ROOT)
    await channel.call(m.ConfirmSelect())
    await channel.declare("jobs", durable=True)
    await channel.declare("own", exclusive=True)
    await streams.declare(channel)
    for name in ("jobs", "log", "own"):
        await streams.fill(channel, b"x", key=name)
    await streams.consume(channel)
    await lead_all_on(cluster, 2)


async def shown(api, query=""):
    answer = await api.get(f"queues{query}")
    items = answer["items"] if query else answer
    return [(one["state"], one.get("messages"), one.get("consumers")) for one in items]


@pytest.mark.parametrize("query", ["", "?page=1"])
@with_shop(nodes=3)
async def test_a_slow_leader_is_waited_for_and_is_never_down(cluster, api, *, query):
    await fill_shop(cluster)
    delay_answers(cluster, 2, 2.2)
    assert await shown(api, query) == [("running", 1, 0), ("running", 1, 1), ("running", 1, 0)]
    delay_answers(cluster, 2, 100)
    assert await shown(api, query) == [("running", None, None)] * 3


@with_shop(nodes=3)
async def test_late_figures_of_another_node_are_not_shown_as_zero(cluster, api):
    await fill_shop(cluster)
    await lead_all_on(cluster, 1)
    delay_answers(cluster, 2, 100)
    assert await shown(api) == [("running", 1, 0), ("running", 1, None), ("running", None, None)]
    assert (await api.get("overview"))["queue_totals"] == {}
    assert await api.status("DELETE", "queues/shop/log?if-unused=true") >= 400
    assert await api.status("GET", "queues/shop/log") == 200


@with_shop(nodes=3)
async def test_queues_are_down_only_without_a_majority(cluster, api):
    await fill_shop(cluster)
    await cluster.nodes[2].stop()
    assert (await shown(api))[:2] == [("running", 1, 0)] * 2
    await lead_all_on(cluster, 1)
    await cluster.nodes[3].crash()
    assert (await shown(api))[:2] == [("down", None, None)] * 2


@with_api
async def test_sqs_uses_its_own_replica_only_for_a_missing_leader(cluster):
    sqs = Sqs(cluster)
    await sqs.create("q")
    await sqs.call("SendMessage", "q", MessageBody="x")
    await lead_on(cluster, cluster.leader(Declared(cluster, "q").group_id).raft.group_id, 2)
    delay_answers(cluster, 2, 100)
    assert "ApproximateNumberOfMessages" not in await sqs.attributes("q")
    with fails("ServiceUnavailable"):
        await sqs.counts("q")
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    assert await sqs.counts("q") == (1, 0, 0)
