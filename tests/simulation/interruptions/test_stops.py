"""Tests that a node which stops on purpose keeps nothing that clients of other nodes need."""

import asyncio
from itertools import count

import pytest

from node.api.context import RequestContext
from node.base.background.timing import poll_until
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.interruptions.harness import now, with_protocols
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.sqs.harness import FIFO, bodies, with_sqs

pytestmark = pytest.mark.longer

PROMPT_S = 0.5


@pytest.mark.parametrize("kind", ["group", "exclusive"])
@with_protocols
async def test_another_consumer_takes_over_at_once(cluster, *, kind):
    headers = {"JMSXGroupID": "g"} if kind == "group" else {}
    options = {"exclusive": "true"} if kind == "exclusive" else None
    leaving, staying = await cluster.stomp(3), await cluster.stomp(1)
    await leaving.subscribe("/queue/a", "client-individual", activemq=options)
    await staying.publish("/queue/a", b"1", **headers)
    assert await leaving.bodies(1) == [b"1"]
    await staying.subscribe("/queue/a", "client-individual", activemq=options)
    await staying.publish("/queue/a", b"2", **headers)
    assert await leaving.bodies(1) == [b"2"]
    began = now()
    stopping = asyncio.create_task(cluster.nodes[3].stop())
    await asyncio.sleep(0.1)
    leaving.drop()  # The node would wait a while for the client to read its ERROR frame.
    await stopping
    await staying.publish("/queue/a", b"3", **headers)
    assert await staying.bodies(3) == [b"1", b"2", b"3"]
    assert now() - began < PROMPT_S


@pytest.mark.parametrize("kind", ["get", "single-active", "exclusive"])
@with_protocols
async def test_what_an_amqp_client_holds_returns_at_once(cluster, *, kind):
    leaving, staying = await cluster.amqp(3), await cluster.amqp(1)
    arguments = {"x-single-active-consumer": kind == "single-active"}
    await staying.declare("q", arguments, durable=True)
    for number in range(50):
        staying.publish("q", b"%d" % number)
    await asyncio.sleep(1)
    if kind == "get":
        for _ in range(20):  # This is often enough for the node to lease ahead.
            assert await leaving.get("q")
    else:
        await leaving.consume("q", exclusive=kind == "exclusive")
        await leaving.take(50)
    await cluster.nodes[3].stop()
    began = now()
    await staying.consume("q")
    assert len({one.body for one in await staying.take(50)}) == 50
    assert now() - began < PROMPT_S


@with_protocols
async def test_an_mqtt_client_moves_to_another_node_at_once(cluster):
    await cluster.mqtt("device", 3)
    await cluster.nodes[3].stop()
    began = now()
    await cluster.mqtt("device", 1)
    assert now() - began < PROMPT_S


@with_protocols
async def test_a_first_subscriber_does_not_wait_for_a_publisher_that_has_stopped(cluster):
    await asyncio.sleep(2)
    assert await cluster.redis(3).call("PUBLISH", "news", "unheard") == 0
    await cluster.nodes[3].stop()
    began = now()
    await cluster.redis(1).call("SUBSCRIBE", "news")
    assert now() - began < 0.1


@with_sqs(nodes=3)
async def test_a_long_poll_returns_what_it_has_leased(sqs):
    """A receive with an attempt id keeps its leases for a repetition, which here never comes."""
    cluster = sqs.cluster
    await sqs.create("jobs.fifo", **FIFO)
    await sqs.receive("jobs.fifo")
    topic = cluster.brokers()[0].catalog.topic_by_name("default/jobs.fifo")
    (leader,) = (one for one in cluster.brokers() if one.router.led_here(topic.group_ids[0]))
    machine = leader.router.led_here(topic.group_ids[0]).store.machine
    leaving = sqs.on(leader.cluster.node_id % 3 + 1)
    poll = asyncio.create_task(
        leaving.receive("jobs.fifo", WaitTimeSeconds=20, ReceiveRequestAttemptId="first")
    )
    await asyncio.sleep(1)
    sending = asyncio.create_task(sqs.send("jobs.fifo", "job", MessageGroupId="g"))
    await poll_until(lambda: any(queue.leases for queue in machine.queues), 0.000_05)
    assert not poll.done()
    cluster.nodes[leaving.node_id].services.start_draining()
    assert bodies(await poll) == ["job"]
    await sending


@with_sqs
async def test_a_waiting_pull_is_sent_to_another_node(sqs):
    await sqs.create("jobs")
    request_ids = map(str, count())

    def pull():
        request = pb.PullRequest(
            topic="jobs", subscription="queue", request_id=next(request_ids), wait_ms=60_000
        )
        return sqs.api.receive(request, RequestContext())

    waiting = asyncio.create_task(pull())
    await asyncio.sleep(1)
    sqs.cluster.nodes[1].services.start_draining()
    began = now()
    with pytest.raises(RequestRefused, match="NODE_DRAINING"):
        await waiting
    with pytest.raises(RequestRefused, match="NODE_DRAINING"):
        await pull()
    assert now() - began < PROMPT_S
    await sqs.send("jobs", "ready")
    assert (await pull()).deliveries


@pytest.mark.parametrize("delay_ms", [0, 2])
@with_sqs(nodes=3)
async def test_an_administrative_call_finishes_or_is_refused(sqs, *, delay_ms):
    """A deletion waits for the event log, whose writer ends with the services."""
    await sqs.create("jobs")
    broker, services = sqs.cluster.nodes[3].broker, sqs.cluster.nodes[3].services
    broker.cluster.start_draining()
    await broker.hand_over_leaderships(within_s=5.0)
    await asyncio.sleep(1)
    began = now()
    request = admin_pb2.DeleteTopicRequest(name="jobs")
    deletion = asyncio.create_task(services.api.admin.delete_topic(request, RequestContext()))
    await asyncio.sleep(delay_ms / 1000)
    await services.stop(grace_s=1.0)
    await deletion
    assert now() - began < 0.1
    events = broker.catalog.events.values()
    assert "DeleteTopic" in [event.operation for event in events]
    with pytest.raises(RequestRefused, match="NODE_DRAINING"):
        await services.api.admin.delete_topic(request, RequestContext())


@with_protocols(nodes=1)
async def test_an_mqtt_client_of_an_unknown_version_gets_no_connack(cluster):
    """MQTT 5 cannot read the refusal of the older versions."""
    client = MqttClient(cluster.nodes[1].mqtt, cluster.new_peer())
    await cluster.nodes[1].stop()
    await client.closing()
    assert client.packets == []


@with_sqs
async def test_a_pull_does_not_wait_for_a_queue_leader_that_has_ended(sqs):
    """The leader ends in each of the loop's iterations in turn, as it does at a hand-over."""
    await sqs.create("jobs")
    node = sqs.cluster.nodes[1]
    (group_id,) = node.broker.catalog.topic_by_name("default/jobs").group_ids
    for iterations in range(8):
        await sqs.send("jobs", "job")
        began = now()
        pull = asyncio.create_task(sqs.receive("jobs", WaitTimeSeconds=20))
        for _ in range(iterations):
            await asyncio.sleep(0)
        node.services._consuming.dispatchers.dispatcher(group_id).end()
        (message,) = await pull
        assert now() - began < PROMPT_S
        await sqs.delete("jobs", message)
        await asyncio.sleep(5)
