"""Tests that a bound queue which refuses a message fails it, but leaves the channel open."""

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import leave_no_space

COMPACTED = {"compaction": True}
FULL_WINDOW = {"dedup_window_count": 1, "dedup_window_ms": 600_000}
FULL_WINDOW["dedup_overflow"] = admin.DEDUP_OVERFLOW_REFUSE


async def with_picky_queue(cluster, config):
    """`amq.fanout` leads to both queues, and `amq.direct` to the picky one alone."""
    caller = RoutingCaller(cluster)
    await caller.queues("own", "picky")
    for exchange, queue in (("fanout", "own"), ("fanout", "picky"), ("direct", "picky")):
        await caller.bind(f"amq.{exchange}", queue)
    request = admin.AlterTopicRequest(name="picky", config=config)
    await api_of(cluster, 1).admin.alter_topic(request, ANYONE)
    if "dedup_window_count" in config:
        group_id = cluster.nodes[1].broker.catalog.topic_by_name("default/picky").group_ids[0]
        machine, count = cluster.leader(group_id).store.machine, config["dedup_window_count"]
        await cluster.until(lambda: machine.settings.dedup_window_count == count, "the settings")
    return caller


def refused_copies(cluster):
    return cluster.nodes[1].broker.counters.refused_copies


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        (COMPACTED, "MALFORMED_BATCH"),
        ({"record_bytes_max": 1_024}, "RECORD_TOO_LARGE"),
        ({"dedup_window_count": 0}, "FEATURE_NOT_ENABLED"),
        (FULL_WINDOW, "DEDUP_FULL"),
    ],
)
@with_amqp(nodes=1)
async def test_a_native_publisher_hears_of_every_refusal(cluster, *, config, reason):
    caller = await with_picky_queue(cluster, config)
    await caller.publish("", "picky", dedup_id="first")
    fields = {"value": bytes(2_000), "dedup_id": "second"}
    result = await caller.publish("amq.fanout", **fields)
    is_sent = reason == "DEDUP_FULL"  # Only the queue's leader knows that.
    assert result.queues == ["own"] * is_sent
    assert f"REASON_{reason}" in str(result.error)
    assert refused_copies(cluster) == {("default/picky", reason): 1}
    for address in (("amq.direct", ""), ("", "picky")):
        result = await caller.publish(*address, **fields)
        assert f"REASON_{reason}" in str(result.error)
    assert await (await cluster.channel()).count("own") == is_sent


@pytest.mark.longer
@with_amqp
async def test_a_refusal_is_reported_in_every_mode(cluster):
    await with_picky_queue(cluster, COMPACTED)
    plain, transactional = await cluster.channel(), await cluster.channel()
    confirms = await confirming(cluster)
    await transactional.call(m.TxSelect())
    for channel in (plain, confirms, transactional):
        channel.publish("", b"partly", exchange="amq.fanout", mandatory=True)
        channel.publish("", b"refused", exchange="amq.direct", mandatory=True)
    assert await confirmed(confirms, 2) == [False, False]
    with closes("channel", 406, "tx aborted"):
        await transactional.call(m.TxCommit())
    assert [one.body for one in await plain.take(2, m.BasicReturn)] == [b"partly", b"refused"]
    for channel in (plain, confirms):
        assert await channel.count("own") == 1, "only from the publisher that will not retry"
    assert refused_copies(cluster) == {("default/picky", "MALFORMED_BATCH"): 6}
    plain.publish("picky")
    with closes("channel", 406, "no key"):
        await plain.failure()


@with_amqp
async def test_reject_publish_still_causes_a_nack(cluster):
    channel = await confirming(cluster)
    await channel.declare("own")
    await channel.declare("full", {"x-max-length": 1, "x-overflow": "reject-publish"})
    for queue in ("own", "full"):
        await channel.call(m.QueueBind(queue=queue, exchange="amq.fanout"))
    for _ in range(2):
        channel.publish("", exchange="amq.fanout")
    assert await confirmed(channel, 2) == [True, False]
    assert await channel.count("own") == 2


@with_amqp(nodes=1)
async def test_an_exclusive_queue_does_not_stop_a_publisher(cluster):
    channel = await confirming(cluster)
    await channel.declare("durable")
    await channel.declare("own", exclusive=True)
    for queue in ("durable", "own"):
        await channel.call(m.QueueBind(queue=queue, exchange="amq.fanout"))
    leave_no_space(cluster, 1)
    channel.publish("", b"event", exchange="amq.fanout")
    assert await confirmed(channel, 1) == [True]
    assert [await channel.count(queue) for queue in ("durable", "own")] == [1, 0]
