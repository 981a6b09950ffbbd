"""Checks the prefetch window, pulls, browsers, and every type of acknowledgement."""

import asyncio

import pytest

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import encode_frame
from tests.accounts import terms
from tests.simulation.api.declared import Declared, declared
from tests.simulation.openwire.client import Thrown, properties_of, text_of
from tests.simulation.openwire.harness import with_openwire

QUEUE, TOPIC, DLQ = c.WireQueue("orders"), c.WireTopic("news"), c.WireQueue("ActiveMQ.DLQ")


def texts(dispatches):
    return "".join(map(text_of, dispatches))


async def left_in(client, destination):
    """Returns the redelivery count of each message."""
    consumer = await client.consume(destination)
    got = await consumer.rest()
    consumer.close()
    return {text_of(one): one.redeliveries for one in got}


@pytest.mark.longer
@with_openwire
async def test_acknowledgements_settle_their_range_and_widen_the_window(cluster):
    client = await cluster.connect()
    await client.send(QUEUE, *"abcdefghijk")
    consumer = await client.consume(QUEUE, 4)
    got = await consumer.rest()
    assert texts(got) == "abcd"
    consumer.ack(got[:2], c.AckType.DELIVERED)
    consumer.ack(got[:2], c.AckType.REDELIVERED)
    got += await consumer.rest()
    assert texts(got) == "abcdef"
    consumer.ack(got[1:4])
    await client.call(consumer.ack_command([got[5]], c.AckType.INDIVIDUAL, first=None))
    got += await consumer.rest()
    assert texts(got) == "abcdefghi"
    consumer.ack([got[6]], c.AckType.UNMATCHED)
    with pytest.raises(Thrown, match="IllegalStateException: unmatched"):
        await client.call(consumer.ack_command(got[1:4]))
    consumer.close(last_delivered=got[7])
    assert await left_in(client, QUEUE) == {"a": 1, "e": 1, "h": 1, "i": 0, "j": 0, "k": 0}
    assert client.errors == []


@pytest.mark.longer
@with_openwire
async def test_single_acknowledgements_in_one_read_settle_exactly_their_messages(cluster):
    client = await cluster.connect()
    await client.send(QUEUE, *"abcdef")
    consumer = await client.consume(QUEUE)
    a, b, _, d, e, _ = await consumer.take(6)
    commands = [consumer.ack_command([one]) for one in (a, b, d, e)]
    commands.append(c.RemoveInfo(consumer.info.consumer, c.NONE_DELIVERED))
    client.write(b"".join(map(encode_frame, commands)))
    assert await left_in(client, QUEUE) == {"c": 0, "f": 0}


@pytest.mark.longer
@with_openwire
async def test_a_range_in_another_order_settles_no_message_that_it_may_not_include(cluster):
    client = await cluster.connect()
    await client.send(QUEUE, *"abcd")
    consumer = await client.consume(QUEUE)
    a, _, _, d = await consumer.take(4)
    consumer.ack([a, d])
    consumer.close()
    assert await left_in(client, QUEUE) == {"b": 0, "c": 0}


@pytest.mark.longer
@with_openwire
async def test_poisoned_and_expired_messages_leave_their_queue(cluster):
    client = await cluster.connect()
    await client.send(QUEUE, *"abcd")
    consumer = await client.consume(QUEUE)
    got = await consumer.take(4)
    cause = c.Throwable("java.lang.Throwable", "too many redeliveries")
    consumer.ack(got[:2], c.AckType.POISON, poison_cause=cause)
    dead = await (await client.consume(DLQ)).take(2)
    assert sorted(texts(dead)) == ["a", "b"]
    assert dead[0].message.original_destination == QUEUE
    assert "too many redeliveries" in properties_of(dead[0])["dlqDeliveryFailureCause"]
    consumer.ack(got[2:3], c.AckType.EXPIRED)
    consumer.close()
    assert await left_in(client, QUEUE) == {"d": 0}
    counts = terms((await Declared(cluster, "orders").info()).account)
    assert (counts["dead_rejection"], counts["dead_ttl"]) == (2, 1)


@pytest.mark.longer
@with_openwire
async def test_a_queue_without_dead_letters_counts_what_the_client_poisons_or_lets_expire(cluster):
    queue, client = await declared(cluster, "orders"), await cluster.connect()
    await client.send(QUEUE, *"ab")
    consumer = await client.consume(QUEUE)
    got = await consumer.take(2)
    consumer.ack(got[:1], c.AckType.POISON)
    consumer.ack(got[1:], c.AckType.EXPIRED)
    await asyncio.sleep(1)
    assert terms((await queue.info()).account) == dict(received=2, dead_rejection=1, ttl=1)
    assert list(await left_in(client, DLQ)) == ["a"]


