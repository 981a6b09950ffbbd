"""Runs the destination model on simulated nodes, without a wire protocol."""

import asyncio
import itertools
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from cluster.tasks import TaskGroup
from node.api.context import RequestContext
from node.protocols.activemq.destinations.destination import parse_destination
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.feeds import SubscribeOptions
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.service import Destinations
from node.store.metadata.listing import topic_names
from quorumq.v1.queues_pb2 import GetQueueRequest
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.harness import simulated
from tests.simulation.protocol_servers import ProtocolNode, server_parts

DLQ = "ActiveMQ.DLQ"


class Received(NamedTuple):
    message: Message
    tag: int
    redeliveries: int


class Consumer:
    """Implements `Receiver`. `credit` is how many more messages it accepts."""

    subscription = error = None

    def __init__(self, cluster, credit):
        self.cluster = cluster
        self.credit = credit
        self.received = []
        self.is_browsed = False

    def room(self):
        return self.credit

    def deliver(self, message, tag, redeliveries):
        assert self.credit > 0
        self.credit -= 1
        self.received.append(Received(message, tag, redeliveries))

    def browsed(self):
        self.is_browsed = True

    def ended(self, error):
        self.error = error

    def allow(self, credit):
        self.credit = credit
        self.subscription.wake()

    async def take(self, count=1, *, within_s=60.0):
        await self.cluster.until(
            lambda: len(self.received) >= count, f"{count} messages", within_s=within_s
        )
        taken, self.received = self.received[:count], self.received[count:]
        return taken

    async def bodies(self, count):
        """Returns and acknowledges exactly this many messages, and checks that no more follow."""
        taken = await self.take(count)
        for one in taken:
            self.subscription.settle(one.tag)
        await asyncio.sleep(0.5)
        assert self.received == []
        return [one.message.body.decode() for one in taken]


class Connection:
    """Plays the part of an adapter. Destinations are URIs, or the names of queues."""

    def __init__(self, node, connection_id, new_context):
        self.cluster = node.cluster
        self.id = connection_id
        self.lost = []
        self.client = node.destinations.connect(connection_id, new_context, self.lost.append)
        self._numbers = itertools.count(1)

    def message(self, to, body, **fields):
        fields.setdefault("message_id", f"{self.id}:1:1:{next(self._numbers)}")
        body = body.encode() if isinstance(body, str) else body
        return Message(parse_destination(to), body, **fields)

    async def send(self, to, *bodies, transaction=None, may_be_repeated=False, **fields):
        """Pipelines the messages, and raises the first failure."""
        outcomes = []
        for body in bodies:
            message = self.message(to, body, **fields)
            waiting = self.client.send(
                message, outcomes.append, transaction=transaction, may_be_repeated=may_be_repeated
            )
            if waiting is not None:
                await waiting
        await self.flush()
        assert len(outcomes) == len(bodies)
        for failure in filter(None, outcomes):
            raise failure

    async def flush(self):
        if (waiting := self.client.flush()) is not None:
            await waiting

    async def subscribe(self, to, *, credit=1 << 30, **options):
        consumer = Consumer(self.cluster, credit)
        wanted = SubscribeOptions(destination=parse_destination(to), **options)
        consumer.subscription = await self.client.subscribe(wanted, consumer)
        consumer.subscription.wake()
        return consumer


class DestinationNode(ProtocolNode):
    tasks = None

    def _serve_clients(self, broker):
        super()._serve_clients(broker)
        self.tasks = TaskGroup("destinations", on_failure=self.cluster.task_failed)
        self.destinations = Destinations(server_parts(self, broker), self.tasks)

    async def _end(self, broker):
        tasks, self.tasks = self.tasks, None
        if tasks is not None:
            await tasks.cancel_and_wait()
        await super()._end(broker)


class DestinationCluster(AmqpCluster):
    node_type = DestinationNode

    def __init__(self, random, **options):
        super().__init__(random, **options)
        self._ids = itertools.count(1)

    def jms(self, node_id=1, *, connection_id=None, context=RequestContext):
        connection_id = connection_id or f"ID:client-{next(self._ids)}"
        return Connection(self.nodes[node_id], connection_id, context)

    async def named(self, client_id, node_id=1, **options):
        connection = self.jms(node_id, **options)
        await connection.client.claim_client_id(client_id)
        return connection

    def api(self, node_id=1):
        return self.nodes[node_id].services.api

    async def queue(self, name, node_id=1):
        request = GetQueueRequest(name=name)
        return (await self.api(node_id).queues.get_queue(request, RequestContext())).queue

    def topic_names(self):
        return list(topic_names(self.brokers()[0].catalog))

    def now_ms(self):
        return self.api().wall_ms()


@contextmanager
def fails(problem, match=""):
    with pytest.raises(DestinationError, match=match or None) as caught:
        yield
    assert caught.value.problem is problem, caught.value


with_destinations = simulated(kind=DestinationCluster, nodes=1)
