"""Tests that no single request stops a server that acknowledges and replies in one transaction."""

import asyncio
from contextlib import suppress

import pytest

import quorumq
from node.protocols.activemq.openwire.commands import WireTempQueue
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from quorumq.errors import TransactionAborted
from tests.simulation.amqp import streams
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp.publishers import confirmed
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.transactors import (
    LARGE,
    Amqp,
    Amqp10,
    Amqp10Jms,
    Failed,
    Jms,
    Stomp,
    limit_size,
)

pytestmark = pytest.mark.longer

GONE = "ID:host-1-1700000000000-1:9:1"


def asking(reply_to):
    return join_properties({BasicProperty.REPLY_TO: reply_to.encode()})


async def request(clients, reply_to="left", queue="in", body=b"request"):
    clients.amqp.publish(queue, body, properties=asking(reply_to))
    assert await confirmed(clients.amqp, 1) == [True]


def connect(cluster):
    return quorumq.connect([cluster.nodes[1].client_endpoint], channels=cluster.clients.channel)


async def transacted(clients):
    channel = await clients.amqp.client.channel()
    await channel.call(m.TxSelect())
    return channel


@pytest.mark.parametrize(
    ("protocol", "reply_to", "address"),
    [
        (Amqp, "left", {"queue": "left"}),
        (Amqp, "amq.direct/left", {"queue": "left", "exchange": "amq.direct"}),
        (Amqp, "direct://amq.direct/left", {"queue": "left", "exchange": "amq.direct"}),
        (Amqp, "/queues/left", {"queue": "left"}),
        (Amqp10, "key", {"exchange": "amq.direct"}),
        (Stomp, "key", {"exchange": "amq.direct"}),
    ],
)
@with_every_client
async def test_a_reply_needs_no_queue(clients, *, protocol, reply_to, address):
    await clients.amqp.declare("in")
    await request(clients, reply_to)
    server = await protocol.with_job(clients)
    await server.send("reply", **address)
    await server.commit()
    await server.close()
    assert b"request" not in (await protocol.with_job(clients)).job


@pytest.mark.parametrize("kind", ["exclusive", "stream", "redriven"])
@with_every_client
async def test_a_reply_is_recognized_whatever_its_request_came_from(clients, *, kind):
    if kind == "stream":
        await streams.declare(clients.amqp, "in")
    else:
        limit = {"x-delivery-limit": 0} if kind == "redriven" else {}
        await clients.amqp.declare("in", limit, exclusive=kind == "exclusive")
    await request(clients, body=bytes(4 << 20))
    if kind == "redriven":
        delivery = await clients.amqp.get("in")
        clients.amqp.send(m.BasicReject(delivery_tag=delivery.delivery_tag, requeue=True))
        await asyncio.sleep(1)
        async with connect(clients.cluster) as client:
            await client.admin.redrive("in", kept_by="queue")
    server = await transacted(clients)
    await server.call(m.BasicQos(prefetch_count=1))
    await server.consume("in", arguments={"x-stream-offset": "first"} if kind == "stream" else {})
    server.ack((await server.take())[0].delivery_tag)
    server.publish("left", b"reply", mandatory=True)
    await server.call(m.TxCommit())
    assert len(await server.take(1, m.BasicReturn)) == 1


@with_every_client
async def test_a_reply_queue_may_be_deleted_between_the_reply_and_its_commit(clients):
    await clients.amqp.declare("in")
    await clients.amqp.declare("left")
    await request(clients)
    server = await Amqp.with_job(clients)
    await server.send("reply", queue="left")
    await clients.amqp.call(m.QueueDelete(queue="left"))
    await server.commit()


@with_every_client
async def test_another_output_beside_a_reply_still_needs_its_queue(clients):
    await clients.amqp.declare("in")
    await request(clients)
    server = await Amqp.with_job(clients)
    await server.send("reply", queue="left")
    await server.send("result", queue="missing")
    with pytest.raises(Failed, match="there is no queue 'missing'"):
        await server.commit()


@pytest.mark.parametrize("protocol", [Jms, Stomp, Amqp10Jms])
@with_every_client
async def test_a_reply_to_a_deleted_temporary_queue_commits(clients, *, protocol):
    server = await protocol.with_job(clients)
    if protocol is Jms:
        await server.client.send(WireTempQueue(GONE), "reply", transaction=server.transaction)
    elif protocol is Stomp:
        await server.client.publish(f"/remote-temp-queue/{GONE}", b"reply", transaction="t")
    else:
        sender = await server.session.sender(None)
        await sender.send("reply", to=f"temp-queue://{GONE}", state=server.transaction.sending)
    await server.commit()
    assert not await server.has_job_back()


