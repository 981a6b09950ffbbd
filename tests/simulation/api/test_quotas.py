"""Checks the quotas of principals and namespaces on virtual time."""

import asyncio
from itertools import pairwise

import pytest

from node.base.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.secured import QUEUE, TOPIC, batch, caller, refused, root, secured
from tests.simulation.api.subscriber import subscribe

RATE = 10_000


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.exhaustive
@secured
async def test_a_caller_that_obeys_retry_after_gets_its_rate(s):
    user, other = [await s.user(name, "produce shop/jobs") for name in ("user", "other")]
    await s.quota(principal="user", produce_bytes_per_s=RATE)
    began, stored, throttled = now(), 0, 0
    while now() < began + 20:
        try:
            await s.api.publish(batch(size=1_000), user())
            stored += 1_000
        except RequestRefused as error:
            assert (error.reason, error.error.limit.value) == ("THROTTLED", RATE)  # noqa: PT017
            throttled += 1
            await s.api.publish(batch(size=RATE), other())
            await asyncio.sleep(error.error.retry_after_ms / 1000)
    assert stored == pytest.approx(21 * RATE, rel=0.05)
    assert throttled <= stored / 1_000


@pytest.mark.longer
@secured
async def test_a_stream_is_paused_and_then_ends_with_what_it_answered_stored(s):
    user = await s.user("user", "produce shop/jobs")
    await s.quota(principal="*", produce_bytes_per_s=RATE)
    async with s.produce_stream(user) as (requests, responses, call):
        for _ in range(100):
            requests.put_nowait(batch(size=RATE // 2))
        began = now()
        with refused("THROTTLED", "produce_bytes_per_s") as caught:
            await call
    assert caught.value.error.retry_after_ms > 0
    assert 9 < now() - began < 11
    assert responses.qsize() == pytest.approx(22, abs=2)
    assert (await s.api.publish(batch(), root())).base_offset == responses.qsize()


@pytest.mark.longer
@secured
async def test_a_principals_own_limit_overrides_the_default_and_zero_removes_it(s):
    user = await s.user("user", "produce shop/jobs")
    await s.quota(principal="*", produce_bytes_per_s=1)
    await s.quota(principal="user", produce_bytes_per_s=10**9, connections_max=5)
    for _ in range(3):
        await s.api.publish(batch(size=RATE), user())
    await s.quota(principal="user", produce_bytes_per_s=0)
    await s.api.publish(batch(size=RATE), user())
    with refused("THROTTLED"):
        await s.api.publish(batch(), user())
    await s.quota(principal="*", produce_bytes_per_s=0)
    await s.api.publish(batch(), user())
    (left,) = (await s.api.security.list_quotas(security.ListQuotasRequest(), root())).quotas
    assert left.quota == security.Quota(principal="user", connections_max=5)


async def read_events(s, who):
    async for event in s.api.fetch(pb.ReadRequest(topic=TOPIC, follow=True), who()):
        yield event


async def consume_events(s, who):
    events = asyncio.Queue()

    async def requests():
        yield pb.ConsumeRequest(open=pb.OpenSession(**QUEUE, window_records=10))
        while True:
            await asyncio.sleep(1)
            yield pb.ConsumeRequest(heartbeat={})

    call = asyncio.create_task(s.api.consume(requests(), events.put, who()))
    try:
        while True:
            yield await events.get()
    finally:
        call.cancel()
        await asyncio.wait([call])


@pytest.mark.exhaustive
@pytest.mark.parametrize("events", [read_events, consume_events])
@secured
async def test_deliveries_are_paced_and_the_stream_is_never_silent(s, *, events):
    user = await s.user("user", "consume shop/jobs")
    await s.quota(principal="user", consume_bytes_per_s=RATE)
    for _ in range(3):
        await s.api.publish(batch(size=30 * RATE), root())
    times, delivered, stream = [now()], 0, events(s, user)
    while delivered < 3:
        delivered += (await anext(stream)).HasField("delivery")
        times.append(now())
    await stream.aclose()
    assert times[-1] - times[0] == pytest.approx(59, abs=1)
    assert max(later - earlier for earlier, later in pairwise(times)) < 1


@pytest.mark.longer
@secured
async def test_a_pull_over_quota_leases_nothing(s):
    user = await s.user("user", "consume shop/jobs")
    await s.quota(principal="user", consume_bytes_per_s=RATE)
    for _ in range(2):
        await s.api.publish(batch(size=3 * RATE), root())
    await s.api.receive(pb.PullRequest(**QUEUE, request_id="1", wait_ms=500), user())
    with refused("THROTTLED") as caught:
        await s.api.receive(pb.PullRequest(**QUEUE, request_id="2"), user())
    await asyncio.sleep(caught.value.error.retry_after_ms / 1000)
    (delivery,) = (await s.api.receive(pb.PullRequest(**QUEUE, request_id="2"), user())).deliveries
    assert (delivery.base_offset, delivery.ranges[0].delivery_count) == (1, 1)


@secured
async def test_connections_count_while_they_have_calls(s):
    await s.user("user", "admin shop/jobs")
    await s.quota(principal="user", connections_max=1)
    first, second = (caller(s.tokens["user"].secret, connection) for connection in "12")
    async with subscribe(s.api, pb.OpenSession(**QUEUE, window_records=1), first()):
        await s.api.publish(batch(), first())
        with refused("THROTTLED", "1 connections") as caught:
            await s.api.publish(batch(), second())
        assert caught.value.error.retry_after_ms > 0
    await s.api.publish(batch(), second())


@pytest.mark.longer
@secured
async def test_concurrent_creations_cannot_exceed_the_partition_quota(s):
    await s.quota(namespace="shop", partitions_max=6)
    results = await asyncio.gather(
        *(
            node.services.api.admin.create_topic(
                admin.CreateTopicRequest(name=f"shop/t{node_id}", config={"partitions": 2}), root()
            )
            for node_id, node in s.cluster.nodes.items()
        ),
        return_exceptions=True,
    )
    (failed,) = (result for result in results if isinstance(result, RequestRefused))
    assert (failed.reason, failed.error.limit.name) == ("QUOTA", "partitions_per_namespace")
    await s.topic(TOPIC)
    await s.topic("other/t", partitions=7)
    await s.manage.admin.delete_topic(admin.DeleteTopicRequest(name=TOPIC), root())
    await s.topic("shop/more", partitions=2)


@pytest.mark.exhaustive
@secured
async def test_stored_bytes_are_limited_across_nodes_and_through_a_failover(s):
    await s.topic("other/t")
    for name in "abc":
        await s.topic(f"shop/{name}", replication_factor=1)
    await s.quota(namespace="shop", stored_bytes_max=100_000)
    for topic in (TOPIC, "shop/a", "shop/b", "shop/c"):
        await s.api.publish(batch(topic, size=30_000), root())
    await asyncio.sleep(5)
    (status,) = (await s.api.security.list_quotas(security.ListQuotasRequest(), root())).quotas
    assert (status.partitions, status.stored_bytes) == (4, pytest.approx(120_000, rel=0.01))
    await s.cluster.nodes[3].crash()
    await asyncio.sleep(5)
    with refused("QUOTA", "namespace shop stores"):
        await s.api.publish(batch(), root())
    await s.api.publish(batch("other/t"), root())
    s.cluster.nodes[3].start()
    await s.manage.admin.delete_topic(admin.DeleteTopicRequest(name="shop/a"), root())
    await asyncio.sleep(10)
    await s.api.publish(batch(), root())