@pytest.mark.longer
@pytest.mark.parametrize("ending", ["session", "connection", "socket"])
@with_openwire
async def test_messages_count_as_redelivered_if_the_application_may_have_seen_them(
    cluster, *, ending
):
    client = await cluster.connect()
    await client.send(QUEUE, *"ab")
    first, _ = await (await client.consume(QUEUE, session=7)).take(2)
    tag = first.message.message_id.broker_sequence
    if ending == "session":
        await client.call(c.RemoveInfo(c.SessionId(client.id.value, 7), tag))
    elif ending == "connection":
        await client.close(tag)
    else:
        client.disconnect()
    other = await cluster.connect()
    await asyncio.sleep(1.0)
    assert await left_in(other, QUEUE) == {"a": 1, "b": int(ending == "socket")}


@pytest.mark.longer
@with_openwire
async def test_a_consumer_without_prefetch_gets_one_message_for_each_pull(cluster):
    client, loop = await cluster.connect(), asyncio.get_running_loop()
    consumer = await client.consume(QUEUE, 0)
    assert (await consumer.pull(-1)).message is None
    began = loop.time()
    assert (await consumer.pull(3_000)).message is None
    assert 3.0 <= loop.time() - began < 4.0
    waiting = asyncio.ensure_future(consumer.pull(0))
    await asyncio.sleep(10.0)
    await client.send(QUEUE, *"abcde")
    assert texts([await waiting, await consumer.pull(-1), await consumer.pull(1)]) == "abc"
    assert await consumer.rest() == []
    assert await left_in(client, QUEUE) == {"d": 0, "e": 0}
    client.tell(c.ConsumerControl(QUEUE, consumer=consumer.info.consumer, prefetch=10))
    assert texts(await consumer.rest()) == "de"


@pytest.mark.longer
@with_openwire
async def test_a_browser_ends_with_an_empty_dispatch_and_takes_nothing(cluster):
    client = await cluster.connect()
    for number, text in enumerate("abcd"):
        await client.send(QUEUE, text, properties={"n": number})
    browser = await client.consume(QUEUE, 2, is_browser=True, selector="n <> 1")
    got = await browser.rest()
    assert texts(got) == "ac"
    transaction, _ = client.begin()
    browser.ack(got, transaction=transaction)
    last, end = await browser.rest()
    assert (text_of(last), end.message) == ("d", None)
    await client.commit(transaction)
    assert await left_in(client, QUEUE) == dict.fromkeys("abcd", 0)


@pytest.mark.longer
@with_openwire
async def test_selectors_exclusive_consumers_and_no_local_reach_the_model(cluster):
    client, other = await cluster.connect(), await cluster.connect()
    with pytest.raises(Thrown, match=r"jakarta\.jms\.InvalidSelectorException"):
        await client.consume(QUEUE, selector="a = = 1")
    exclusive = await client.consume(c.WireQueue("orders?x=y"), is_exclusive=True)
    standby = await other.consume(QUEUE, is_exclusive=True)
    remote = await client.consume(TOPIC, no_local=True)
    red = await client.consume(TOPIC, selector="color = 'red'")
    await client.send(QUEUE, *"abcd")
    await client.send(TOPIC, "e", properties={"color": "red"})
    await other.send(TOPIC, "f")
    got = [texts(await one.rest()) for one in (exclusive, standby, remote, red)]
    assert got == ["abcd", "", "f", "e"]


@pytest.mark.longer
@with_openwire
async def test_a_consumer_is_told_of_the_first_message_that_it_gets_of_a_group(cluster):
    client = await cluster.connect()
    for group, sequence in (("a", 1), ("b", 1), (None, 0), ("a", 2), ("a", -1), ("a", 1)):
        await client.send(QUEUE, "", group_id=group, group_sequence=sequence)
    consumer, firsts = await client.consume(QUEUE), []
    for _ in range(6):
        consumer.ack([got := await consumer.receive()])
        firsts.append(got.message.is_first_of_group)
    assert firsts == [True, True, False, False, False, True]


@with_openwire
async def test_a_durable_subscription_belongs_to_its_client_id(cluster):
    client = await cluster.connect(client_id="app")
    with pytest.raises(Thrown, match="InvalidClientIDException"):
        await cluster.connect(client_id="app")
    await client.consume(TOPIC, subscription_name="s")
    await client.close()
    client = await cluster.connect(client_id="app")
    await client.send(TOPIC, "a")
    consumer = await client.consume(TOPIC, subscription_name="s")
    assert texts(await consumer.rest()) == "a"
    consumer.close()
    await client.call(unsubscribe := c.RemoveSubscriptionInfo(client.id, "s", "app"))
    with pytest.raises(Thrown, match="InvalidDestinationException"):
        await client.call(unsubscribe)
