"""Checks what STOMP frames do: sending, subscribing, acknowledging and transactions."""

import asyncio

import pytest

from node.store.metadata.listing import topic_names
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp
from tests.tiers import tiered

VERSIONS = ("1.0", "1.1", "1.2")


async def left_in(cluster, destination, node_id=1):
    client = await cluster.connect(node_id)
    await client.subscribe(destination)
    bodies = [one.body for one in await client.take_within(3)]
    await client.call("DISCONNECT")
    return bodies


@with_stomp
async def test_a_message_comes_back_as_it_was_sent(cluster):
    client = await cluster.connect()
    sent = {
        "correlation-id": "c:1",
        "reply-to": "/topic/answers",
        "type": "order",
        "priority": "7",
        "persistent": "true",
        "timestamp": "1234",
        "expires": "99999999999999",
        "content-type": "text/plain",
        "JMSXGroupID": "g",
        "note": "a\\b\r\nc",
        "empty": "",
    }
    await client.publish("/queue/a", b"text", **sent, redelivered="true", message_id="mine")
    await client.publish("a", b"\0\xff", content_length=2, reply_to="somewhere")
    await client.subscribe("/queue/a")
    text, binary = await client.take(2)
    assert client.frames[-3].command == "RECEIPT"
    assert text.headers.pop("message-id").startswith("ID:")
    assert text.headers == {**sent, "destination": "/queue/a", "subscription": "s"}
    assert (text.body, binary.body, binary["reply-to"]) == (b"text", b"\0\xff", "somewhere")
    assert (binary["priority"], "persistent" in binary.headers) == ("4", False)


@pytest.mark.longer
@pytest.mark.parametrize("version", VERSIONS)
@with_stomp
async def test_each_mode_acknowledges_its_messages(cluster, *, version):
    for mode, left in (("client", [b"3"]), ("client-individual", [b"1", b"3"]), ("auto", [])):
        client = await cluster.connect(version=version)
        await client.publish(f"/queue/{mode}", b"1", b"2", b"3")
        await client.subscribe(f"/queue/{mode}", mode)
        second = (await client.take(3))[1]
        if mode != "auto":
            await client.ack(second)
            with pytest.raises(StompFailure, match="Unexpected ACK"):
                await client.ack(second)
        await client.call("DISCONNECT")
        assert await left_in(cluster, f"/queue/{mode}") == left


@with_stomp
async def test_prefetch_is_the_window_and_nack_dead_letters_or_requeues(cluster):
    client = await cluster.connect()
    await client.publish("/queue/a", b"1", b"2", b"3", persistent="true")
    await client.subscribe("/queue/a", "client", activemq={"prefetchSize": 2})
    first, second = await client.take_within(2)
    await client.nack(second)
    assert await client.bodies(1) == [b"3"]
    await client.nack(first, requeue="true")
    (again,) = await client.take()
    assert (again.body, again["redelivered"]) == (b"1", "true")
    await client.subscribe("/queue/ActiveMQ.DLQ", id="dead")
    (dead,) = await client.take_within(5)
    assert (dead.body, dead["original-destination"]) == (b"2", "/queue/a")


@pytest.mark.longer
@with_stomp(nodes=3)
async def test_pipelined_sends_overlap_and_are_answered_in_order(cluster):
    client, loop = await cluster.connect(), asyncio.get_running_loop()
    await client.publish("/queue/a,/queue/b", b"first")
    began = loop.time()
    await client.publish("/queue/a", b"alone")
    one_s, began = loop.time() - began, loop.time()
    receipts = [client.request("SEND", b"x", destination="ab"[n % 2]) for n in range(200)]
    await client.answer(receipts[-1])
    assert loop.time() - began < 10 * one_s
    assert [frame["receipt-id"] for frame in client.frames[-200:]] == receipts


@pytest.mark.longer
@pytest.mark.parametrize("command", ["SEND", "ACK"])
@with_stomp(nodes=3)
async def test_no_receipt_follows_a_frame_that_is_not_durable(cluster, *, command):
    client = await cluster.connect()
    await client.subscribe("/queue/a", "client")
    await client.publish("/queue/a", b"1")
    (message,) = await client.take()
    cluster.network.isolate(1, cluster.nodes)
    answered = len(client.frames)
    client.send(command, destination="/queue/a", **client.naming(message))
    receipt = client.request("BEGIN", transaction="t")
    await asyncio.sleep(5)
    assert client.frames[answered:] == []
    cluster.network.heal()
    await client.answer(receipt)


