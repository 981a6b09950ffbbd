"""Uses declared queues through the broker API of a simulated cluster."""

import asyncio
from contextlib import asynccontextmanager

from node.api.records import decode_delivery
from node.base.rpc.errors import RequestRefused
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.subscriber import subscribe


class Declared:
    """Reaches one queue through the node `via`."""

    def __init__(self, cluster, name, subscription="queue"):
        self.cluster = cluster
        self.name = name
        self.subscription = subscription
        self.via = 1

    @property
    def api(self):
        return api_of(self.cluster, self.via)

    @property
    def group_id(self):
        catalog = self.cluster.nodes[self.via].broker.catalog
        return catalog.topic_by_name(f"default/{self.name}").group_ids[0]

    @property
    def leader_node(self):
        leader = self.cluster.leader(self.group_id)
        up = (node for node in self.cluster.nodes.values() if node.is_up)
        return next(node for node in up if node.broker.router.local(self.group_id) is leader)

    def avoid_leader(self):
        """Moves to a node that does not lead the queue, and returns the one that does."""
        leader = self.leader_node
        self.via = next(n for n, node in self.cluster.nodes.items() if node is not leader)
        return leader

    async def declare(self, *, policy=None, **config):
        request = pb.DeclareQueueRequest(name=self.name, config=config, policy=policy)
        request.allow_data_loss = policy is not None
        return await self.api.queues.declare_queue(request, ANYONE)

    async def info(self, *, renew=False):
        request = pb.GetQueueRequest(name=self.name, renew=renew)
        return (await self.api.queues.get_queue(request, ANYONE)).queue

    async def exists(self):
        return await self.api.queues.find(self.name, ANYONE, fresh=True) is not None

    async def publish(self, *values, **fields):
        """Returns whether each message was stored. A value may be a whole record."""
        records = [v if isinstance(v, Record) else Record(value=v, **fields) for v in values]
        outcomes = await self.api.publisher.publish(self.name, records, ANYONE)
        return [one.reason if isinstance(one, RequestRefused) else True for one in outcomes]

    async def get(self, count=1, *, wait_ms=0):
        request = messaging.PullRequest(
            topic=self.name,
            subscription=self.subscription,
            request_id="1",
            max_records=count,
            wait_ms=wait_ms,
        )
        response = await self.api.receive(request, ANYONE)
        return [one for delivery in response.deliveries for one in decode_delivery(delivery)]

    async def settle(self, delivered, **action):
        settlement = messaging.Settlement(receipts=[one.receipt for one in delivered], **action)
        await self.api.settle(messaging.AckRequest(settlements=[settlement]), ANYONE)

    async def drain(self):
        """Acknowledges and returns the ready records."""
        records = []
        while delivered := await self.get(1_000):
            records += [one.record for one in delivered]
            await self.settle(delivered, ack={})
        return records

    async def values(self):
        return [record.value for record in await self.drain()]

    @asynccontextmanager
    async def consumer(self, window=10):
        """Yields the list of the values that a consumer receives. It acknowledges none."""
        request = messaging.OpenSession(
            topic=self.name, subscription=self.subscription, window_records=window
        )
        values = []

        async def read():
            async for event in subscriber:
                if event.HasField("delivery"):
                    values.extend(one.record.value for one in decode_delivery(event.delivery))

        async with subscribe(self.api, request, ANYONE) as subscriber:
            reader = asyncio.create_task(read())
            await asyncio.sleep(0.5)  # Its credit reaches the leader.
            yield values
            if reader.done():
                reader.result()
            reader.cancel()


async def declared(cluster, name="q", *, via=1, **config):
    queue = Declared(cluster, name)
    queue.via = via
    await queue.declare(**config)
    return queue


def numbers(*args):
    return [b"%d" % number for number in range(*args)]
