"""Tests what belongs to a connection: client ids, temporary destinations and transactions."""

import asyncio

import pytest

from node.api.queues.consuming import Disposition
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import Problem
from tests.simulation.destinations.harness import DLQ, fails, with_destinations

REPLIES = "temp-queue://ID:a:1"


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_client_id_is_unique_but_follows_its_client(cluster):
    first = await cluster.named("app", 1, connection_id="ID:a")
    for node_id in (1, 2):
        with fails(Problem.INVALID_CLIENT_ID, "already connected"):
            await cluster.named("app", node_id)
    await cluster.named("app", 2, connection_id="ID:a")
    await cluster.until(lambda: first.lost, "the end of the first connection", within_s=2)
    await first.client.close()
    await cluster.nodes[2].crash()
    await cluster.jms(3).send("q", "after any election")
    began = asyncio.get_running_loop().time()
    third = await cluster.named("app", 3, connection_id="ID:a")
    assert asyncio.get_running_loop().time() - began < 0.5
    await third.client.close()
    await cluster.named("app", 1)


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_request_and_reply_across_nodes(cluster):
    requester, responder = cluster.jms(1, connection_id="ID:a"), cluster.jms(2)
    replies, events = parse_destination(REPLIES), []
    responder.client.watch_temporaries(lambda *event: events.append(event))
    requests = await responder.subscribe("requests")
    await requester.client.create_temporary(replies)
    assert responder.client.knows_temporary(replies)
    consumer = await requester.subscribe(REPLIES)
    await requester.send("requests", "ping", reply_to=replies)
    await responder.send(str((await requests.take())[0].message.reply_to), "pong")
    assert await consumer.bodies(1) == ["pong"]
    with fails(Problem.INVALID_DESTINATION, "another connection"):
        await responder.subscribe(REPLIES)
    with fails(Problem.INVALID_DESTINATION, "another connection"):
        await responder.client.create_temporary(replies)
    moved = cluster.jms(3, connection_id="ID:a")
    await moved.client.create_temporary(replies)
    await responder.send(REPLIES, "late", expires_at_ms=cluster.now_ms() - 1)
    await responder.send(REPLIES, "moved")
    assert await (await moved.subscribe(REPLIES)).bodies(1) == ["moved"]
    await moved.client.delete_destination(replies)
    assert (events[0], events[-1]) == ((replies, True), (replies, False))
    with fails(Problem.INVALID_DESTINATION, "deleted"):
        await responder.send(REPLIES, "too late")


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_temporary_topic_copies_to_each_subscriber(cluster):
    jms, other, name = cluster.jms(1), cluster.jms(2), "temp-topic://ID:a:1"
    await jms.client.create_temporary(parse_destination(name))
    await other.send(name, "too early")
    everything, some = await jms.subscribe(name), await jms.subscribe(name, selector="n = 2")
    for number in (1, 2):
        await other.send(name, str(number), properties={"n": number})
    assert (await everything.bodies(2), await some.bodies(1)) == (["1", "2"], ["2"])
    await jms.client.close()
    await cluster.until(
        lambda: not other.client.knows_temporary(parse_destination(name)), "its end"
    )


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_transaction_sends_and_acknowledges_together(cluster):
    jms = cluster.jms(1)
    client = jms.client
    outputs = await cluster.jms(2).subscribe("out,topic://events")
    await jms.send("in", "good", "bad")
    inputs = await jms.subscribe("in", prefetch=1)
    client.begin("tx")
    (good,) = await inputs.take()
    inputs.subscription.settle(good.tag, transaction="tx")
    (bad,) = await inputs.take()
    await jms.send("out", "rolled back", transaction="tx")
    client.rollback("tx")
    client.begin("tx")
    assert inputs.subscription.settle(good.tag, transaction="tx") == 1
    inputs.subscription.settle(bad.tag, Disposition.REJECT, transaction="tx", cause="boom")
    inputs.subscription.close()
    await jms.send("out,topic://events", "result", transaction="tx")
    assert await outputs.bodies(0) == []
    await client.commit("tx")
    assert await outputs.bodies(2) == ["result"] * 2
    (letter,) = await (await jms.subscribe(DLQ)).take()
    assert (letter.message.body, letter.message.properties["dlqDeliveryFailureCause"]) == (
        b"bad",
        "boom",
    )
    assert await (await jms.subscribe("in")).bodies(0) == []
    with fails(Problem.ILLEGAL_STATE):
        await client.commit("tx")


