"""Uses the broker API directly, as a protocol adapter does, on a simulated cluster."""

import asyncio

import pytest
import zstandard

from node.api.auth.credentials import Origin
from node.api.context import RequestContext
from node.api.records import decode_delivery, encode_batch
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import CODEC_ZSTD, Record, RecordBatch, RecordList
from tests.simulation.api.subscriber import subscribe
from tests.simulation.harness import simulated

SHOP = RequestContext(namespace="shop")
VALUES = [b"a", b"b", b"c"]
QUEUE = {"topic": "jobs", "subscription": "queue"}
STREAM = {"topic": "jobs", "subscription": "stream"}


def produce_request():
    batch = encode_batch([Record(value=value) for value in VALUES])
    return ReceivedProduce(wire.ProduceRequest(topic="jobs", partition=0), batch)


@simulated(until_s=600).extend
async def with_jobs(cluster):
    """Stores three records in the topic shop/jobs."""
    api = cluster.nodes[1].services.api
    await api.admin.create_topic(admin.CreateTopicRequest(name="jobs"), SHOP)
    for name in ("queue", "stream"):
        config = {"kind": f"SUBSCRIPTION_KIND_{name.upper()}"}
        request = admin.CreateSubscriptionRequest(topic="jobs", name=name, config=config)
        await api.admin.create_subscription(request, SHOP)
    await api.publish(produce_request(), SHOP)
    yield api, cluster


async def next_event(subscriber, kind):
    async for event in subscriber:
        if event.HasField(kind):
            return getattr(event, kind)
    raise AssertionError(f"the session ended without {kind}")


async def receive(api, count=10):
    request = pb.PullRequest(**QUEUE, request_id="1", max_records=count, wait_ms=500)
    response = await api.receive(request, SHOP)
    return [record for delivery in response.deliveries for record in decode_delivery(delivery)]


@with_jobs
async def test_names_resolve_in_the_namespace_of_the_context(api, cluster):
    for name, context in (("jobs", SHOP), ("shop/jobs", RequestContext())):
        events = [event async for event in api.fetch(pb.ReadRequest(topic=name), context)]
        (delivery,) = (event.delivery for event in events if event.HasField("delivery"))
        assert [one.record.value for one in decode_delivery(delivery)] == VALUES
    with pytest.raises(RequestRefused, match="no topic default/jobs"):
        await api.publish(produce_request(), RequestContext())
    opened = [
        await api.open_producer(pb.OpenProducerRequest(name=name, topics=["jobs"]), SHOP)
        for name in ("till", "shop/till", "default/till")
    ]
    assert [producer.epoch for producer in opened] == [1, 2, 1]


@with_jobs
async def test_a_dead_letter_topic_is_resolved_in_the_namespace(api, cluster):
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE, "dead_letter_topic": "failed"}
    request = admin.CreateSubscriptionRequest(topic="jobs", name="other", config=config)
    created = await api.admin.create_subscription(request, SHOP)
    assert created.subscription.config.dead_letter_topic == "shop/failed"


@with_jobs
async def test_a_call_ends_by_its_deadline(api, cluster):
    for node_id in (2, 3):
        await cluster.nodes[node_id].crash()
    loop = asyncio.get_running_loop()
    context = RequestContext(namespace="shop", deadline=loop.time() + 2)
    with pytest.raises(RequestRefused):
        await api.admin.create_topic(admin.CreateTopicRequest(name="more"), context)
    assert loop.time() <= context.deadline


@pytest.mark.longer
@with_jobs
async def test_an_idle_subscriber_keeps_its_records_until_it_leaves(api, cluster):
    request = pb.OpenSession(**QUEUE, window_records=10, session_timeout_ms=5_000)
    async with subscribe(api, request, SHOP) as subscriber:
        delivery = await next_event(subscriber, "delivery")
        await asyncio.sleep(20)
        assert await receive(api) == []
        first, second = (
            pb.Settlement(lease_id=delivery.lease_id, ranges=[{"first": n, "last": n}], ack={})
            for n in (0, 1)
        )
        settle_id = subscriber.settle([first])
        assert (await next_event(subscriber, "settled")).settle_id == settle_id
        subscriber.settle([second])
    (left,) = await receive(api)
    assert (left.offset, left.delivery_count, left.failed_attempts) == (2, 2, 0)


@pytest.mark.longer
@with_jobs
async def test_a_cancelled_subscriber_releases_its_records(api, cluster):
    with pytest.raises(TimeoutError):
        async with (
            asyncio.timeout(3),
            subscribe(api, pb.OpenSession(**QUEUE, window_records=9), SHOP),
        ):
            await asyncio.Event().wait()
    assert [record.delivery_count for record in await receive(api)] == [2, 2, 2]


@with_jobs
async def test_a_stream_subscriber_commits(api, cluster):
    async with subscribe(api, pb.OpenSession(**STREAM, window_records=10), SHOP) as subscriber:
        delivery = await next_event(subscriber, "delivery")
        subscriber.send(commit=pb.CommitPosition(generation=delivery.generation, position=2))
    stored = await api.get_positions(pb.GetPositionsRequest(**STREAM), SHOP)
    assert stored.positions[0].position == 2


@with_jobs
async def test_a_subscriber_learns_who_ended_its_session(api, cluster):
    async with subscribe(api, pb.OpenSession(**QUEUE, window_records=10), SHOP) as subscriber:
        await next_event(subscriber, "delivery")
        kick = admin.KickSessionRequest(**QUEUE, session_id=subscriber.opened.session_id)
        await api.admin.kick_session(
            kick, RequestContext(namespace="shop", origin=lambda: Origin("ops"))
        )
        with pytest.raises(RequestRefused, match="ops"):
            await next_event(subscriber, "delivery")


def test_a_compressed_batch_with_gaps_is_decoded_to_the_leased_records():
    body = RecordList(records=[Record(value=value) for value in VALUES]).SerializeToString()
    batch = RecordBatch(
        record_count=3,
        compressed=zstandard.compress(body),
        codec=CODEC_ZSTD,
        uncompressed_bytes=len(body),
        offset_deltas=[0, 4, 5],
    )
    delivery = wire.Delivery(
        base_offset=10, batch=batch.SerializeToString(), ranges=[{"first": 14, "last": 14}]
    )
    assert [(one.offset, one.record.value) for one in decode_delivery(delivery)] == [(14, b"b")]
