"""Checks that `if_empty` loses no message that arrives during the deletion."""

import asyncio
from contextlib import nullcontext

import pytest

from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.naming import durable_queue
from node.protocols.amqp import methods as m
from node.store.metadata.topics import commands as t
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.api.adapters import with_api
from tests.simulation.api.declared import Declared, declared
from tests.simulation.api.letters import create, delete, grow, into, reject
from tests.simulation.catalog_delays import DelayedCommand, controller_followers
from tests.simulation.destinations.harness import with_destinations

pytestmark = pytest.mark.longer


async def begin_deletion(queue, monkeypatch, kind=t.DeleteTopic):
    """Returns a deletion that has found the queue empty, and its command, which is delayed."""
    deleter = Declared(queue.cluster, queue.name)
    deleter.via = controller_followers(queue.cluster)[0]
    delayed = DelayedCommand(monkeypatch, kind)
    deletion = asyncio.create_task(delete(deleter, if_empty=True))
    await delayed.stopped.wait()
    return deletion, delayed


async def assert_refused(deletion, delayed):
    delayed.resume.set()
    with pytest.raises(RequestRefused, match="not empty"):
        await deletion


@pytest.mark.exhaustive
@pytest.mark.parametrize("queue_type", ["classic", "quorum", "stream"])
@with_amqp
async def test_a_confirmed_message_prevents_the_deletion_or_is_returned(cluster, *, queue_type):
    publisher = await confirming(cluster, 2)
    connection = await cluster.connect(3)
    outcomes = set()
    for number, delay_ms in enumerate(range(0, 60, 4), 1):
        channel = await connection.channel()
        name = f"q{number}"
        await channel.declare(name, {"x-queue-type": queue_type}, durable=True)
        await channel.count(name)
        deletion = asyncio.create_task(channel.call(m.QueueDelete(queue=name, if_empty=True)))
        await asyncio.sleep(delay_ms / 1000)
        publisher.publish(name, b"job", mandatory=True)
        is_confirmed = (await confirmed(publisher, number))[-1]
        returned = [one.method.routing_key for one in publisher.pending(m.BasicReturn)]
        is_stored = is_confirmed and name not in returned
        with closes("channel", 406, "not empty") if is_stored else nullcontext():
            await deletion
        outcomes.add(is_stored)
    assert outcomes == {False, True}
    assert not any(broker.catalog.closed_topics for broker in cluster.brokers())


@with_amqp
async def test_copies_for_several_queues_wait_for_the_deletion(cluster, *, monkeypatch):
    """The queues of a shared group get their copies in one log entry."""
    publisher = await confirming(cluster)
    names = [f"q{number}" for number in range(9)]
    for name in names:
        await publisher.declare(name, durable=True)
        await publisher.call(m.QueueBind(queue=name, exchange="amq.fanout"))
    deletion, delayed = await begin_deletion(Declared(cluster, "q0"), monkeypatch)
    publisher.publish("", b"job", exchange="amq.fanout")
    confirmation = asyncio.create_task(confirmed(publisher, 1))
    await asyncio.wait([confirmation], timeout=1)
    observer = await cluster.channel()
    assert [await observer.count(name) for name in names] == [0, *[1] * 8]
    delayed.resume.set()
    assert (await deletion).existed
    assert await confirmation == [True]


@with_api
async def test_a_queue_stays_closed_under_its_next_leader(cluster, *, monkeypatch):
    queue = await declared(cluster)
    deletion, _ = await begin_deletion(queue, monkeypatch)
    deletion.cancel()
    await queue.avoid_leader().stop()
    assert await queue.publish(b"job") == [True]
    assert not cluster.nodes[queue.via].broker.catalog.closed_topics


@with_api
async def test_a_message_waits_for_the_deletion(cluster, *, monkeypatch):
    queue = await declared(cluster)
    deletion, delayed = await begin_deletion(queue, monkeypatch)
    publishing = asyncio.create_task(queue.publish(b"job"))
    await asyncio.wait([publishing], timeout=1)
    delayed.resume.set()
    assert (await deletion).existed
    assert await publishing == ["TOPIC_NOT_FOUND"]


@with_api
async def test_a_late_deletion_spares_a_queue_that_has_reopened(cluster, *, monkeypatch):
    queue = await declared(cluster)
    deletion, delayed = await begin_deletion(queue, monkeypatch)
    assert await queue.publish(b"job") == [True]
    await assert_refused(deletion, delayed)
    assert await queue.values() == [b"job"]


@with_api
async def test_a_late_deletion_of_an_empty_queue_is_repeated(cluster, *, monkeypatch):
    queue = await declared(cluster)
    deletion, delayed = await begin_deletion(queue, monkeypatch)
    await cluster.until(lambda: not cluster.brokers()[0].catalog.closed_topics, "reopening")
    delayed.resume.set()
    assert (await deletion).existed
    assert not await queue.exists()


@with_api
async def test_a_queue_of_a_partitioned_topic_keeps_its_message(cluster, *, monkeypatch):
    await create(cluster, "q", subscription="")
    await grow(cluster, "q", 3)
    queue = await declared(cluster)
    deletion, delayed = await begin_deletion(queue, monkeypatch, t.DeleteSubscription)
    assert await queue.publish(b"job") == [True]
    await assert_refused(deletion, delayed)


@with_api
async def test_a_dead_letter_is_not_deleted(cluster, *, monkeypatch):
    queue = await declared(cluster)
    source = await declared(cluster, "source", **into("q"))
    await source.publish(b"job")
    deletion, delayed = await begin_deletion(queue, monkeypatch)
    await reject(source, 1)
    await asyncio.wait([deletion], timeout=1)
    assert (await queue.info()).ready_messages == 0
    assert [one.record.value for one in await queue.get(wait_ms=10_000)] == [b"job"]
    await assert_refused(deletion, delayed)


@pytest.mark.parametrize(
    ("step", "topic"), [(t.DeleteTopic, "topic://news.a"), (t.CloseTopics, "topic://news.new")]
)
@with_destinations(nodes=3)
async def test_a_wildcard_subscriber_keeps_its_message(cluster, *, monkeypatch, step, topic):
    jms = cluster.jms()
    await jms.client.claim_client_id("app")
    await jms.send("topic://news.a", "before")
    await jms.subscribe("topic://news.*", durable_name="all", credit=0)
    queue = Declared(cluster, durable_queue("app", "all"))
    deletion, delayed = await begin_deletion(queue, monkeypatch, step)
    await jms.send(topic, "kept")
    await assert_refused(deletion, delayed)


@with_api
async def test_a_queue_reopens_if_the_deleting_node_dies(cluster, *, monkeypatch):
    queue = await declared(cluster)
    deletion, _ = await begin_deletion(queue, monkeypatch)
    deleter, queue.via = controller_followers(cluster)
    deletion.cancel()
    await cluster.nodes[deleter].crash()
    assert await queue.publish(b"job") == [True]
    assert await queue.values() == [b"job"]


@with_api
async def test_several_nodes_can_delete_a_queue_at_once(cluster):
    await declared(cluster)
    queues = [await declared(cluster, via=node_id) for node_id in cluster.nodes]
    responses = await asyncio.gather(*(delete(queue, if_empty=True) for queue in queues))
    assert any(response.existed for response in responses)
    assert not await queues[0].exists()
    assert not any(broker.catalog.closed_topics for broker in cluster.brokers())
