"""Sends copies to the queues of one shared group."""

import asyncio

from node.base.records.batches import batch_of
from node.base.rpc.call import Deadline
from node.v1.shared_pb2 import AppendCopiesRequest
from quorumq.v1 import queues_pb2
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.declared import Declared
from tests.simulation.shared.harness import until_parked


def batch(*values, **fields):
    records = [one if isinstance(one, Record) else Record(value=one, **fields) for one in values]
    return batch_of([record.SerializeToString() for record in records])


class Copies:
    """Is one sender. `queues` are its targets, and `via` is its node."""

    def __init__(self, cluster, queues):
        self.cluster = cluster
        self.queues = queues
        self.via = 1
        self.producer_id = 1
        self.sequence = 0
        catalog = cluster.nodes[1].broker.catalog
        self.numbers = [catalog.topic_by_name(f"default/{one.name}").number for one in queues]
        (self.host_id,) = {catalog.host_of(queue.group_id) for queue in queues}

    @property
    def leader(self):
        return self.cluster.leader(self.host_id)

    def request(self, *batches):
        """Deals the batches to the queues in turn."""
        self.sequence += 1
        return AppendCopiesRequest(
            producer_id=self.producer_id,
            sequence=self.sequence - 1,
            batches=batches,
            numbers=self.numbers,
            batch_places=[place % len(batches) for place in range(len(self.numbers))],
        )

    async def ask(self, request):
        groups = self.cluster.nodes[self.via].services._producing.groups
        return list((await groups.append(self.host_id, request, Deadline(30))).unstored)

    async def send(self, *values, **fields):
        return await self.ask(self.request(batch(*values, **fields)))

    async def values(self):
        return [await queue.values() for queue in self.queues]


async def parked_queues(cluster, *configs):
    """Declares the queues q0, q1 and so on, and returns a sender once they are parked."""
    queues = [Declared(cluster, f"q{number}") for number in range(len(configs))]
    for queue, config in zip(queues, configs, strict=True):
        request = queues_pb2.DeclareQueueRequest(name=queue.name, config=config, shared=True)
        await api_of(cluster).queues.declare_queue(request, ANYONE)
        await queue.info()
    await asyncio.sleep(0.5)
    await until_parked(cluster)
    return Copies(cluster, queues)
