"""Tests that kept dead letters are in the way of no client that knows nothing of them."""

import asyncio

import pytest

from node.api.auth.permissions import Action
from node.base.rpc.errors import RequestRefused
from node.protocols.amqp import methods as m
from node.store.metadata.topics import commands as t
from quorumq.errors import InvalidRequest
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.queues_pb2 import DeathHistory
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.api.adapters import api_of, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.kept import begin, browsed, fail_each, redriven
from tests.simulation.api.letters import (
    AT_LEAST_ONCE,
    RETRY_S,
    create,
    hold,
    into,
    outcomes,
    reject_new,
    remnants,
)
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.catalog_delays import DelayedCommand, controller_followers
from tests.simulation.consume.redrive_harness import ended
from tests.simulation.events.harness import events, history
from tests.simulation.mirrors.copied_rights import may
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.mirrors.queues import PLACEMENTS
from tests.simulation.policies.harness import set_policy
from tests.simulation.sqs.harness import with_sqs

pytestmark = pytest.mark.longer

EXPIRING = {"idle_expiry_ms": 5_000, **into("dead")}


def remnant_of(cluster):
    ((topic, subscription),) = remnants(cluster)
    return Declared(cluster, topic.removeprefix("default/"), subscription)


# --- automatic deletions -------------------------------------------------------------------------


@with_amqp(nodes=1)
async def test_an_auto_delete_queue_ends_with_its_consumer(cluster):
    await set_policy(cluster, "^q$", dead_letter_exchange="")  # Letters keep their routing keys.
    channel = await confirming(cluster)
    await channel.declare("q", auto_delete=True)
    await channel.call(m.QueueBind(queue="q", exchange="amq.fanout"))
    for body in b"rejected", b"left":
        channel.publish("dead", body, exchange="amq.fanout")
    consumer = await cluster.channel()
    await consumer.consume("q")
    first, _ = await consumer.take(2)
    consumer.send(m.BasicReject(delivery_tag=first.delivery_tag, requeue=False))
    await consumer.close()

    channel.publish("dead", b"late", exchange="amq.fanout", mandatory=True)
    await channel.take(kind=m.BasicReturn)
    await channel.declare("q", {"x-max-length": 5})
    assert await channel.get("q") is None
    (event,) = (one for one in await events(api_of(cluster)) if one.operation == "AutoDelete")
    assert event.messages == 1
    assert remnant_of(cluster).name in event.detail

    dead = await declared(cluster, "dead")
    await cluster.until(lambda: not remnants(cluster), "the end of the remnant")
    (letter,) = await dead.drain()
    (deaths,) = (one.value for one in letter.headers if one.name == "x-quorumq-deaths")
    assert (letter.value, DeathHistory.FromString(deaths).deaths[0].queue) == (b"rejected", "q")
    assert (await channel.call(m.QueueDelete(queue="q", if_empty=True))).message_count == 0


@with_api(nodes=3)
async def test_the_next_leader_passes_on_only_the_letters(cluster):
    queue = await declared(cluster, **EXPIRING)
    await reject_new(queue, b"letter")
    await queue.publish(b"expires later", ttl_ms=7_000)
    await cluster.until(lambda: remnants(cluster), "the expiry")
    remnant = remnant_of(cluster)
    await remnant.avoid_leader().stop()
    await asyncio.sleep(5)
    dead = await declared(cluster, "dead", via=remnant.via)
    await cluster.until(lambda: not remnants(cluster, remnant.via), "the end of the remnant")
    assert await dead.values() == [b"letter"]


@with_api(nodes=1)
async def test_a_remnant_holds_no_later_records_of_a_topic_that_stays(cluster):
    settings = {"dead_letter_topic": "dead", "idle_expiry_ms": 5_000}
    await create(cluster, "t", queue=settings, retention_consumed=True)
    queue = Declared(cluster, "t")
    await reject_new(queue, b"letter")
    await cluster.until(lambda: remnants(cluster), "the expiry")
    for value in numbers(20):
        await queue.publish(value)
    await asyncio.sleep(120)
    assert cluster.leader(queue.group_id).store.machine.count_records() <= 2  # The last one stays.
    assert await browsed(remnant_of(cluster)) == [(b"letter", "rejected")]


@pytest.mark.parametrize("is_alone", [False, True])
@with_api(nodes=1)
async def test_an_operator_can_move_the_letters_but_not_into_the_remnant(cluster, *, is_alone):
    if not is_alone:
        await create(cluster, "q", "")
    await reject_new(await declared(cluster, durable=True, **EXPIRING), b"letter")
    await cluster.until(lambda: remnants(cluster), "the expiry")
    remnant = remnant_of(cluster)
    with pytest.raises(InvalidRequest, match="the queue was deleted"):
        await begin(remnant)
    other = await declared(cluster, "other", **into("nowhere"))
    await reject_new(other, b"kept")
    await asyncio.sleep(RETRY_S)
    to = {"destination_topic": remnant.name, "destination_subscription": remnant.subscription}
    operation = await ended(cluster, await begin(other, **to))
    assert operation.state == admin.OPERATION_STATE_FAILED
    assert "the queue was deleted" in operation.error.message
    await redriven(remnant, destination_topic="other", destination_subscription="queue")
    assert await other.values() == [b"letter"]
    await cluster.until(lambda: not remnants(cluster), "the end of the remnant")


