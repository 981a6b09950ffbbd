"""Checks the short-lived temporary queues and consumers of clients that wait for replies."""

import asyncio

import pytest

from node.messaging.queues.transient import service
from node.protocols.activemq.openwire import commands as c
from tests.simulation.catalog_delays import controller_followers
from tests.simulation.openwire.client import TEMPORARY_ADVISORIES, Thrown, text_of
from tests.simulation.openwire.harness import with_openwire

REPLIES = c.WireQueue("replies")


async def assert_deleted(client, queue):
    with pytest.raises(Thrown, match="InvalidDestinationException"):
        await client.send(queue, "late")


async def connect_to_all(cluster):
    return [await cluster.connect(node_id) for node_id in cluster.nodes]


async def start_again(cluster, node_id):
    node = cluster.nodes[node_id]
    node.start()
    await cluster.until(lambda: node.openwire, "the node serves clients")


def catalog_edits(cluster):
    return max(broker.catalog.edits for broker in cluster.brokers())


@pytest.mark.longer
@pytest.mark.parametrize("age_s", [0, 0.999, 1.002, 3])
@with_openwire(nodes=3)
async def test_every_node_follows_a_temporary_queue_of_any_age_at_once(cluster, *, age_s):
    asker, senders = await cluster.connect(), await connect_to_all(cluster)
    advisories = await senders[2].consume(TEMPORARY_ADVISORIES)
    queue = await asker.temporary()
    replies = await asker.consume(queue)
    for sender in senders:
        await sender.send(queue, "early")
    assert list(map(text_of, await replies.take(3))) == ["early"] * 3
    await asyncio.sleep(age_s)
    await senders[1].send(queue, "later")
    assert text_of(await replies.receive()) == "later"
    replies.close()
    await asker.delete(queue)
    for sender in senders:
        await assert_deleted(sender, queue)
    changes = [one.message.structure.change for one in await advisories.rest()]
    assert changes == [c.DestinationChange.ADD, c.DestinationChange.REMOVE]


@with_openwire(nodes=3)
async def test_only_a_temporary_queue_that_lasts_is_written_to_the_catalog(cluster):
    asker = await cluster.connect()
    await asyncio.sleep(2)
    before = catalog_edits(cluster)
    await asker.delete(await asker.temporary())
    await asyncio.sleep(2)
    assert catalog_edits(cluster) == before
    queue = await asker.temporary()
    await asyncio.sleep(2)
    await cluster.nodes[2].crash()
    await start_again(cluster, 2)
    await (await cluster.connect(2)).send(queue, "reply")
    assert text_of(await (await asker.consume(queue)).receive()) == "reply"


@pytest.mark.longer
@with_openwire(nodes=3)
async def test_a_temporary_queue_is_known_to_a_node_that_was_down_at_its_creation(cluster):
    asker = await cluster.connect()
    await cluster.nodes[3].crash()
    queue = await asker.temporary()
    await start_again(cluster, 3)
    await (await cluster.connect(3)).send(queue, "reply")
    assert text_of(await (await asker.consume(queue)).receive()) == "reply"


@pytest.mark.longer
@with_openwire(nodes=3)
async def test_a_node_that_restarts_learns_of_the_announced_queues(cluster, *, monkeypatch):
    monkeypatch.setattr(service, "_RECORD_AFTER_S", 4)
    asking, restarted = controller_followers(cluster)
    asker = await cluster.connect(asking)
    queue = await asker.temporary()
    await cluster.nodes[restarted].crash()
    await start_again(cluster, restarted)
    await (await cluster.connect(restarted)).send(queue, "reply")
    assert text_of(await (await asker.consume(queue)).receive()) == "reply"


