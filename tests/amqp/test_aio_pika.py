"""Uses aio-pika, including its patterns and its recovery, across nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import aio_pika
import pytest
import pytest_asyncio
from aio_pika import Message
from aio_pika.abc import AbstractChannel
from aio_pika.exceptions import DeliveryError
from aio_pika.patterns import JsonRPC

from tests.amqp.test_pika import KEYS, ROUTES
from tests.tiers import tiered


@pytest_asyncio.fixture(loop_scope="session")
async def channels(urls) -> AsyncIterator[list[AbstractChannel]]:
    """A channel to each node. aio-pika enables confirms by default."""
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(await aio_pika.connect(u)) for u in urls]
        yield [await connection.channel(on_return_raises=True) for connection in connections]


async def inbox_of(queue, *, no_ack: bool = True) -> asyncio.Queue:
    inbox = asyncio.Queue()
    await queue.consume(inbox.put, no_ack=no_ack)
    return inbox


async def test_workers_share_confirmed_messages(channels, name) -> None:
    sender, *workers = channels
    await sender.declare_queue(name, durable=True)
    bodies = [b"%d" % number for number in range(300)]
    await asyncio.gather(*(sender.default_exchange.publish(Message(b), name) for b in bodies))
    inbox = asyncio.Queue()
    for worker in workers:
        await worker.set_qos(prefetch_count=10)
        await (await worker.get_queue(name)).consume(inbox.put)
    messages = [await inbox.get() for _ in range(20)]
    assert len({message.consumer_tag for message in messages}) == 2
    for index in range(len(bodies)):
        await messages[index].ack()
        if len(messages) < len(bodies):
            messages.append(await inbox.get())
    assert sorted(message.body for message in messages) == sorted(bodies)
    with pytest.raises(DeliveryError, match="NO_ROUTE"):
        await sender.default_exchange.publish(Message(b""), f"{name}-missing")


@pytest.mark.parametrize("kind", ROUTES)
async def test_an_exchange_routes_to_queues_on_other_nodes(channels, name, kind) -> None:
    sender, *receivers = channels
    exchange = await sender.declare_exchange(name, kind)
    inboxes = []
    for receiver, pattern in zip(receivers, ROUTES[kind], strict=True):
        queue = await receiver.declare_queue(exclusive=True)
        for key in (pattern, "end"):
            await queue.bind(name, key)
        inboxes.append(await inbox_of(queue))
    for key in (*KEYS, "end"):
        await exchange.publish(Message(b""), key, mandatory=False)
    for inbox, keys in zip(inboxes, ROUTES[kind].values(), strict=True):
        assert [(await inbox.get()).routing_key for _ in range(len(keys) + 1)] == [*keys, "end"]


async def test_the_rpc_pattern_returns_results(channels, name) -> None:
    async def double(*, number: int) -> int:
        return 2 * number

    caller, server = [await JsonRPC.create(channel) for channel in channels[:2]]
    await server.register(name, double, auto_delete=True)
    calls = [caller.call(name, {"number": number}) for number in range(20)]
    assert await asyncio.gather(*calls) == list(range(0, 40, 2))
    for rpc in (caller, server):
        await rpc.close()


async def test_a_direct_reply_reaches_the_caller(channels, name) -> None:
    caller, server, _ = channels
    requests = await inbox_of(await server.declare_queue(name, durable=True))
    replies = await inbox_of(await caller.get_queue("amq.rabbitmq.reply-to"))
    await caller.default_exchange.publish(Message(b"?", reply_to="amq.rabbitmq.reply-to"), name)
    await server.default_exchange.publish(Message(b"!"), (await requests.get()).reply_to)
    assert (await replies.get()).body == b"!"


async def test_a_robust_connection_recovers_after_its_node_restarts(cluster, urls, name) -> None:
    async with (
        await aio_pika.connect(urls[0]) as sending,
        await aio_pika.connect_robust(urls[2], reconnect_interval=0.2) as receiving,
    ):
        exchange = await (await sending.channel()).declare_exchange(name, "fanout")
        channel = await receiving.channel()
        inboxes = []
        for suffix, options in (("shared", {"durable": True}), ("own", {"exclusive": True})):
            queue = await channel.declare_queue(f"{name}-{suffix}", **options)
            await queue.bind(name)
            inboxes.append(await inbox_of(queue, no_ack=False))
        await exchange.publish(Message(b"held"), "")
        assert [(await inbox.get()).body for inbox in inboxes] == [b"held", b"held"]
        recovered = asyncio.Event()
        receiving.reconnect_callbacks.add(lambda *_: recovered.set())
        assert await cluster.stop_node(3) == 0
        await cluster.restart(3)
        await recovered.wait()
        again = await inboxes[0].get()
        assert (again.body, again.redelivered) == (b"held", True)
        await exchange.publish(Message(b"new"), "")
        assert [(await inbox.get()).body for inbox in inboxes] == [b"new", b"new"]


@pytest.mark.parametrize("no_ack", tiered([False, True]))
@pytest.mark.parametrize("count", [1, 3_000])
async def test_a_queue_can_be_deleted_as_soon_as_it_is_consumed(channels, name, count, no_ack):
    """aio-pika deletes with `if_empty` by default, while acknowledgements are still in flight."""
    for channel in channels:
        queue = await channel.declare_queue(name, durable=True)
        publish = channel.default_exchange.publish
        await asyncio.gather(*(publish(Message(b"job"), name) for _ in range(count)))
        inbox = asyncio.Queue()
        tag = await queue.consume(inbox.put, no_ack=no_ack)
        for _ in range(count):
            message = await inbox.get()
            if not no_ack:
                await message.ack()
        await queue.cancel(tag)
        assert (await queue.delete()).message_count == 0
