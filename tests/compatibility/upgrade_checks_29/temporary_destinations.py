"""Replies reach a JMS temporary destination once from every node, until the destination ends.

An old node knows a temporary destination only from the catalog, and refuses an announcement.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from uuid import uuid4

import pytest

from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from node.protocols.activemq.openwire import commands as c
from quorumq import Client
from tests.integration.ports.wires import Wire
from tests.integration.watching import until_none
from tests.simulation.openwire.client import JmsClient, JmsConsumer, Thrown, text_of

_REQUESTS = c.WireQueue("temporary.requests")
_DELETED = "InvalidDestinationException"


@asynccontextmanager
async def _connected(node: LocalNode) -> AsyncIterator[JmsClient]:
    with closing(Wire(node.openwire_endpoint, None)) as wire:
        client = JmsClient(f"ID:{uuid4().hex}-1-1700000000000-1:1")
        client.attach(wire, ("127.0.0.1", wire.port))
        await client.open()
        yield client
        await client.close()


@asynccontextmanager
async def _connected_to_all(cluster: LocalCluster) -> AsyncIterator[list[JmsClient]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(_connected(one)) for one in cluster.nodes.values()]


async def _request(replies: JmsConsumer, responder: JmsClient) -> None:
    """The reply has two parts, so that a repetition of the first shows without a wait."""
    key = uuid4().hex
    requests = await responder.consume(_REQUESTS)
    await replies.client.send(_REQUESTS, key, reply_to=replies.info.destination)
    request = await requests.receive()
    assert text_of(request) == key
    for text in key, "end":
        await responder.send(request.message.reply_to, text)
    requests.ack([request])
    requests.close(request)
    await responder.sync()
    parts = await replies.take(2)
    assert list(map(text_of, parts)) == [key, "end"]
    replies.ack(parts)


async def _request_between_all_nodes(cluster: LocalCluster) -> None:
    """Uses a new destination for each request, as Spring's JmsTemplate does."""
    async with _connected_to_all(cluster) as clients:
        for kind in c.WireTempQueue, c.WireTempTopic:
            for requester in clients:
                for responder in clients:
                    destination = await requester.temporary(kind)
                    replies = await requester.consume(destination)
                    await _request(replies, responder)
                    replies.close()
                    await requester.delete(destination)
                    assert not replies.dispatches
                    with pytest.raises(Thrown, match=_DELETED):
                        await responder.send(destination, "late")


async def _accepts(sender: JmsClient, destination: c.WireTempQueue) -> bool:
    try:
        await sender.send(destination, "late")
    except Thrown as thrown:
        if _DELETED not in str(thrown):
            raise
        return False
    return True


@asynccontextmanager
async def _lasting_queue(cluster: LocalCluster, node_id: int) -> AsyncIterator[None]:
    """Keeps a temporary queue with one message on this node, while other nodes are upgraded."""
    async with _connected(cluster.nodes[node_id]) as requester:
        destination = await requester.temporary()
        async with _connected(cluster.nodes[2]) as sender:
            await sender.send(destination, "early")
        yield
        replies = await requester.consume(destination)
        early = await replies.receive()
        assert text_of(early) == "early"
        replies.ack([early])
        async with _connected_to_all(cluster) as responders:
            for responder in responders:
                await _request(replies, responder)
    async with _connected_to_all(cluster) as senders:
        for sender in senders:
            await until_none(partial(_accepts, sender, destination))


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    async with _lasting_queue(cluster, 3):
        yield
    await _request_between_all_nodes(cluster)
    async with _lasting_queue(cluster, 1):
        yield
    await _request_between_all_nodes(cluster)
