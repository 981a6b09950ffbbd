"""Tests the promises of single protocols that the matrix of settings cannot express."""

import asyncio
from random import Random

import pytest

from node.api.context import RequestContext
from node.protocols.activemq.openwire.commands import WireTopic
from quorumq import QuorumqError
from quorumq.v1.mqtt_pb2 import SetMqttMappingRequest
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import declared
from tests.simulation.matrix import senders
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import Queue
from tests.simulation.matrix.receivers import Native, Stomp
from tests.simulation.policies.harness import impact_of, set_policy
from tests.simulation.policies.test_matrix import TO_DEAD, with_cell
from tests.simulation.sqs.harness import redrive
from tests.tiers import tiered

DISTANT_LIMITS = {"capped": {"length_max": 10**6}, "dated": {"message_ttl_ms": 86_400_000}}


def group_commands(random):
    """Yields commands in which None stands for the key."""
    yield from (("XADD", None, f"{n}-0", "n", n) for n in range(1, 6))
    yield "XGROUP", "CREATE", None, "g", random.choice(["0", "$", "2-0"])
    last = 5
    for _ in range(40):
        some = f"{random.randint(1, last)}-0"
        read = "XREADGROUP", "GROUP", "g", random.choice("ab"), "COUNT", random.randint(1, 3)
        choices = [
            *[("XADD", None, f"{last + 1}-0", "n", last)] * 5,
            *[(*read, "STREAMS", None, ">")] * 2,
            (*read, "NOACK", "STREAMS", None, ">"),
            ("XACK", None, "g", some),
            ("XDEL", None, some),
            ("XCLAIM", None, "g", "b", 0, some, "FORCE"),
            ("XCLAIM", None, "g", "a", 0, some, "LASTID", some),
            ("XTRIM", None, "MINID", some, "ACKED"),
            ("XGROUP", "SETID", None, "g", some),
        ]
        command = random.choice(choices)
        last += command[0] == "XADD"
        yield command
        yield "XINFO", "GROUPS", None
        yield "XPENDING", None, "g"


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(20))
def test_a_limit_that_is_not_reached_changes_no_reply_of_a_redis_group(seed):
    async def scenario(clients):
        async def reply(command, key):
            answer = await clients.redis.call(*(key if one is None else one for one in command))
            return repr(answer).replace(key, "")

        for key, limit in DISTANT_LIMITS.items():
            await set_policy(clients.cluster, key, name=key, **limit)
        for command in group_commands(Random(seed)):
            expected = await reply(command, "plain")
            for key in DISTANT_LIMITS:
                assert await reply(command, key) == expected, (key, command)
            await asyncio.sleep(0.05)

    with_every_client.run(scenario)


@pytest.mark.longer
@pytest.mark.parametrize(
    "cause", tiered(["limit", "native consumer", "delay", "later id"], longer=3)
)
@with_cell(consumer="redis-group")
async def test_trimming_to_the_last_delivered_id_spares_unread_entries(cell, *, cause):
    redis = cell.clients.redis
    limit = {"length_max": 3} if cause == "limit" else DISTANT_LIMITS["dated"]
    await set_policy(cell.cluster, "job", **limit)
    if cause == "later id":
        await redis.call("XGROUP", "SETID", "job", "work", f"{1 << 50}-1")
        await redis.call("XADD", "job", f"{1 << 50}-1", "value", "skipped")
    elif cause != "delay":
        await cell.send("gone")
    for text in "abc":
        await senders.native(cell.clients, cell.queue, text, delay_s=5 * (cause == "delay"))
    if cause == "native consumer":
        assert await Native(cell.clients, cell.queue, window=1).receive() == ["gone"]
    elif cause == "delay":
        await cell.send("overtakes")
        assert await cell.drain() == ["overtakes"]
    await asyncio.sleep(6)
    (fields,) = await redis.call("XINFO", "GROUPS", "job")
    group = dict(zip(fields[::2], fields[1::2], strict=True))
    await redis.call("XTRIM", "job", "MINID", group[b"last-delivered-id"])
    assert await cell.drain() == list("abc")
    assert group[b"lag"] == 3


@pytest.mark.longer
@pytest.mark.parametrize(
    "policy", tiered([TO_DEAD, {}, {"is_operator": True, "priority": 1}], longer=2)
)
@with_cell(consumer="sqs-standard")
async def test_a_policys_ttl_uses_the_queues_own_dead_letter_queue(cell, *, policy):
    sqs = cell.clients.sqs
    await sqs.create("own")
    await sqs.set("job", RedrivePolicy=redrive("own", 5))
    await cell.send("a")
    await asyncio.sleep(3)
    impact = await impact_of(cell.cluster, "job", message_ttl_ms=2_000, **policy)
    assert (impact.dead_lettered_messages, impact.may_delete_data) == (1, False)
    impact = await impact_of(cell.cluster, "job|own", message_ttl_ms=2_000, **policy)
    assert impact.may_delete_data
    await set_policy(cell.cluster, "job", message_ttl_ms=2_000, **policy)
    await asyncio.sleep(2)
    assert await Native(cell.clients, Queue("own", "own")).drain() == ["a"]
    assert (await cell.drain(), await cell.letters()) == ([], [])


