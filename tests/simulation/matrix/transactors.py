"""Sends messages and runs a consuming transaction through each protocol that has both."""

import asyncio
from contextlib import contextmanager

from node.protocols.activemq.openwire.commands import WireQueue
from node.protocols.amqp import methods as m
from node.protocols.amqp10 import performatives as p
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.amqp10.client import Transaction, address_of
from tests.simulation.api.adapters import ANYONE
from tests.simulation.openwire.client import Thrown
from tests.simulation.stomp.client import StompFailure

LARGE = "x" * 2_000  # `limit_size` rules it out.


async def limit_size(clients, queue):
    request = admin.AlterTopicRequest(name=queue, config={"record_bytes_max": 1_024})
    await clients.api.admin.alter_topic(request, ANYONE)


class Failed(Exception):
    """Has the text with which the broker has refused a message or a commit."""


@contextmanager
def _as_failed(kind):
    try:
        yield
    except kind as error:
        raise Failed(str(error)) from error


class Transactor:
    """Has one connection. A message goes to a `queue`, or to an `exchange` with the key `key`."""

    def __init__(self, clients):
        self.clients = clients
        self.transaction = None
        self.is_in_memory = False

    @classmethod
    async def connect(cls, clients):
        transactor = cls(clients)
        await transactor.open()
        return transactor

    @classmethod
    async def with_job(cls, clients, *, is_in_memory=False):
        """Adds a message to the queue `in`, or to an exclusive queue or a topic subscription in the
        node's memory. Then it begins a transaction that acknowledges the first message there,
        whose encoded body becomes `job`."""
        transactor = await cls.connect(clients)
        transactor.is_in_memory = is_in_memory
        await transactor.take_job()
        return transactor

    async def has_job_back(self):
        await asyncio.sleep(1)
        if self.is_in_memory:
            return await self.receives_again()
        await self.close()
        await asyncio.sleep(1)
        return await self.clients.amqp.count("in") == 1

    def address_of_both(self, *_queues):
        return {"exchange": "amq.fanout"}

    def refusal_of(self, queue):
        return f"{queue}' refused"


class Amqp(Transactor):
    async def open(self):
        self.channel = await confirming(self.clients.cluster)

    async def take_job(self):
        await self.channel.declare("in", exclusive=self.is_in_memory)
        await self.send("job", queue="in")
        self.channel = await self.channel.client.channel()
        self.transaction = await self.channel.call(m.TxSelect())
        delivery = await self.channel.get("in")
        self.job = delivery.body
        self.channel.ack(delivery.delivery_tag)

    async def send(self, text, *, queue="key", exchange=""):
        self.channel.publish(queue, text.encode(), exchange=exchange)
        if self.transaction is not None:
            await self.channel.count("in")  # The answer shows that the message has been routed.
        elif await confirmed(self.channel, 1) != [True]:
            raise Failed("basic.nack")

    async def commit(self):
        with _as_failed(ClosedByServer):
            await self.channel.call(m.TxCommit())

    async def receives_again(self):
        return await (await self.channel.client.channel()).get("in") is not None

    async def close(self):
        await self.channel.client.close()

    def refusal_of(self, _queue):
        return "basic.nack"  # It has no text.


class Amqp10(Transactor):
    """Uses RabbitMQ's addresses."""

    async def open(self):
        self.session = await self.clients.cluster.session()

    async def take_job(self):
        if self.is_in_memory:
            self.receiver = await self.session.receiver(p.Source(dynamic=True), 9)
            sender = await self.session.sender(self.receiver.reply.source.address)
            await sender.send("job")
        else:
            await self.clients.amqp.declare("in")
            await self.send("job", queue="in")
            self.receiver = await self.session.receiver(self.address("in", ""), 9)
        self.transaction = await Transaction.begin(self.session)
        (delivery,) = await self.receiver.take()
        self.job = delivery.payload
        self.receiver.settle(delivery, self.transaction.accepted)

    def address(self, queue, exchange):
        return address_of(queue, exchange)

    async def send(self, text, *, queue="key", exchange=""):
        sender = await self.session.sender(self.address(queue, exchange))
        state = self.transaction and self.transaction.sending
        self._check(await sender.send(text, state=state))

    async def commit(self):
        self._check(await self.transaction.end())

    def _check(self, outcome):
        if isinstance(outcome, p.Rejected):
            raise Failed(outcome.error.description)

    async def receives_again(self):
        return bool(await self.receiver.drain(9))

    async def close(self):
        await self.session.client.close()


class Amqp10Jms(Amqp10):
    """Uses ActiveMQ's addresses, as Qpid JMS does."""

    def address(self, queue, _exchange):
        return queue

    def address_of_both(self, *queues):
        return {"queue": ",".join(queues)}


class Jms(Transactor):
    async def open(self):
        self.client = await self.clients.new_jms()

    async def take_job(self):
        source = await self.client.temporary() if self.is_in_memory else WireQueue("in")
        self.consumer = await self.client.consume(source)
        await self.client.send(source, "job")
        self.transaction, _ = self.client.begin()
        dispatch = await self.consumer.receive()
        self.job = dispatch.message.content
        self.consumer.ack([dispatch], transaction=self.transaction)

    async def send(self, text, *, queue):
        with _as_failed(Thrown):
            await self.client.send(WireQueue(queue), text, transaction=self.transaction)

    async def commit(self):
        with _as_failed(Thrown):
            await self.client.commit(self.transaction)

    async def receives_again(self):
        return bool(await self.consumer.rest())

    async def close(self):
        self.client.drop()  # The broker has closed it already if a commit has failed.

    def address_of_both(self, *queues):
        return {"queue": ",".join(queues)}


class Stomp(Transactor):
    async def open(self):
        self.client = await self.clients.new_stomp()

    async def take_job(self):
        source = "/topic/in" if self.is_in_memory else "/queue/in"
        await self.client.subscribe(source, "client")
        await self.client.publish(source, b"job")
        self.transaction = "t"
        await self.client.call("BEGIN", transaction="t")
        (message,) = await self.client.take()
        self.job = message.body
        await self.client.ack(message, transaction="t")

    async def send(self, text, *, queue="", exchange=""):
        destination = f"/exchange/{exchange}/key" if exchange else f"/queue/{queue}"
        with _as_failed(StompFailure):
            await self.client.publish(destination, text.encode(), transaction=self.transaction)

    async def commit(self):
        with _as_failed(StompFailure):
            await self.client.call("COMMIT", transaction="t")

    async def receives_again(self):
        """A failed commit closes the connection, which ends a subscription in memory."""
        return self.client.is_closed

    async def close(self):
        self.client.drop()
