"""Checks that the heartbeats between nodes keep exactly the sessions of live consumers."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from node.delivery.liveness.timeouts import NODE_HEARTBEAT, ConsumerTimeouts
from node.delivery.push.sources import SESSION_TIMEOUT_MS
from node.delivery.queue.leader.leader_link import LeaderLink
from node.delivery.queue.session.settlements import SettlementForwarder
from node.v1.liveness_pb2 import NodeHeartbeat
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.consuming_harness import SimConsumer, create_queue
from tests.simulation.entries.harness import leading
from tests.simulation.groups.test_stale_groups import calls_during
from tests.simulation.loop import run_simulation
from tests.simulation.reading_harness import group_of, leading_node, store_values, with_topic
from tests.simulation.stream_harness import create_stream
from tests.tiers import tiered

TIMEOUT_S = 6
SHARED_TIMEOUT_S = SESSION_TIMEOUT_MS / 1000


def now():
    return asyncio.get_running_loop().time()


def is_held(cluster):
    """Returns whether any consumer has a lease in the topic, or owns its partition."""
    machine = leading(cluster, "t")[1].store.machine
    return bool(machine.positions.owners) or any(one.leases for one in machine.queues)


@with_topic.extend
async def with_consumers(cluster):
    """Yields a function that connects a consumer of the only record to a follower."""
    await create_queue(cluster, "queue", lease_ms=0)
    await create_stream(cluster, "stream")
    await store_values(cluster, 1)
    follower = leading_node(cluster).node_id % 3 + 1
    async with AsyncExitStack() as stack:

        async def connect(kind):
            consumer = SimConsumer(
                cluster, follower, name=kind, window_records=1, session_timeout_ms=1000 * TIMEOUT_S
            )
            await stack.enter_async_context(consumer)
            await cluster.until(lambda: is_held(cluster), "a delivery")
            return consumer

        yield cluster, connect


@pytest.mark.longer
@with_consumers
async def test_one_message_covers_all_sessions(cluster, connect):
    for kind in 3 * ("queue", "stream"):
        await connect(kind)
    await asyncio.sleep(4)
    calls = await calls_during(4)
    assert calls["ConsumerTimeouts.renew"] == 4
    assert calls["LeaderLink.send"] == calls["PartitionRouter.ask"] == 0
    assert calls["Dispatcher.tick"] == 0


@pytest.mark.parametrize(
    ("kind", "end"),
    tiered(
        [(kind, end) for end in ("silence", "disconnect") for kind in ("queue", "stream")],
        quick=0,
        longer=2,
    ),
)
@with_consumers
async def test_a_session_ends_at_its_timeout_beside_a_live_one(cluster, connect, *, kind, end):
    dying = await connect(kind)
    living = await connect(kind)
    await asyncio.sleep(TIMEOUT_S + 1.3)
    dying.is_alive = False
    await dying.say(heartbeat=pb.Heartbeat())
    heard_at = now()
    if end == "disconnect":
        await asyncio.sleep(0.01)
        await dying.__aexit__()
    await cluster.until(lambda: living.received, "the record")
    assert TIMEOUT_S - 0.3 <= now() - heard_at <= TIMEOUT_S + 0.5


@pytest.mark.longer
@with_consumers
async def test_a_heartbeat_at_the_last_moment_counts(cluster, connect):
    consumer = await connect("queue")
    consumer.is_alive = False
    for _ in range(4):
        await consumer.say(heartbeat=pb.Heartbeat())
        await asyncio.sleep(TIMEOUT_S - 0.3)
    assert consumer.error is None


@pytest.mark.parametrize(
    ("kind", "trouble"),
    tiered(
        [
            (kind, trouble)
            for trouble in ("no answer", "blocked to it", "blocked from it", "restart")
            for kind in ("queue", "stream")
        ],
        quick=0,
        longer=3,
    ),
)
@with_consumers
async def test_only_a_live_consumer_outlasts_trouble_with_the_leader(
    cluster, connect, *, kind, trouble
):
    consumer = await connect(kind)
    await asyncio.sleep(3)
    leader = leading_node(cluster)
    match trouble:
        case "no answer":
            del leader.broker.cluster.calls._served[NODE_HEARTBEAT.name]
        case "blocked to it":
            cluster.network.block(consumer.node_id, leader.node_id)
        case "blocked from it":
            cluster.network.block(leader.node_id, consumer.node_id)
        case "restart":
            await leader.crash()
            leader.start()
    await asyncio.sleep(2 * TIMEOUT_S)
    assert is_held(cluster)
    assert (consumer.error, len(consumer.received)) == (None, 1)
    consumer.is_alive = False
    # A one-way block can cause repeated elections, and each new leader gives a full timeout.
    terms = {}

    def has_expired():
        if (local := cluster.leader(group_of(cluster))) is None:
            return False
        began_at = terms.setdefault(local.group.term, now())
        assert now() - began_at <= TIMEOUT_S + 1.5
        return not is_held(cluster)

    await cluster.until(has_expired, "the timeout", within_s=20 * TIMEOUT_S)
    assert len(terms) == 1 or trouble.startswith("blocked")


@pytest.mark.parametrize("fault", tiered(["restart", "mute", "lost close"], quick=0, longer=3))
@with_amqp(nodes=3)
async def test_a_shared_session_ends_without_a_close(cluster, *, fault, monkeypatch):
    await (await cluster.channel()).declare("t", durable=True)
    leader_id, local = leading(cluster, "t")
    node = cluster.nodes[leader_id % 3 + 1]
    channel = await cluster.channel(node.node_id)
    await channel.consume("t")
    await asyncio.sleep(SHARED_TIMEOUT_S + 1)
    (queue,) = local.store.machine.queues
    assert list(queue.sessions) == [1]
    within_s = SHARED_TIMEOUT_S + 0.5
    match fault:
        case "restart":
            await node.crash()
            node.start()
        case "mute":
            for other in cluster.nodes.keys() - {node.node_id}:
                cluster.network.block(node.node_id, other)
        case "lost close":
            monkeypatch.setattr(SettlementForwarder, "close_session", lambda *_: asyncio.sleep(0))
            monkeypatch.setattr(LeaderLink, "cancel", lambda _: None)
            await channel.close()
            within_s += 1  # An unused session stays open for this long.
    ends_at = now() + within_s
    await asyncio.sleep(3)
    if fault != "mute":  # The node's heartbeats go on, for another session.
        await cluster.until(lambda: node.amqp, "the listener")
        await (await cluster.channel(node.node_id)).consume("t")
    assert 1 in queue.sessions
    await cluster.until(lambda: 1 not in queue.sessions, "the timeout", within_s=ends_at - now())


def test_an_outdated_heartbeat_shortens_no_timeout():
    async def scenario(_random):
        expired = []
        timeouts = ConsumerTimeouts()
        timeouts.start(7, 5_000, lambda: expired.append(timeouts.now_ms))
        timeouts.advance(3_000)
        result = await timeouts.renew(NodeHeartbeat(keys=[7, 8], silent_ms=[1_000, 0]))
        assert result.unconfirmed == [1]
        await timeouts.renew(NodeHeartbeat(keys=[7], silent_ms=[3_000]))
        for _ in range(40):
            timeouts.advance(250)
        assert expired == [7_250]

    run_simulation(scenario, seed=1)