@pytest.mark.longer
@pytest.mark.parametrize("last", tiered(["ACK", "DISCONNECT", "COMMIT"], longer=2))
@with_stomp(nodes=3)
async def test_an_acknowledgement_whose_lease_was_lost_gets_no_receipt(cluster, *, last):
    late, other = await cluster.connect(1), await cluster.connect(2)
    await late.subscribe("/queue/a", "client")
    await late.publish("/queue/a", b"1")
    (message,) = await late.take()
    await late.call("BEGIN", transaction="t")
    cluster.network.isolate(1, cluster.nodes)
    await other.subscribe("/queue/a", "client")
    assert (await other.take())[0]["redelivered"] == "true"
    cluster.network.heal()
    await asyncio.sleep(5)
    answered, transaction = len(late.frames), "t" if last == "COMMIT" else None
    if last != "ACK":
        late.send("ACK", **late.naming(message), transaction=transaction)
    with pytest.raises(StompFailure):
        await late.call(last, **late.naming(message), transaction=transaction)
    assert "RECEIPT" not in [frame.command for frame in late.frames[answered:]]


@pytest.mark.longer
@with_stomp
async def test_transactions_commit_and_abort_independently(cluster):
    client = await cluster.connect()
    await client.publish("/queue/in", b"1", b"2", persistent="true")
    await client.subscribe("/queue/in", "client-individual")
    first, second = await client.take(2)
    for name, message in (("kept", first), ("dropped", second)):
        client.send("BEGIN", transaction=name)
        await client.ack(message, transaction=name)
        await client.publish("/queue/out", name.encode(), transaction=name)
    assert await left_in(cluster, "/queue/out") == []
    await client.call("ABORT", transaction="dropped")
    await client.call("COMMIT", transaction="kept")
    assert await left_in(cluster, "/queue/out") == [b"kept"]
    client.send("BEGIN", transaction="kept")
    await client.nack(second, transaction="kept")
    await client.call("COMMIT", transaction="kept")
    await client.call("DISCONNECT")
    assert await left_in(cluster, "/queue/in") == []
    assert await left_in(cluster, "/queue/ActiveMQ.DLQ") == [b"2"]


@with_stomp
async def test_a_transaction_does_not_commit_without_a_rejected_frame(cluster):
    client = await cluster.connect()
    client.send("BEGIN", transaction="t")
    client.send("SEND", b"good", destination="/queue/a", transaction="t")
    client.send(
        "SEND", b"bad", destination="/queue/a", transaction="t", expires="soon", receipt="rejected"
    )
    with pytest.raises(StompFailure, match="rolled back"):
        await client.call("COMMIT", transaction="t")
    assert await left_in(cluster, "/queue/a") == []


@pytest.mark.longer
@with_stomp(nodes=3)
async def test_a_durable_subscription_lasts_until_it_is_removed(cluster):
    durable = {"subscriptionName": "news"}
    client = await cluster.connect(1, client_id="reader")
    await client.subscribe("/topic/a", activemq=durable, selector="size > 5")
    with pytest.raises(StompFailure, match="reader"):
        await cluster.connect(2, client_id="reader")
    await client.call("DISCONNECT")
    client = await cluster.connect(2, client_id="reader")
    await client.publish("/topic/a", b"small", size=3)
    await client.publish("/topic/a", b"large", size=10)
    await client.subscribe("/topic/a", activemq=durable, selector="size > 5")
    assert await client.bodies(1) == [b"large"]
    await client.call("UNSUBSCRIBE", id="s")
    await client.publish("/topic/a", b"removed", size=10)
    await client.call("UNSUBSCRIBE", id="s", **{"activemq.subscriptionName": "news"})
    await client.subscribe("/topic/a", activemq=durable, selector="size > 5")
    assert await client.take_within(2) == []


@with_stomp
async def test_a_browser_ends_with_a_mark_and_takes_nothing(cluster):
    client = await cluster.connect()
    for number in (1, 2, 3):
        await client.publish("/queue/a", b"%d" % number, n=number)
    await client.subscribe("/queue/a", browser="true", selector="n <> 2")
    *seen, end = await client.take(3)
    assert ([one.body for one in seen], end["browser"]) == ([b"1", b"3"], "end")
    assert await left_in(cluster, "/queue/a") == [b"1", b"2", b"3"]


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["queue", "topic"])
@with_stomp(nodes=3)
async def test_a_temporary_destination_has_another_name_on_other_connections(cluster, *, kind):
    own = f"/temp-{kind}/replies"
    asker, server = await cluster.connect(1), await cluster.connect(2)
    for client in (asker, server):
        await client.subscribe(own)
    await server.subscribe("/queue/requests", id="requests")
    await asker.publish("/queue/requests", b"?", reply_to=own)
    (request,) = await server.take()
    assert request["reply-to"].startswith(f"/remote-temp-{kind}/ID:")
    await server.publish(request["reply-to"], b"!")
    (reply,) = await asker.take()
    assert (reply.body, reply["destination"]) == (b"!", own)
    assert await server.take_within(1) == []


