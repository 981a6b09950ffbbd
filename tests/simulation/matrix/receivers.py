"""Consumes and browses through each protocol.

`receive` returns the texts that a consumer gets within a moment. It holds those messages, and at
most `window` of them, until `acknowledge`.
"""

import asyncio

from node.api.context import RequestContext
from node.api.records import decode_delivery
from node.protocols.activemq.openwire.commands import AckType, TextMessage, WireQueue
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.amqp10.client import address_of
from tests.simulation.openwire.client import text_of

MOMENT_S = 0.3


class Receiver:
    def __init__(self, clients, queue, *, selector="", window=10):
        self.clients, self.queue, self.selector, self.window = clients, queue, selector, window
        self.name = f"consumer-{next(clients.numbers)}"
        self.held = []

    async def __aenter__(self):
        await self._open()
        return self

    async def __aexit__(self, *_):
        await self._close()

    async def receive(self):
        await asyncio.sleep(MOMENT_S)
        arrived = await self._take(self.window - len(self.held))
        self.held += [handle for _, handle in arrived]
        return [text for text, _ in arrived]

    async def acknowledge(self):
        held, self.held = self.held, []
        for handle in held:
            await self._acknowledge(handle)

    async def drain(self):
        texts = []
        while arrived := await self.receive():
            texts += arrived
            await self.acknowledge()
        return texts

    async def _open(self):
        """A consumer that pulls has nothing to open or to close."""

    _close = _open


class Native(Receiver):
    async def _take(self, count):
        request = pb.PullRequest(
            topic=self.queue.topic,
            subscription=self.queue.subscription,
            session_id=self.name,
            request_id=str(next(self.clients.numbers)),
            max_records=count,
            lease_ms=30_000,
            wait_ms=100,
            selector=self.selector,
        )
        response = await self.clients.api.receive(request, RequestContext()) if count else None
        return [
            (one.record.value.decode(), (delivery.lease_id, one.offset))
            for delivery in (response.deliveries if response else ())
            for one in decode_delivery(delivery)
        ]

    async def _acknowledge(self, handle):
        lease_id, offset = handle
        request = pb.AckRequest(topic=self.queue.topic, subscription=self.queue.subscription)
        ranges = [{"first": offset, "last": offset}]
        request.settlements.add(lease_id=lease_id, ranges=ranges, ack={})
        await self.clients.api.settle(request, RequestContext())


class Amqp(Receiver):
    async def _open(self):
        self.channel = await self.clients.cluster.channel()
        await self.channel.call(m.BasicQos(prefetch_count=self.window))
        await self.channel.consume(self.queue.name)

    async def _take(self, _count):
        arrived = await self.channel.take(len(self.channel.pending()))
        return [(one.body.decode(), one.delivery_tag) for one in arrived]

    async def _acknowledge(self, tag):
        self.channel.ack(tag)

    async def _close(self):
        await self.channel.client.close()


class Amqp10(Receiver):
    async def _open(self):
        session = await self.clients.cluster.session()
        self.link = await session.receiver(address_of(self.queue.name), self.window)

    async def _take(self, _count):
        arrived = await self.link.take(len(self.link.deliveries))
        return [(one.content.decode(), one) for one in arrived]

    async def _acknowledge(self, delivery):
        self.link.settle(delivery)
        self.link.flow(self.link.credit + 1)

    async def _close(self):
        await self.link.client.close()


class Sqs(Receiver):
    async def _take(self, count):
        arrived = await self.clients.sqs.receive(self.queue.name, count) if count else []
        return [(one["Body"], one) for one in arrived]

    async def _acknowledge(self, message):
        await self.clients.sqs.delete(self.queue.name, message)


class Stomp(Receiver):
    async def _open(self, **headers):
        self.client = await self.clients.new_stomp()
        await self.client.subscribe(
            f"/queue/{self.queue.name}",
            "client-individual",
            selector=self.selector or None,
            activemq={"prefetchSize": self.window},
            **headers,
        )

    async def _take(self, _count):
        arrived = await self.client.take_within(0)
        return [(one.body.decode(), one) for one in arrived if one.headers.get("browser") != "end"]

    async def _acknowledge(self, message):
        await self.client.ack(message)

    async def _close(self):
        await self.client.call("DISCONNECT")


class OpenWire(Receiver):
    async def _open(self, **fields):
        self.client = await self.clients.new_jms()
        self.consumer = await self.client.consume(
            WireQueue(self.queue.name), self.window, selector=self.selector or None, **fields
        )

    async def _take(self, _count):
        arrived = await self.consumer.take(len(self.consumer.dispatches))
        return [(dispatched_text(one), one) for one in arrived if one.message is not None]

    async def _acknowledge(self, dispatch):
        self.consumer.ack([dispatch], AckType.INDIVIDUAL)

    async def _close(self):
        await self.client.close()


def dispatched_text(dispatch):
    is_text = isinstance(dispatch.message, TextMessage)
    return text_of(dispatch) if is_text else bytes(dispatch.message.content).decode()


class Redis(Receiver):
    async def _take(self, count):
        group = "GROUP", self.queue.subscription, self.name, "COUNT", count
        command = "XREADGROUP", *group, "STREAMS", self.queue.topic, ">"
        streams = await self.clients.redis.call(*command) if count else None
        return [
            (fields[fields.index(b"value") + 1].decode(), entry_id)
            for _, entries in streams or ()
            for entry_id, fields in entries
        ]

    async def _acknowledge(self, entry_id):
        command = "XACK", self.queue.topic, self.queue.subscription, entry_id
        assert await self.clients.redis.call(*command) == 1


class NativeBrowser(Receiver):
    async def _take(self, _count):
        request = admin.BrowseRecordsRequest(
            topic=self.queue.topic, subscription=self.queue.subscription, selector=self.selector
        )
        response = await self.clients.api.admin.browse_records(request, RequestContext())
        return [(one.record.value.decode(), None) for one in response.records]


class StompBrowser(Stomp):
    async def _open(self):
        await super()._open(browser="true")


class OpenWireBrowser(OpenWire):
    async def _open(self):
        await super()._open(is_browser=True)


SELECTING = (Native, Stomp, OpenWire)
RECEIVERS = (*SELECTING, Amqp, Amqp10, Sqs, Redis)
BROWSERS = (NativeBrowser, StompBrowser, OpenWireBrowser)
