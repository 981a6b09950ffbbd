"""Tests that what is published just after a jump of the clocks lasts for its full length."""

import asyncio

import pytest

from tests.simulation.amqp10.harness import with_queue
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import into
from tests.simulation.clocks.harness import (
    DAY_MS,
    GRACE_S,
    HOUR_MS,
    IGNORED_S,
    assert_delay_works,
    move_clocks,
    restart,
    set_topic,
    store_of,
    with_clocks,
)
from tests.simulation.matrix import creators
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.senders import DELAYING
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.queue_workers import check_replicas
from tests.simulation.redis.harness import with_redis
from tests.simulation.schedules.harness import read, with_schedules

pytestmark = pytest.mark.longer

LENGTH_S = 12  # It ends after the cluster has followed the jump.


def now():
    return asyncio.get_running_loop().time()


async def sleep_until(at):
    assert now() < at
    await asyncio.sleep(at - now())


async def jump(cluster, by_ms):
    move_clocks(cluster, by_ms)
    if len(cluster.nodes) > 1:
        await asyncio.sleep(0.5)  # The nodes exchange heartbeats.


async def publish_timed(cluster, queue, expiring):
    """Publishes messages that arrive in `queue` after LENGTH_S, and returns their sorted values."""
    at_ms = cluster.nodes[1].clock.wall_ms() + 1_000 * LENGTH_S
    await queue.publish(b"delay", delay_ms=1_000 * LENGTH_S)
    await queue.publish(b"due time", deliver_at_ms=at_ms)
    await expiring.publish(b"expiry", expires_at_ms=at_ms)
    await expiring.publish(b"ttl", ttl_ms=1_000 * LENGTH_S)
    return [b"delay", b"due time", b"expiry", b"ttl"]


@pytest.mark.parametrize(
    ("nodes", "jump_ms", "restarts"),
    [(1, DAY_MS, False), (1, 4_000, False), (1, DAY_MS, True), (3, DAY_MS, False)],
)
@with_clocks
async def test_delays_and_ttls_end_on_time_after_a_jump_forward(
    cluster, *, nodes, jump_ms, restarts
):
    queue, expiring = await declared(cluster), await declared(cluster, "expiring", **into("q"))
    limited = await declared(cluster, "limited", message_ttl_ms=1_000 * LENGTH_S, **into("q"))
    await asyncio.sleep(1)
    await jump(cluster, jump_ms)
    began = now()
    values = await publish_timed(cluster, queue, expiring)
    await limited.publish(b"ttl of the queue")
    await expiring.publish(b"brief", ttl_ms=1_000)
    await queue.publish(b"soon", delay_ms=1_000)
    await asyncio.sleep(2)
    assert sorted(await queue.values()) == [b"brief", b"soon"]
    if restarts:
        await restart(cluster)
    await sleep_until(began + LENGTH_S - 0.5)
    assert await queue.values() == []
    # The grace period puts off the dead-lettering of records that are older than the jump is long.
    await sleep_until(began + LENGTH_S + 1.5 + (jump_ms / 1000 if jump_ms < HOUR_MS else 0))
    assert sorted(await queue.values()) == [*values, b"ttl of the queue"]


@pytest.mark.parametrize("jump_ms", [-DAY_MS, -15_000])
@with_clocks
async def test_nothing_ends_early_after_a_jump_back(cluster, *, jump_ms):
    queue, expiring = await declared(cluster), await declared(cluster, "expiring", **into("q"))
    await asyncio.sleep(1)
    await jump(cluster, jump_ms)
    began = now()
    values = await publish_timed(cluster, queue, expiring)
    await sleep_until(began + LENGTH_S - 0.5)
    assert await queue.values() == []
    await sleep_until(began + LENGTH_S + IGNORED_S + 2)
    assert sorted(await queue.values()) == values


@pytest.mark.parametrize("nodes", [1, 3])
@with_clocks
async def test_what_was_published_during_a_short_jump_does_not_wait_for_its_time(cluster, *, nodes):
    queue, expiring = await declared(cluster), await declared(cluster, "expiring", **into("q"))
    await queue.publish(b"old", delay_ms=HOUR_MS)
    await jump(cluster, DAY_MS)
    began = now()
    await queue.publish(b"delay", delay_ms=1_000 * LENGTH_S)
    for value in numbers(60):  # These fill a checkpoint.
        await expiring.publish(value, ttl_ms=1_000 * LENGTH_S)
    await cluster.until(lambda: check_replicas(cluster, (expiring.group_id,)), "equal replicas")
    await jump(cluster, -DAY_MS)
    if nodes == 1:
        await restart(cluster)
    await assert_delay_works(queue)
    await sleep_until(began + LENGTH_S - 0.5)
    assert await queue.values() == []
    await sleep_until(began + LENGTH_S + 5)
    assert sorted(await queue.values()) == sorted([b"delay", *numbers(60)])


