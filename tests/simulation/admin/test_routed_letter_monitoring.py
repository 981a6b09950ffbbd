"""Tests that statistics and traces know the dead letters of exchanges."""

import asyncio

import pytest

from node.store.metadata.topics.key_hashes import partition_of_key
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeleteQueueRequest
from quorumq.v1.routing_pb2 import DeclareExchangeRequest
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import bind, create, grow, into, keyed, reject
from tests.simulation.consume.redrive_harness import redrive
from tests.simulation.policies.harness import delete_policy, set_policy
from tests.simulation.shared.harness import restart_all


async def trace(cluster, topic, partition, offset):
    request = pb.TraceRecordRequest(topic=topic, partition=partition, offset=offset)
    return await api_of(cluster).admin.trace_record(request, ANYONE)


@pytest.mark.longer
@with_api(nodes=1)
async def test_statistics_count_unsettled_failures_but_no_delays(cluster):
    dead, work = await declared(cluster, "dead"), await declared(cluster, "work", **into("dead"))
    delay = await declared(cluster, "delay", message_ttl_ms=100, **into("work"))
    await declared(cluster, "retry", message_ttl_ms=60_000, **into("flaky"))
    flaky = await declared(cluster, "flaky", **into("retry"))
    await flaky.publish(b"job")
    await reject(flaky, 1)
    await delay.publish(*numbers(10))
    await asyncio.sleep(1)
    await work.settle(await work.get(4), dead_letter={"reason": "rejected"})
    await dead.settle(await dead.get(wait_ms=1_000), ack={})
    await asyncio.sleep(5)
    response = await api_of(cluster).admin.get_statistics(pb.GetStatisticsRequest(), ANYONE)
    assert {
        one.name: (one.is_dead_letter_topic, one.is_delay_target, one.dead_letter_records)
        for one in response.topics
    } == {
        "default/dead": (True, False, 3),
        "default/work": (False, True, 6),
        "default/retry": (False, True, 1),
        "default/flaky": (False, True, 0),
        "default/delay": (False, False, 0),
    }
    assert response.totals.dead_letter_records == 3
    assert sum(broker.counters.routed_dead_letters for broker in cluster.brokers()) == 4


@with_api(nodes=1)
async def test_a_trace_follows_a_letter_through_an_exchange_and_back(cluster):
    await declared(cluster, "dead")
    source = await declared(cluster, **into("dead"))
    await source.publish(*numbers(3))
    await source.settle(await source.get(), ack={})
    await reject(source, 2)
    await asyncio.sleep(1)

    async def deliveries(offset):
        return (await trace(cluster, "q", 0, offset)).traces[0].subscriptions[0].deliveries

    assert [one.state for one in await deliveries(0)] == [pb.TRACE_STATE_SETTLED]
    (given_up,) = await deliveries(2)
    letter = given_up.dead_letter
    assert (letter.topic, letter.position.offset, letter.reason) == ("default/dead", 1, "rejected")
    backwards = await trace(cluster, "dead", 0, 1)
    assert [(one.topic, one.offset) for one in backwards.originals] == [("default/q", 2)]
    await redrive(cluster)
    states = [(one.state, one.offset) for one in await deliveries(2)]
    assert states == [(pb.TRACE_STATE_REDRIVEN, 2), (pb.TRACE_STATE_WAITING, 4)]


@with_api(nodes=1)
async def test_a_trace_follows_a_copy_to_an_added_partition(cluster):
    await create(cluster, "dead", partitions=1)
    await create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*keyed(8))
    await reject(source, 8)
    await grow(cluster, "q", 2)
    await redrive(cluster)
    topic = cluster.nodes[1].broker.catalog.topic_by_name("default/q")
    records = await stored(api_of(cluster), "q")
    offset = next(at[1] for at, one in records.items() if partition_of_key(topic, one.key) == 1)
    _, copy = (await trace(cluster, "q", 0, offset)).traces[0].subscriptions[0].deliveries
    assert (copy.partition, copy.offset, copy.state) == (1, 0, pb.TRACE_STATE_WAITING)
    (original,) = (await trace(cluster, "q", 1, 0)).originals
    assert (original.partition, original.offset) == (0, offset)


async def marked(cluster):
    """Returns the dead letters of each topic that counts as a dead-letter topic."""
    await asyncio.sleep(10)
    response = await api_of(cluster).admin.get_statistics(pb.GetStatisticsRequest(), ANYONE)
    return {
        one.name: one.dead_letter_records for one in response.topics if one.is_dead_letter_topic
    }


@pytest.mark.longer
@with_api(nodes=1)
async def test_letters_outlive_their_route_and_their_source(cluster):
    dead, work = await declared(cluster, "dead"), await declared(cluster, "work")
    await set_policy(cluster, "^work$", **into("dead"))
    await work.publish(*numbers(3))
    assert await marked(cluster) == {"default/dead": 0}
    await reject(work, 3)
    await asyncio.sleep(1)
    await delete_policy(cluster)
    assert await marked(cluster) == {"default/dead": 3}
    await api_of(cluster).routing.delete_queue(DeleteQueueRequest(name="work"), ANYONE)
    await restart_all(cluster)
    assert await marked(cluster) == {"default/dead": 3}
    await dead.settle(await dead.get(3, wait_ms=1_000), ack={})
    await dead.publish(b"ordinary")
    assert await marked(cluster) == {}


@pytest.mark.longer
@pytest.mark.parametrize(
    ("kind", "keys"),
    [("DIRECT", ("a.b", "c")), ("TOPIC", ("c.#", "*.b")), ("CONSISTENT_HASH", ("1", "1"))],
)
@with_api(nodes=1)
async def test_only_the_queue_that_a_fixed_key_reaches_is_marked(cluster, *, kind, keys):
    for name, config in (
        ("rest", {"type": "EXCHANGE_TYPE_FANOUT"}),
        ("dlx", {"type": f"EXCHANGE_TYPE_{kind}", "alternate_exchange": "rest"}),
    ):
        request = DeclareExchangeRequest(name=name, config=config)
        await api_of(cluster).routing.declare_exchange(request, ANYONE)
    for queue, exchange, key in (("x", "dlx", keys[0]), ("y", "dlx", keys[1]), ("z", "rest", "")):
        await declared(cluster, queue)
        await bind(cluster, exchange, queue, key=key)
    work = await declared(cluster, dead_letter_exchange="dlx", dead_letter_routing_key="a.b")
    (target,) = await marked(cluster)
    await work.publish(b"job")
    await reject(work, 1)
    assert await marked(cluster) == {target: 1}
    assert await Declared(cluster, target.removeprefix("default/")).get(wait_ms=1_000)


@pytest.mark.longer
@with_api(nodes=1)
async def test_letters_between_ordinary_messages_outlive_their_route(cluster):
    dead, work = await declared(cluster, "dead"), await declared(cluster, "work")
    await set_policy(cluster, "^work$", **into("dead"))
    await dead.publish(b"first")
    await work.publish(*numbers(3))
    await reject(work, 3)
    await asyncio.sleep(1)
    await dead.publish(b"last")
    await delete_policy(cluster)
    assert await marked(cluster) == {"default/dead": 3}
    await restart_all(cluster)
    assert await marked(cluster) == {"default/dead": 3}
    _, *letters = await dead.get(4, wait_ms=1_000)
    await dead.settle(letters, ack={})
    assert await marked(cluster) == {}