async def expire(site, placement, *, is_alone):
    client = site.client
    if not is_alone:
        await client.admin.create_topic("q", placement=placement)
    await client.routing.declare_queue("q", placement=placement, length_max=0, **EXPIRING)
    await client.send("q", b"letter")
    await site.cluster.until(lambda: remnants(site.cluster), "the expiry")


@PLACEMENTS
@pytest.mark.parametrize("is_alone", [False, True])
@two_sites(nodes=1)
async def test_a_standby_follows_the_deletion(source, standby, *, placement, is_alone):
    await standby.mirror()
    await expire(source, placement, is_alone=is_alone)
    await source.client.routing.declare_queue("q")
    await source.client.send("q", b"new")
    await standby.caught_up()
    await standby.promote()
    assert remnants(standby.cluster) == remnants(source.cluster)
    await standby.client.routing.declare_queue("dead")
    await asyncio.sleep(RETRY_S)
    assert await drain(standby.client, "dead") == [b"letter"]
    assert await drain(standby.client, "q") == [b"new"]


@with_backups(nodes=1)
async def test_a_backup_has_the_remnant(scene):
    await expire(scene, "shared", is_alone=True)
    await scene.create()
    async with scene.restored() as client:
        await asyncio.sleep(30)
        await client.routing.declare_queue("dead")
        await asyncio.sleep(RETRY_S)
        assert await drain(client, "dead") == [b"letter"]


@two_sites(nodes=1)
async def test_a_deny_on_the_queue_follows_its_letters(site, _other):
    await site.client.security.create_user("intern")
    await site.client.security.grant("intern", "consume", topic="*/*")
    await site.client.security.grant("intern", "consume", topic="default/q", deny=True)
    await expire(site, "shared", is_alone=True)
    ((topic, _),) = remnants(site.cluster)
    assert not may(site, "intern", Action.CONSUME, topic)
    await site.client.routing.declare_queue("dead")
    await site.cluster.until(lambda: not remnants(site.cluster), "the end of the remnant")
    assert not may(site, "intern", Action.CONSUME, "default/dead")


# --- if_empty ------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", [{}, into("dead")])
@with_amqp
async def test_a_deletion_if_empty_leaves_the_letters_behind(cluster, *, target, monkeypatch):
    await fail_each(await declared(cluster, **target), [b"letter"])
    channel = await cluster.channel(controller_followers(cluster)[0])
    publisher, consumer = await confirming(cluster), await cluster.channel()
    await consumer.consume("q")
    delayed = DelayedCommand(monkeypatch, t.DeleteTopic)
    deletion = asyncio.create_task(channel.call(m.QueueDelete(queue="q", if_empty=True)))
    await cluster.until(delayed.stopped.is_set, "the command")
    publisher.publish("q", b"late")
    await asyncio.sleep(0.5)
    delayed.resume.set()
    assert (await deletion).message_count == 0
    assert await confirmed(publisher, 1) == [False]
    await consumer.take(kind=m.BasicCancel)
    with closes("channel", 404):
        await channel.count("q")
    assert await history(api_of(cluster)) == [("DeleteQueue", 0)]
    await asyncio.sleep(60)
    assert await browsed(remnant_of(cluster)) == [(b"letter", "r0")]
    with pytest.raises(RequestRefused, match="SUBSCRIPTION_NOT_FOUND"):
        async with remnant_of(cluster).consumer():
            pass


# --- purges --------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", [{}, into("dead")])
@with_amqp(nodes=1)
async def test_an_amqp_purge_discards_kept_letters(cluster, *, target):
    queue = await declared(cluster, **target)
    await fail_each(queue, numbers(3))
    await queue.publish(b"ready")
    channel = await cluster.channel()
    assert (await channel.call(m.QueuePurge(queue="q"))).message_count == 1
    assert await outcomes(queue, after_s=0) == dict(dropped=4)
    assert await history(queue.api) == [("PurgeQueue", 1), ("CancelRecords", 3)]


@pytest.mark.parametrize("why", ["outage", "at-least-once"])
@with_amqp(nodes=1)
async def test_a_purge_spares_the_letters_that_rabbitmq_would_deliver(cluster, *, why):
    queue = await declared(cluster, **into("dead"), **({} if why == "outage" else AT_LEAST_ONCE))
    if why == "outage":
        hold(await declared(cluster, "dead"), 40)
    await reject_new(queue, b"letter")
    await asyncio.sleep(20)
    await (await cluster.channel()).call(m.QueuePurge(queue="q"))
    dead = await declared(cluster, "dead")
    await asyncio.sleep(40)
    assert await dead.values() == [b"letter"]


@with_sqs(nodes=1)
async def test_an_sqs_purge_discards_kept_letters(sqs):
    await sqs.create("q")
    await sqs.send("q", "job")
    queue = Declared(sqs.cluster, "q")
    await queue.settle(await queue.get(wait_ms=1_000), dead_letter={})
    await sqs.call("PurgeQueue", "q")
    assert await outcomes(queue, after_s=0) == dict(dropped=1)