@pytest.mark.longer
@with_openwire(nodes=3)
async def test_a_node_that_knows_no_announcements_finds_the_queue_in_the_catalog(cluster):
    del cluster.nodes[3].broker.cluster.calls._served["transient.announce"]
    asker, sender = await cluster.connect(1), await cluster.connect(3)
    queue = await asker.temporary()
    await sender.send(queue, "reply")
    assert text_of(await (await asker.consume(queue)).receive()) == "reply"


@pytest.mark.longer
@pytest.mark.parametrize("seed", range(3))
@with_openwire(nodes=3)
async def test_one_of_several_connections_gets_a_name(cluster, *, seed):
    clients, queue = await connect_to_all(cluster), c.WireTempQueue("ID:contested:1")
    creations = [one.ask(c.DestinationInfo(one.id, queue)) for one in clients]
    failures = await asyncio.gather(*creations, return_exceptions=True)
    (owner,) = (one for one, failure in zip(clients, failures, strict=True) if failure is None)
    for sender in clients:
        await sender.send(queue, "reply")
    assert len(await (await owner.consume(queue)).rest()) == 3
    assert not owner.is_closed


@with_openwire
async def test_an_ordinary_queue_cannot_take_the_name_of_a_new_temporary_one(cluster):
    asker, other = await cluster.connect(), await cluster.connect()
    queue = await asker.temporary()
    with pytest.raises(Thrown):
        await other.consume(c.WireQueue(f"temp-queue://{queue.name}"))
    await other.send(queue, "reply")
    assert list(map(text_of, await (await asker.consume(queue)).rest())) == ["reply"]


@pytest.mark.longer
@pytest.mark.parametrize("fault", ["crash", "cut"])
@with_openwire(nodes=3)
async def test_a_new_temporary_queue_ends_with_its_node(cluster, *, fault):
    asker, sender = await cluster.connect(1), await cluster.connect(2)
    queue = await asker.temporary()
    if fault == "crash":
        await cluster.nodes[1].crash()
    else:
        cluster.network.isolate(1, cluster.nodes)
    await asyncio.sleep(8)
    await assert_deleted(sender, queue)
    cluster.network.heal()
    await asker.closed()


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
@with_openwire(nodes=3)
async def test_consumers_with_ever_new_selectors_get_only_their_own_replies(cluster, *, seed):
    sender = await cluster.connect(3)
    await sender.send(REPLIES, "for nobody")

    async def ask(client, name):
        for number in range(15):
            key = f"{name}{number}"
            replies = await client.consume(REPLIES, selector=f"JMSCorrelationID = '{key}'")
            await sender.send(REPLIES, key, correlation_id=key)
            if number % 3 == 2:  # It gives up while its reply may be on the way.
                replies.close()
                continue
            reply = await replies.receive()
            assert (text_of(reply), reply.redeliveries) == (key, 0)
            replies.ack([reply])
            replies.close(reply)

    clients = {name: await cluster.connect(1 + (name == "c")) for name in "abc"}
    await asyncio.gather(*(ask(client, name) for name, client in clients.items()))
    left = await (await sender.consume(REPLIES)).rest()
    unread = [f"{name}{number}" for name in "abc" for number in range(2, 15, 3)]
    assert sorted(map(text_of, left)) == sorted([*unread, "for nobody"])


@with_openwire
async def test_a_new_match_goes_to_the_preferred_consumer_and_overtakes_no_earlier_one(cluster):
    client = await cluster.connect()
    ordinary = await client.consume(REPLIES, 1, selector="n > 0")
    preferred = await client.consume(REPLIES, 1, selector="n < 9", priority=5)
    for number in range(1, 6):
        await asyncio.sleep(0.1)
        await client.send(REPLIES, str(number), properties={"n": number})
    held = await preferred.rest()
    assert [text_of(one) for one in held + await ordinary.rest()] == ["1", "2"]
    for number in range(3, 9):
        preferred.ack(held)
        await client.send(REPLIES, str(number + 3), properties={"n": 1})
        held = await preferred.take(1)
        assert text_of(held[0]) == str(number)