@pytest.mark.longer
@with_stomp
async def test_headers_delay_repeat_and_expire_messages(cluster):
    client, now_ms = await cluster.connect(), cluster.nodes[1].clock.wall_ms()
    await client.publish("/queue/a", b"expired", expires=now_ms + 2_000)
    schedule = {"AMQ_SCHEDULED_PERIOD": 10_000, "AMQ_SCHEDULED_REPEAT": 1}
    await client.publish("/queue/a", b"twice", AMQ_SCHEDULED_DELAY=20_000, **schedule)
    await client.publish("/queue/a", b"delayed", AMQ_SCHEDULED_DELAY=10_000)
    await asyncio.sleep(5)
    await client.subscribe("/queue/a")
    seen = [[one.body for one in await client.take_within(s)] for s in (3, 7, 10, 10, 30)]
    assert seen == [[], [b"delayed"], [b"twice"], [b"twice"], []]


@with_stomp
async def test_an_exclusive_consumer_gets_everything_until_it_leaves(cluster):
    first, second = await cluster.connect(), await cluster.connect()
    for client in (first, second):
        await client.subscribe("/queue/a", activemq={"exclusive": "true"})
    await second.publish("/queue/a", *[b"x"] * 10)
    assert len(await first.take_within(2)) == 10
    await first.call("UNSUBSCRIBE", id="s")
    await second.publish("/queue/a", b"next")
    assert await second.bodies(1) == [b"next"]


@with_stomp
async def test_subscriptions_may_share_an_id_and_leave_out_their_own_messages(cluster):
    client, other = await cluster.connect(version="1.1"), await cluster.connect()
    await client.subscribe("/queue/a", "client")
    await client.subscribe("/topic/b.*", "client", activemq={"noLocal": "true"})
    await client.publish("/topic/b.1", b"own")
    await other.publish("/queue/a,/topic/b.2", b"other")
    messages = await client.take_within(3)
    assert sorted(one["destination"] for one in messages) == ["/queue/a", "/topic/b.2"]
    for message in messages:
        await client.ack(message)


@pytest.mark.parametrize("version", ["1.0", "1.2"])
@with_stomp
async def test_a_subscription_without_a_client_id_is_not_durable(cluster, *, version):
    client = await cluster.connect(1, version)
    for name in ("kept", "removed"):
        await client.subscribe("/topic/a", id=name, activemq={"subscriptionName": name})
    await client.call("UNSUBSCRIBE", id="removed", **{"activemq.subscriptionName": "removed"})
    await client.publish("/topic/a", b"live")
    assert [one["subscription"] for one in await client.take_within(2)] == ["kept"]
    client.drop()
    await asyncio.sleep(1)
    catalog = cluster.brokers()[0].catalog
    assert not catalog.subscriptions_of(catalog.topic_by_name("default/a").number)


@pytest.mark.exhaustive
@with_stomp
async def test_a_cron_schedule_fires_every_minute(cluster):
    client, clock = await cluster.connect(), cluster.nodes[1].clock
    await client.subscribe("/queue/a")
    client.request("SEND", b"tick", destination="/queue/a", **{"AMQ_SCHEDULED_CRON": "* * * * *"})
    minutes = []
    for _ in range(2):
        await cluster.until(lambda: client.messages, "an occurrence", within_s=65)
        (message,) = await client.take()
        assert (message.body, clock.wall_ms() % 60_000 < 3_000) == (b"tick", True)
        minutes.append(clock.wall_ms() // 60_000)
    assert minutes[1] == minutes[0] + 1


@pytest.mark.exhaustive
@with_stomp(nodes=3)
async def test_a_queue_with_auto_delete_goes_with_its_last_consumer(cluster):
    async def subscribed(queue, node_id):
        client = await cluster.connect(node_id)
        await client.subscribe(f"/queue/{queue}", **{"auto-delete": "true"})
        return client

    def topics():
        return list(topic_names(cluster.brokers()[0].catalog))

    sender = await cluster.connect(1)
    await sender.publish("/queue/existing", b"kept")
    for queue in ("existing", "ActiveMQ.DLQ"):
        (await subscribed(queue, 2)).drop()
    for number in range(4):  # Each reconnection races with the deletion.
        client = await subscribed("session", number % 3 + 1)
        await sender.publish("/queue/session", b"reply")
        assert await client.bodies(1) == [b"reply"]
        client.drop()
    first, last = await subscribed("session", 1), await subscribed("session", 2)
    await first.call("DISCONNECT")
    await asyncio.sleep(10)
    lasting = ["default/ActiveMQ.DLQ", "default/existing"]
    assert topics() == [*lasting, "default/session"]
    last.drop()
    await cluster.until(lambda: topics() == lasting, "deletion", within_s=5)
