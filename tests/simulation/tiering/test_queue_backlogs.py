"""Tests queues whose backlog is offloaded."""

import asyncio

import pytest

from quorumq import RecordOptions, methods
from quorumq.v1 import errors_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.consuming_harness import SimConsumer
from tests.simulation.remote_store import StoreFaults
from tests.simulation.tiering.history import (
    drain,
    leader_of,
    now,
    numbers,
    offload,
    refusal,
    restart,
    send,
    with_history,
)
from tests.tiers import tiered

ALL = list(range(45))
# A queue either has classified its backlog before the upload, or first meets it in the store.
BEGINNINGS = pytest.mark.parametrize("is_early", [True, False])


async def subscribe(client, name="q", start="earliest", **settings):
    await client.admin.create_subscription("t", name, kind="queue", start=start, **settings)


async def backlog(cluster, client, *, is_early=False, settings=None, **fields):
    await client.admin.create_topic("t")
    if is_early:
        await subscribe(client, **settings or {})
    await send(client, ALL, **fields)
    await offload(cluster)
    await restart(cluster)
    if not is_early:
        await subscribe(client, **settings or {})


@pytest.mark.longer
@with_history
async def test_a_pull_without_a_wait_does_not_take_a_miss_for_an_empty_queue(cluster, client):
    await backlog(cluster, client)
    for number in ALL:
        (pulled,) = await client.pull("t", "q")
        assert numbers([pulled]) == [number]


@pytest.mark.longer
@BEGINNINGS
@with_history
async def test_priorities(cluster, client, *, is_early):
    def options(number):
        return RecordOptions(priority=9 if number in (20, 40) else 0)

    await backlog(cluster, client, is_early=is_early, options=options)
    received = numbers(await drain(client, count=1))
    assert (received[:2], sorted(received)) == ([20, 40], ALL)


@pytest.mark.longer
@BEGINNINGS
@with_history
async def test_delays_and_ttls(cluster, client, *, is_early):
    kinds = RecordOptions(), RecordOptions(delay_ms=30_000), RecordOptions(ttl_ms=1_000)
    await backlog(cluster, client, is_early=is_early, options=lambda n: kinds[n % 3])
    await asyncio.sleep(2)
    assert numbers(await drain(client)) == ALL[::3]
    await asyncio.sleep(30)
    assert sorted(numbers(await drain(client))) == ALL[1::3]


@pytest.mark.longer
@with_history
async def test_records_that_expire_during_an_outage_are_dropped_after_it(cluster, client):
    def options(n):
        return RecordOptions(ttl_ms=60_000 + 250 * n if n % 2 else 600_000)

    await backlog(cluster, client, is_early=True, options=options)
    cluster.remote.is_down = True
    await asyncio.sleep(80)
    cluster.remote.is_down = False
    await asyncio.sleep(20)
    assert numbers(await drain(client)) == ALL[::2]


@pytest.mark.longer
@BEGINNINGS
@pytest.mark.parametrize(
    "settings",
    tiered(
        [{"ordered_by_key": True}, {"message_groups": True}, {"tenant_header": "color"}], quick=2
    ),
    ids=lambda settings: next(iter(settings)),
)
@with_history
async def test_keys_keep_their_order_while_the_store_is_unreliable(
    cluster, client, *, is_early, settings
):
    fields = {"key": lambda n: b"%d" % (n % 3), "headers": lambda n: {"color": b"%d" % (n % 3)}}
    await backlog(cluster, client, is_early=is_early, settings=settings, **fields)
    cluster.remote.faults = StoreFaults(failure_rate=0.1)
    received = []
    async with client.consumer("t", "q", window_records=4) as consumer, asyncio.timeout(200):
        while len(received) < len(ALL):
            received.append(record := await anext(consumer))
            assert record.delivery_count == 1
            record.ack()
    for key in range(3):
        assert [n for n in numbers(received) if n % 3 == key] == ALL[key::3]


@pytest.mark.longer
@with_history
async def test_selectors_and_filters(cluster, client):
    colors = b"red", b"blue", b"green"
    await backlog(cluster, client, headers=lambda n: {"color": colors[n % 3]})
    await subscribe(client, "red", selector="color = 'red'")
    red, blue = await asyncio.gather(drain(client, "red"), drain(client, selector="color = 'blue'"))
    assert (numbers(red), numbers(blue)) == (ALL[::3], ALL[1::3])
    assert numbers(await drain(client)) == [n for n in ALL if n % 3 != 1]


@pytest.mark.longer
@pytest.mark.parametrize("fault", tiered(["is_down", "hangs"]))
@with_history
async def test_an_outage_is_reported_costs_no_attempt_and_stalls_nothing_else(
    cluster, client, *, fault
):
    await backlog(cluster, client, settings={"failed_attempts_max": 1, "lease_ms": 2_000})
    await subscribe(client, "live", "latest")
    held = await client.pull("t", "q", lease_ms=60_000)
    setattr(cluster.remote, fault, True)
    term = leader_of(cluster).group.term
    async with SimConsumer(cluster, 1, window_records=100) as consumer:
        await consumer.until(1)  # These share the block of the first record.
        await consumer.ack()
        began = now()
        await send(client, [100])
        assert numbers(await client.pull("t", "live")) == [100]
        await client.settle([held[0].receipt])
        assert now() - began < 0.5
        await asyncio.sleep(10)
        reasons = {one.status.error.reason for one in consumer.others if one.HasField("status")}
        assert errors_pb2.REASON_REMOTE_UNAVAILABLE in reasons
        await consumer.close()
    request = pb.PullRequest(topic="t", subscription="q", request_id="1", wait_ms=5_000)
    assert await refusal(ask(cluster, 1, methods.PULL, request)) == "REMOTE_UNAVAILABLE"
    assert cluster.remote.requests["get"] < 40
    cluster.remote.heal()
    await asyncio.sleep(4)
    assert [0, *consumer.offsets(), *numbers(await drain(client))] == [*ALL, 100]
    assert leader_of(cluster).group.term == term


@pytest.mark.exhaustive
@with_history
async def test_a_limit_in_bytes_holds_and_does_not_make_producers_wait_for_the_store(
    cluster, client
):
    declared = await client.routing.declare_queue(
        "t", placement="dedicated", length_bytes_max=40_000, overflow="reject-publish"
    )
    topic = declared.queue.topic.removeprefix("default/")
    await send(client, ALL, topic)
    await offload(cluster, topic)
    await restart(cluster)
    cluster.remote.is_down = True
    await send(client, range(45, 50), topic)
    cluster.remote.heal()
    await send(client, range(50, 200), topic)
    assert await refusal(send(client, [200], topic)) == "QUOTA"
    assert numbers(await drain(client, declared.queue.subscription, topic)) == list(range(200))