@pytest.mark.exhaustive
@pytest.mark.parametrize("placement", ["PLACEMENT_SHARED", "PLACEMENT_DEDICATED"])
@pytest.mark.parametrize("is_retry", [False, True])
@pytest.mark.parametrize("kind", ["amqp-classic", "sqs-standard", "amqp-exclusive"])
def test_the_idle_time_begins_when_the_last_delayed_message_is_due(kind, is_retry, placement):
    async def scenario(cell):
        await set_policy(
            cell.cluster, "job", idle_expiry_ms=20_000, retry_delay_ms=90_000, ack_timeout_ms=1_000
        )
        if is_retry:
            await cell.send("a")
            async with cell.consumer() as consumer:
                assert await consumer.receive() == ["a"]
        else:
            for delay_s in (30, 90):
                await senders.amqp(cell.clients, cell.queue, "a", delay_s=delay_s)
        await asyncio.sleep(85 if is_retry else 105)  # Jitter shortens a retry's delay.
        assert cell.resources()
        await asyncio.sleep(60)
        assert not cell.resources()

    with_cell.run(scenario, consumer=kind, placement=placement)


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_delayed_message_suspends_a_queues_own_expiry_across_a_restart(cluster):
    queue = await declared(cluster, "q", idle_expiry_ms=10_000)
    await queue.publish(b"a", delay_ms=60_000)
    await cluster.nodes[1].crash()
    cluster.nodes[1].start()
    await asyncio.sleep(65)
    assert await queue.values() == [b"a"]


@pytest.mark.parametrize(
    "placement", tiered(["PLACEMENT_SHARED", "PLACEMENT_DEDICATED"], quick=0, longer=2)
)
def test_a_virtual_topics_queue_stops_expiring_when_a_wildcard_adopts_it(placement):
    async def scenario(cell):
        wildcard = Queue("Consumer.A.VirtualTopic.job.*", "")
        await set_policy(cell.cluster, "job", idle_expiry_ms=10_000)
        await asyncio.sleep(1)
        async with Stomp(cell.clients, wildcard) as consumer:
            await cell.send("a")
            assert await consumer.drain() == ["a"]
        await asyncio.sleep(30)
        async with Stomp(cell.clients, wildcard) as consumer:
            assert await consumer.drain() == []

    with_cell.run(scenario, consumer="virtual", placement=placement)


@pytest.mark.longer
@pytest.mark.parametrize("kind", tiered(["mqtt-session", "mqtt-share"], longer=1))
def test_a_record_without_an_mqtt_topic_is_not_moved_to_mqtt_clients(kind):
    async def scenario(cell):
        for key in ("", "job/#", "job/eu"):
            await cell.clients.native.send("dead", f"to {key}".encode(), key=key.encode())
        (resource,) = cell.resources()
        operation = await cell.redrive(unsettled_in="queue", destination=tuple(resource.values()))
        assert "no MQTT topic" in operation.error.message
        assert (await cell.drain(), await cell.letters()) == (["to job/eu"], ["to ", "to job/#"])

    with_cell.run(scenario, consumer=kind)


@pytest.mark.longer
@with_cell(consumer="kafka-group")
async def test_dead_letters_stay_if_their_destination_is_a_stream_subscription(cell):
    await cell.clients.native.send("dead", b"a")
    with pytest.raises(QuorumqError, match="STREAM"):
        await cell.redrive(unsettled_in="queue", destination=("job", "work"))
    assert (await cell.drain(), await cell.letters()) == ([], ["a"])


@pytest.mark.parametrize("publishers", ["MQTT", "JMS"])
@with_every_client
async def test_a_rejecting_policy_warns_of_the_publishers_that_one_full_queue_stops(
    clients, *, publishers
):
    async def warnings(overflow):
        impact = await impact_of(clients.cluster, "", length_max=5, overflow=overflow)
        return [one for one in impact.warnings if publishers in one]

    await clients.redis.call("XGROUP", "CREATE", "jobs", "g", 0, "MKSTREAM")
    assert not await warnings("QUEUE_OVERFLOW_REJECT_PUBLISH")
    if publishers == "MQTT":
        request = SetMqttMappingRequest(mapping={"topic_filter": "#", "topic": "jobs"})
        await clients.node.services.api.mqtt_admin.set_mqtt_mapping(request, RequestContext())
    else:
        await clients.jms.consume(WireTopic("news"), subscription_name="s")
    assert await warnings("QUEUE_OVERFLOW_REJECT_PUBLISH")
    assert not await warnings("QUEUE_OVERFLOW_DROP_HEAD")
