"""Receives the messages of a queue as the consumers of protocol adapters do."""

import asyncio

from node.delivery.push.source import Disposition
from node.v1 import consume_pb2 as link_pb
from quorumq.v1.queues_pb2 import DeclareQueueRequest
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.transient.harness import OwningConnection, RecordingReceiver, service_of
from tests.unit.delivery.targeting_harness import colored


class Pushed:
    """Reaches the queue `q`, which is replicated or belongs to a connection of node 1."""

    def __init__(self, cluster, is_transient):
        self.cluster = cluster
        self.owner = OwningConnection(cluster, 1).owner if is_transient else None
        self.sent = 0

    async def declare(self, **config):
        request = DeclareQueueRequest(name="q", config=config)
        await api_of(self.cluster).queues.declare_queue(request, ANYONE, self.owner)

    async def send(self, color="red", count=1, **fields):
        for _ in range(count):
            record = colored(color, value=b"%d" % self.sent, **fields)
            self.sent += 1
            if self.owner is None:
                await api_of(self.cluster).publisher.publish("q", [record], ANYONE)
            else:
                service = service_of(self.cluster, 1)
                queue = service.find("default", "q")
                service.submit(queue, record.SerializeToString(), lambda _: None)
        await asyncio.sleep(0.3)

    async def consumer(self, prefetch=99, *, via=1, **options):
        api, receiver = api_of(self.cluster, via), RecordingReceiver(prefetch=prefetch)
        queue = await api.queues.open("q", ANYONE, self.owner)
        receiver.consumption = await api.consuming.consume(queue, receiver, ANYONE, **options)
        receiver.consumption.wake()
        await asyncio.sleep(0.3)
        return receiver


def numbers(receiver):
    return [int(value) for value in receiver.values]


async def settle(receiver, disposition=Disposition.ACKNOWLEDGE, **options):
    receipts, receiver.unsettled = receiver.unsettled, []
    receiver.consumption.source.settle(receipts, disposition, **options)
    receiver.consumption.wake()
    await receiver.consumption.source.flush()
    await asyncio.sleep(0.3)


@with_api(nodes=1).extend
async def with_queue(cluster, *, is_transient=False, **config):
    queue = Pushed(cluster, is_transient)
    await queue.declare(**config)
    yield queue


class SharedSession:
    """Attaches to a queue's leader as a node does whose consumers share one session."""

    def __init__(self, queue, session_id):
        self.queue = queue
        self.session_id = session_id

    async def attach(self, consumers, *, is_exclusive=False):
        found = await self.queue.api.queues.find(self.queue.name, ANYONE)
        self.link = self.queue.leader_node.services._consuming.dispatchers.link()
        opened = link_pb.OpenConsumer(
            subscription_id=found.subscription_id,
            session_id=self.session_id,
            session_timeout_ms=30_000,
            message_bytes_max=1 << 20,
        )
        self.link.send(link_pb.ConsumeLinkRequest(open=opened))
        presence = {"consumers": consumers, "is_exclusive": is_exclusive}
        return await self._ask(attach={"group_id": self.queue.group_id, "presence": presence})

    async def report(self, consumers, *, is_exclusive=False):
        return await self._ask(presence={"consumers": consumers, "is_exclusive": is_exclusive})

    async def _ask(self, **request):
        """Returns whether the presence was admitted."""
        self.link.send(link_pb.ConsumeLinkRequest(**request))
        responses = asyncio.Queue()
        reading = asyncio.ensure_future(self.link.dispatch(responses.put_nowait))
        while not (response := await responses.get()).HasField("presence_result"):
            assert not response.HasField("detached"), response
        reading.cancel()
        await asyncio.sleep(0.1)  # The partition records it.
        return not response.presence_result.is_refused
