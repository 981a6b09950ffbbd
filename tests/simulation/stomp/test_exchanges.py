"""Checks RabbitMQ's addresses `/exchange/` and `/amq/queue/`."""

import pytest

from node.api.auth.options import AuthMode
from quorumq.v1 import routing_pb2 as routing
from tests.simulation.api.secured import Secured, root
from tests.simulation.events.harness import native
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp
from tests.simulation.stomp.test_messages import left_in
from tests.simulation.stomp.test_options import arriving

DURABLE = {"durable": "true", "auto-delete": "false"}


def queues(cluster):
    directory = cluster.nodes[1].services.api.destinations.directory
    return [queue.name for queue in directory.queues("default", ">")]


@with_stomp
async def test_each_subscriber_gets_what_its_key_matches_and_leaves_no_queue(cluster):
    sender, wide, narrow = [await cluster.connect() for _ in range(3)]
    await wide.subscribe("/exchange/amq.topic/order.#", x_queue_type="quorum")
    await narrow.subscribe("/exchange/amq.topic/*.paid", x_queue_type="stream")
    keys = ("order.a%2Fb", "order.paid", "unroutable")
    addresses = [f"/exchange/amq.topic/{key}" for key in keys]
    for address in addresses:
        await sender.publish(address, b"m")
    assert [one["destination"] for one in await wide.take_within(1)] == addresses[:2]
    assert [one["destination"] for one in await narrow.take_within(1)] == addresses[1:2]
    assert await cluster.ignored(exchange="amq.topic") == ["x-queue-type"]
    assert len(queues(cluster)) == 2
    await wide.call("UNSUBSCRIBE", id="s")
    narrow.drop()
    await cluster.until(lambda: not queues(cluster), "deletion", within_s=10)


@with_stomp
async def test_durable_subscribers_keep_what_transactions_commit(cluster):
    client = await cluster.connect()
    address = "/exchange/amq.fanout"
    await client.publish("/queue/a.b", b"unrelated")
    for name in (None, "a.*", "a/b"):
        await client.subscribe(address, x_queue_name=name, **DURABLE)
        await client.call("UNSUBSCRIBE", id="s")
    await client.publish(address, b"expired", expiration=0)
    for end in ("ABORT", "COMMIT"):
        await client.call("BEGIN", transaction="t")
        await client.publish(address, end.encode(), transaction="t")
        await client.publish("/exchange/amq.direct/unroutable", b"", transaction="t")
        await client.call(end, transaction="t")
    for name in (None, "a.*"):
        await client.subscribe(address, x_queue_name=name, **DURABLE)
        assert await arriving(client) == [b"COMMIT"]
    assert await left_in(cluster, "/amq/queue/a%2Fb") == [b"COMMIT"]


@with_stomp
async def test_replies_reach_every_kind_of_address(cluster):
    client, server = await cluster.connect(), await cluster.connect()
    await server.subscribe("/exchange/amq.direct/requests")
    for address in ("/temp-queue/r", "/amq/queue/r", "/exchange/amq.direct/r"):
        await client.subscribe(address)
        await client.publish("/exchange/amq.direct/requests", b"ping", reply_to=address)
        (request,) = await server.take()
        await server.publish(request["reply-to"], b"pong")
        assert await client.bodies(1) == [b"pong"]


@with_stomp
async def test_the_address_names_a_queue_until_its_exchange_is_declared(cluster):
    client, early = await cluster.connect(), await cluster.connect()
    address = "/exchange/later/key"
    await client.publish(address, b"before")
    await early.subscribe(address, "client")
    assert await early.bodies(1) == [b"before"]
    (setting,) = await cluster.ignored(queue=address)
    assert "does not exist" in setting
    config = {"type": routing.EXCHANGE_TYPE_DIRECT}
    request = routing.DeclareExchangeRequest(name="later", config=config)
    await cluster.nodes[1].services.api.routing.declare_exchange(request, native())
    assert "has been declared" in await early.closing()
    await client.subscribe(address)
    await client.publish(address, b"after")
    assert sorted(await client.bodies(2)) == [b"after", b"before"]


@with_stomp(auth=AuthMode.REQUIRED)
async def test_rights_apply_to_the_exchange_and_to_named_queues(cluster):
    users = Secured(cluster)

    async def connect(name, *rights):
        await users.user(name, *rights)
        return await cluster.connect(login=name, passcode=users.tokens[name].secret)

    reader = await connect("reader", "consume default/amq.direct", "consume default/t")
    writer = await connect("writer", "produce default/amq.direct")
    await reader.subscribe("/exchange/amq.direct/k")
    await writer.publish("/exchange/amq.direct/k", b"allowed")
    assert await reader.bodies(1) == [b"allowed"]
    for address in ("/exchange/amq.direct/k", "/exchange/missing/k", "/amq/queue/q"):
        with pytest.raises(StompFailure, match="produce"):
            await reader.publish(address, b"denied")
        with pytest.raises(StompFailure, match="consume"):
            await writer.subscribe(address)
    with pytest.raises(StompFailure, match="admin"):
        await reader.subscribe("/exchange/amq.direct/k", x_queue_name="q")
    assert len(queues(cluster)) == 1

    await users.topic("t")
    for address in ("/exchange/amq.fanout/k", "/amq/queue/t", "own, /amq/queue/t"):
        with pytest.raises(StompFailure, match="reply-to"):
            await writer.publish("/exchange/amq.direct/k", b"denied", reply_to=address)
    await users.grant("reader", "produce default/amq.fanout")
    await reader.subscribe("/topic/t", x_dead_letter_exchange="amq.fanout", **DURABLE)
    assert await cluster.ignored(root) == ["x-dead-letter-exchange"]
    reader.send("SEND", b"denied", destination="/exchange/amq.direct/k")
    assert "produce" in await reader.closing()
