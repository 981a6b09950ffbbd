"""Stands in for the connections and consumers of a protocol adapter."""

import asyncio
from math import inf

from node.delivery.push.source import Disposition
from node.messaging.queues.transient.budget import TransientBudget
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of


class RecordingReceiver:
    def __init__(self, *, prefetch=inf, is_auto_ack=False, priority=0):
        self.prefetch = prefetch
        self.is_auto_ack = is_auto_ack
        self.priority = priority
        self.messages = []
        self.unsettled = []
        self.cancellation = None

    @classmethod
    async def of(cls, queue, *, is_exclusive=False, **options):
        receiver = cls(**options)
        receiver.queue = queue
        await queue.attach(receiver, is_exclusive=is_exclusive)
        queue.wake(receiver)
        return receiver

    @property
    def values(self):
        return [message.record.value for message in self.messages]

    def room(self):
        return self.prefetch - len(self.unsettled)

    def deliver(self, message):
        assert self.room() > 0
        self.messages.append(message)
        if not self.is_auto_ack:
            self.unsettled.append(message.receipt)

    def cancelled(self, why):
        self.cancellation = why.reason

    def settle(self, disposition=Disposition.ACKNOWLEDGE):
        receipts, self.unsettled = self.unsettled, []
        self.queue.settle(receipts, disposition)
        self.queue.wake(self)


class OwningConnection:
    def __init__(self, cluster, node_id, context=ANYONE):
        self.api = api_of(cluster, node_id).queues
        self.context = context
        self.lost = []
        self.owner = self.api.new_owner(lambda why: self.lost.append(why.split("'")[1]))

    async def declare(self, name, **config):
        """Returns the queue's storage."""
        request = DeclareQueueRequest(name=name, config=config)
        await self.api.declare_queue(request, self.context, self.owner)
        return await self.find(name)

    async def find(self, name):
        queue = await self.api.open(name, self.context, self.owner)
        return queue and queue.source(0)


def service_of(cluster, node_id):
    return api_of(cluster, node_id).queues._service.transient


def leave_no_space(cluster, node_id):
    """Makes a node's transient queues refuse every message, for lack of memory and of disk."""
    service = service_of(cluster, node_id)
    service.budget = TransientBudget(service.counters, queue_bytes_max=0)
    service.spill.queue_bytes_max = 0


def send(cluster, node_id, name, value):
    """Returns a future of the reason for a refusal, or of None."""
    service, outcome = service_of(cluster, node_id), asyncio.get_running_loop().create_future()
    service.submit(
        service.find("default", name),
        Record(value=value).SerializeToString(),
        lambda refused: outcome.set_result(refused and refused.reason),
    )
    return outcome


def names_in_catalog(cluster, node_id=1):
    return [target.name for target in service_of(cluster, node_id).directory.all()]


def controller_leader(cluster):
    return next(filter(None, (broker.controller.leader_node for broker in cluster.brokers())))


def now():
    return asyncio.get_running_loop().time()
