"""Connects the simulations' client to a real broker, and reports what each step observes."""

import asyncio

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.sections import Header, Section
from tests.simulation.amqp10.client import Amqp10Client, Ended
from tests.simulation.amqp10.management import Management

_NODE_FIELDS = ("leader", "replicas")
_PHRASES = (
    "no queue '",
    "in vhost '",
    "inequivalent arg",
    "cannot obtain exclusive access to locked queue",
    "the exclusive property value does not match that of the original declaration",
)


class SocketClient(Amqp10Client, asyncio.Protocol):
    def __init__(self):
        self._unframed = b""
        super().__init__(None, None)

    def attach(self, server, peer):
        self.is_closed = False

    def connection_made(self, transport):
        self.socket = transport

    def connection_lost(self, error):
        self.lost()

    def write(self, data):
        if not self.socket.is_closing():
            self.socket.write(data)

    def data_received(self, data):
        data = self._unframed + data
        while len(data) >= 8:
            size = 8 if data.startswith(b"AMQP") else int.from_bytes(data[:4])
            if len(data) < size:
                break
            self.incoming(data[:size])
            data = data[size:]
        self._unframed = data


class Probe:
    """A step is a tuple of the name of a method and its arguments."""

    @classmethod
    async def connect(cls, endpoint, vhost=None, user="guest", password="guest"):
        self = cls()
        host, port = endpoint.split(":")
        _, self.client = await asyncio.get_running_loop().create_connection(
            SocketClient, host, port
        )
        await self.client.open(user=user, password=password, vhost=vhost)
        self.management = await Management.on(await self.client.session())
        self.session = await self.client.session()
        return self

    async def run(self, step):
        if self.session.ended:
            self.session = await self.client.session()
        try:
            return await getattr(self, step[0])(*step[1:])
        except Ended as ended:
            return ended.scope, ended.condition

    async def call(self, method, path, body=None):
        """Leaves out explanations and the names of nodes, but not the types of fields."""
        status, answer = await self.management.call(method, path, body)
        if isinstance(answer, dict):
            return status, {
                name: (type(value), None if name in _NODE_FIELDS else value)
                for name, value in answer.items()
            }
        if isinstance(answer, list):
            return status, sorted((sorted(one["arguments"].items()), sorted(one)) for one in answer)
        return status

    async def phrases(self, method, path, body=None):
        status, explanation = await self.management.call(method, path, body)
        return status, [one for one in _PHRASES if one in explanation]

    async def unbind(self, query):
        bindings = await self.management.ok("GET", f"/bindings?{query}")
        return [await self.call("DELETE", one["location"]) for one in bindings]

    async def send(self, address, body=b"", parts=None, deleting=None):
        sender = await self.session.sender(address)
        if deleting:
            await self.management.ok("DELETE", deleting)
        outcome = await sender.send(body, header=Header(durable=True), **parts or {})
        if deleting:
            await sender.failure()
        await sender.detach()
        return outcome.NAME

    async def receive(
        self,
        source,
        outcomes=(p.ACCEPTED,),
        fields=("bare", "x-exchange", "x-routing-key"),
        properties=None,
    ):
        """Settles one message with each outcome, or leaves it unsettled for None."""
        receiver = await self.session.receiver(source, properties=properties or {})
        deliveries = await receiver.drain(len(outcomes))
        for delivery, outcome in zip(deliveries, outcomes, strict=False):
            if outcome is not None:
                receiver.settle(delivery, outcome)
        await receiver.echo(0)
        await receiver.detach()
        return [[_field(one, name) for name in fields] for one in deliveries]

    async def namesakes(self, address):
        senders = [await self.session.sender(address, name="same") for _ in range(2)]
        return [await sender.send() for sender in senders]

    async def reply(self, source):
        """Sends a message to a dynamic source."""
        receiver = await self.session.receiver(source, snd_settle_mode=p.SENDS_SETTLED)
        await receiver.echo(1)
        answer = receiver.reply.source
        outcome = await self.send(None, b"reply", {"to": answer.address})
        (delivery,) = await receiver.take()
        await receiver.detach()
        return outcome, delivery.body, answer.expiry_policy, answer.capabilities


def _field(delivery, name):
    message = delivery.message
    if name == "bare":
        start = min(at for kind, (at, _) in message.spans.items() if kind >= Section.PROPERTIES)
        return delivery.payload[start:]
    return message.annotations.get(name) if name.startswith("x-") else getattr(message.header, name)