@with_destinations
async def test_a_failed_send_rolls_its_transaction_back(cluster):
    jms = cluster.jms()
    await jms.send("in", "job")
    inputs = await jms.subscribe("in")
    jms.client.begin(1)
    inputs.subscription.settle((await inputs.take())[0].tag, transaction=1)
    with fails(Problem.RESOURCE_LIMIT):
        await jms.send("out", *[bytes(8 << 20)] * 4, transaction=1)
    with fails(Problem.ROLLED_BACK):
        await jms.client.commit(1)
    assert (await inputs.take())[0].redeliveries == 1
    assert (await cluster.queue("out")).ready_messages == 0


@with_destinations
async def test_the_only_message_of_an_aborted_transaction_is_no_dead_letter(cluster):
    jms, channel = cluster.jms(), await cluster.channel()
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"}
    await channel.declare("letters", durable=True)
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish-dlx", **letters}
    await channel.declare("full", arguments, durable=True)
    await jms.send("full", "first")
    jms.client.begin(1)
    await jms.send("full", "second", transaction=1)
    with fails(Problem.ROLLED_BACK):
        await jms.client.commit(1)
    await asyncio.sleep(1)  # A dead letter would have arrived by now.
    assert (await cluster.queue("letters")).ready_messages == 0


@with_destinations
async def test_a_full_exclusive_queue_aborts_the_commit_without_a_dead_letter(cluster):
    jms, channel = cluster.jms(), await cluster.channel()
    letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"}
    await channel.declare("letters", durable=True)
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish-dlx", **letters}
    await channel.declare("full", arguments, exclusive=True)
    await jms.send("full", "first")
    jms.client.begin(1)
    await jms.send("full", "second", transaction=1)
    with fails(Problem.ROLLED_BACK):
        await jms.client.commit(1)
    await jms.send("letters", "marker")
    assert await (await jms.subscribe("letters")).bodies(1) == ["marker"]


@pytest.mark.longer
@with_destinations(nodes=3)
async def test_a_transaction_whose_input_went_to_another_consumer_stores_nothing(cluster):
    jms = cluster.jms(1)
    await jms.send("in", "job")
    inputs = await jms.subscribe("in", credit=1)
    jms.client.begin(1)
    inputs.subscription.settle((await inputs.take())[0].tag, transaction=1)
    await jms.send("out", "result", transaction=1)
    cluster.network.isolate(1, cluster.nodes)
    await (await cluster.jms(2).subscribe("in")).take()
    cluster.network.heal()
    with fails(Problem.ROLLED_BACK):
        await jms.client.commit(1)
    assert await (await jms.subscribe("out")).bodies(0) == []


@with_destinations
async def test_closing_returns_what_a_transaction_has_acknowledged(cluster):
    jms = cluster.jms()
    await jms.send("q", "1", "2")
    consumer = await jms.subscribe("q")
    jms.client.begin(1)
    consumer.subscription.settle((await consumer.take(2))[0].tag, transaction=1)
    await jms.client.close()
    assert await (await cluster.jms().subscribe("q")).bodies(2) == ["1", "2"]


@pytest.mark.exhaustive
@with_destinations
async def test_a_temporary_queue_is_browsed_in_memory_and_on_disk(cluster):
    jms, name = cluster.jms(), "temp-queue://ID:a:1"
    await jms.client.create_temporary(parse_destination(name))
    for number in range(56):
        await jms.send(name, bytes(1 << 20), properties={"n": number})
    await cluster.until(lambda: cluster.nodes[1].spill_files.files, "spilled pages")
    for selector, expected in (("", range(56)), ("n % 2 = 1", range(1, 56, 2))):
        browser = await jms.subscribe(name, is_browser=True, is_auto_ack=True, selector=selector)
        await cluster.until(lambda browser=browser: browser.is_browsed, "the end")
        assert [one.message.properties["n"] for one in browser.received] == list(expected)
    with fails(Problem.INVALID_DESTINATION):
        await cluster.jms().subscribe(name, is_browser=True)
    assert len(await (await jms.subscribe(name)).take(56)) == 56


@with_destinations
async def test_the_dead_letter_of_a_temporary_queue_names_it(cluster):
    jms, name = cluster.jms(), "temp-queue://ID:a:1"
    await jms.client.create_temporary(parse_destination(name))
    await jms.send(name, "bad")
    consumer = await jms.subscribe(name)
    consumer.subscription.settle((await consumer.take())[0].tag, Disposition.REJECT, cause="boom")
    await jms.flush()
    (letter,) = await (await jms.subscribe(DLQ)).take()
    assert str(letter.message.original_destination) == name
    assert letter.message.properties == {"dlqDeliveryFailureCause": "boom"}