@with_clocks
async def test_retention_counts_from_the_publish(cluster):
    queue = await declared(cluster)
    await set_topic(queue, retention_ms=HOUR_MS)
    await queue.publish(b"old")
    await jump(cluster, DAY_MS)
    await queue.publish(b"new")
    await cluster.until(lambda: store_of(queue).machine.first_offset, "trim", within_s=2 * GRACE_S)
    assert await queue.values() == [b"new"]


@with_every_client
async def test_the_delays_and_ttls_of_every_protocol_last(clients):
    queue = await creators.declared(clients, "q")
    expiring = await declared(clients.cluster, "expiring")
    await jump(clients.cluster, DAY_MS)
    began = now()
    for send in DELAYING:
        await send(clients, queue, send.__name__, delay_s=LENGTH_S)
    await clients.stomp.publish("/queue/expiring", b"stomp", expiration=HOUR_MS)
    await sleep_until(began + LENGTH_S - 0.5)
    delayed = await declared(clients.cluster, "q", durable=True)
    assert await delayed.values() == []
    await asyncio.sleep(2)
    assert len(await delayed.values()) == len(DELAYING)
    assert await expiring.values() == [b"stomp"]


@pytest.mark.parametrize("has_jumped", [False, True])
@with_queue
async def test_a_jms_delivery_time_counts_by_the_clock_of_its_sender(
    cluster, session, _channel, *, has_jumped
):
    sender, receiver = await session.sender("jobs"), await session.receiver("jobs")
    await jump(cluster, DAY_MS)
    began, sent_ms = now(), cluster.clock.wall_ms() + (DAY_MS if has_jumped else 0)
    due = {"x-opt-delivery-time": sent_ms + 1_000 * LENGTH_S}
    await sender.send(annotations=due, creation_time=sent_ms)
    await sleep_until(began + LENGTH_S - 1)
    assert await receiver.drain(1) == []
    await asyncio.sleep(2)
    assert len(await receiver.drain(1)) == 1


@with_redis(nodes=1)
async def test_redis_entries_and_deadlines_have_the_new_time(cluster):
    client = cluster.connect()
    await jump(cluster, DAY_MS)
    hour_ago_ms = cluster.nodes[1].clock.wall_ms() - HOUR_MS
    for _ in range(3):
        await client.call("XADD", "s", "MINID", hour_ago_ms, "*", "f", "v")
    await client.call("EXPIRE", "s", 100)
    assert await client.pipeline(["XLEN", "s"], ["TTL", "s"]) == [3, 100]
    await asyncio.sleep(10)
    assert await client.pipeline(["XLEN", "s"], ["TTL", "s"]) == [3, 90]


@with_redis(nodes=1)
async def test_a_redis_deadline_from_a_clock_that_went_back_has_not_passed(cluster):
    client = cluster.connect()
    await client.call("XADD", "s", "*", "f", "v")
    await jump(cluster, -DAY_MS)
    await client.call("PEXPIREAT", "s", cluster.nodes[1].clock.wall_ms() + 100_000)
    await asyncio.sleep(20)
    assert await client.pipeline(["XLEN", "s"], ["TTL", "s"]) == [1, 80]


@with_mqtt(nodes=1)
async def test_mqtt_messages_keep_their_expiry_interval(cluster):
    async def intervals(client):
        return [one.properties["message_expiry"] for one in await client.take_within(1)]

    early, late = await cluster.connect("early"), await cluster.connect("late")
    await early.subscribe("a")
    await jump(cluster, DAY_MS)
    await late.publish("a", b"x", retain=True, message_expiry=100)
    assert await intervals(early) == [100]
    await asyncio.sleep(9)
    await late.subscribe("a")
    assert await intervals(late) == [90]


@with_schedules
async def test_a_new_schedule_keeps_its_times(cluster, client):
    await client.admin.create_topic("t")
    await jump(cluster, DAY_MS)
    began = now()
    await client.schedules.create_schedule(
        b"", topic="t", delay_ms=2_000, period_ms=10_000, repeat=1
    )
    for after_s, count in (1, 0), (3, 1), (11, 1), (13, 2):
        await sleep_until(began + after_s)
        assert len(await read(client, "t")) == count