@pytest.mark.parametrize("kind", ["pulled", "consumed", "stream"])
@with_every_client
async def test_a_native_server_replies_to_a_requester_that_has_left(clients, *, kind):
    async with connect(clients.cluster) as client:
        await client.admin.create_topic("in", partitions=1)
        await client.admin.create_subscription(
            "in", "server", kind="stream" if kind == "stream" else "queue"
        )
        await client.send("in", b"request", headers={"reply-to": "left"})

        async def answer(record, queue):
            async with client.transaction() as tx:
                tx.ack(record)
                tx.publish("", b"reply", routing_key=queue)

        if kind == "pulled":
            (record,) = await client.pull("in", "server")
            with pytest.raises(TransactionAborted, match="there is no queue"):
                await answer(record, "missing")
            (record,) = await client.pull("in", "server", wait_ms=10_000)
            await answer(record, "left")
        else:
            async with client.consumer("in", "server") as consumer:
                await answer(await anext(aiter(consumer)), "left")


async def serve_one(clients, protocol, failing_output):
    """Runs a server for one job. Returns whether that was `first`, and whether it has committed."""
    server = await protocol.with_job(clients)
    is_first = b"first" in server.job
    is_committed = False
    with suppress(Failed):
        await server.send(LARGE, **failing_output if is_first else {"queue": "out"})
        await server.commit()
        is_committed = True
    await server.close()
    await asyncio.sleep(0.2)
    return is_first, is_committed


@pytest.mark.parametrize(
    ("protocol", "output"),
    [
        (Amqp, {"queue": "key"}),
        (Amqp10, {"exchange": "amq.direct"}),
        (Stomp, {"exchange": "amq.direct"}),
        *((protocol, {"queue": "narrow"}) for protocol in (Amqp, Amqp10, Amqp10Jms, Jms, Stomp)),
    ],
)
@with_every_client
async def test_a_job_that_cannot_commit_lets_others_pass_and_stays(clients, *, protocol, output):
    for queue in ("in", "out", "narrow"):
        await clients.amqp.declare(queue)
    await limit_size(clients, "narrow")
    await request(clients, body=b"first")
    outcomes = [await serve_one(clients, protocol, output) for _ in range(3)]
    assert outcomes == [(True, False), (True, False), (False, True)]

    await asyncio.sleep(5)
    assert await serve_one(clients, protocol, {"queue": "out"}) == (True, True)


@with_every_client
async def test_a_stomp_job_with_a_refused_frame_lets_others_pass(clients):
    await clients.amqp.declare("in")
    await request(clients, body=b"first")
    for _ in range(2):
        server = await Stomp.with_job(clients)
        assert server.job == b"first"
        server.client.request("SEND", destination="/queue/out", priority="high", transaction="t")
        with pytest.raises(Failed):
            await server.commit()
        await asyncio.sleep(0.2)
    assert (await Stomp.with_job(clients)).job == b"job"


async def work(clients, *, restart_s=0.0, batch=1):
    """Passes each job to the queue that its body names, and starts again after each error."""
    while True:
        server = await transacted(clients)
        await server.consume("in")
        with suppress(ClosedByServer):
            while True:
                deliveries = await server.take()
                await asyncio.sleep(0.05)
                while len(deliveries) < batch and server.pending():
                    deliveries += await server.take()
                for delivery in deliveries:
                    server.publish(delivery.body.decode(), b"result")
                    server.ack(delivery.delivery_tag)
                await server.call(m.TxCommit())
        await asyncio.sleep(restart_s)


async def until_it_has(clients, queue, count):
    async with asyncio.timeout(60):
        while await clients.amqp.count(queue) != count:  # noqa: ASYNC110
            await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("is_exclusive", "options"),
    [(True, {}), (False, {"restart_s": 5}), (False, {"batch": 10})],
    ids=["in memory", "slow restart", "batches"],
)
@with_every_client
async def test_all_other_jobs_are_done_and_the_failing_one_once_it_can(
    clients, *, is_exclusive, options
):
    await clients.amqp.declare("in", exclusive=is_exclusive)
    await clients.amqp.declare("out")
    for queue in (b"later", *[b"out"] * 5):
        await request(clients, body=queue)
    working = asyncio.ensure_future(work(clients, **options))
    await until_it_has(clients, "out", 5)
    await clients.amqp.declare("later")
    await until_it_has(clients, "later", 1)
    working.cancel()
    await asyncio.wait([working])


@with_every_client
async def test_a_full_queue_does_not_change_the_order_of_the_jobs(clients):
    await clients.amqp.declare("in")
    await clients.amqp.declare("full", {"x-max-length": 0, "x-overflow": "reject-publish"})
    await request(clients, body=b"first")
    for _ in range(4):
        assert await serve_one(clients, Amqp, {"queue": "full"}) == (True, False)
