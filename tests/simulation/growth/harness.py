"""Creates, fills and grows the topic `jobs` of a simulated cluster."""

import asyncio

from cluster.controller.commands import Done
from node.api.records import decode_delivery, encode_batch
from node.base.rpc.produce_request import ReceivedProduce
from node.store.metadata.topics.commands import BeginGrowth
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.api.subscriber import subscribe as open_session

KEYS = 24


def topic_of(cluster, node_id=1):
    return cluster.nodes[node_id].broker.catalog.topic_by_name("default/jobs")


async def create(cluster, partitions=2, **config):
    request = admin.CreateTopicRequest(name="jobs", config={"partitions": partitions, **config})
    return await api_of(cluster).admin.create_topic(request, ANYONE)


async def grow(cluster, partitions, node_id=1, **fields):
    request = admin.AlterTopicRequest(name="jobs", config={"partitions": partitions}, **fields)
    return (await api_of(cluster, node_id).admin.alter_topic(request, ANYONE)).topic


async def begin_growth(cluster, partitions, node_id=1):
    """Proposes only the first step, as a node does that dies right afterwards."""
    topic = topic_of(cluster, node_id)
    assignment = (1, 2, 3) * (partitions - topic.partitions)
    command = BeginGrowth(topic_id=topic.topic_id, partitions=partitions, assignment=assignment)
    assert isinstance(await cluster.nodes[node_id].broker.controller.propose(command), Done)


async def subscribe(cluster, name, kind, start="earliest", **config):
    request = admin.CreateSubscriptionRequest(
        topic="jobs",
        name=name,
        config={"kind": f"SUBSCRIPTION_KIND_{kind}", **config},
        start={start: {}},
    )
    await api_of(cluster).admin.create_subscription(request, ANYONE)


def round_of(number, **fields):
    """Returns one record for each key, with the number as its value."""
    return [Record(key=b"k%d" % key, value=b"%d" % number, **fields) for key in range(KEYS)]


async def produce(cluster, records, node_id=1, topic="jobs", **fields):
    received = ReceivedProduce(wire.ProduceRequest(topic=topic, **fields), encode_batch(records))
    return await api_of(cluster, node_id).publish(received, ANYONE)


class KeyHistory:
    """Collects the values of each key in their order of arrival."""

    def __init__(self):
        self.values = {}
        self.partitions = set()

    def __len__(self):
        return sum(map(len, self.values.values()))

    def add(self, partition, key, value):
        self.partitions.add(partition)
        self.values.setdefault(key, []).append(int(value))

    def add_delivery(self, delivery):
        for one in decode_delivery(delivery):
            self.add(delivery.partition, one.record.key, one.record.value)

    def assert_rounds(self, rounds):
        assert self.values == {b"k%d" % key: list(rounds) for key in range(KEYS)}


async def read_all(cluster, node_id=1, history=None, **fields):
    history = KeyHistory() if history is None else history
    async for event in api_of(cluster, node_id).fetch(
        pb.ReadRequest(topic="jobs", **fields), ANYONE
    ):
        if event.HasField("delivery"):
            history.add_delivery(event.delivery)
    return history


async def consume(cluster, name, history, *, node_id=2, may_finish=lambda _partition: True):
    """Consumes a queue or a stream. It finishes a delivery once `may_finish` allows that."""
    request = pb.OpenSession(topic="jobs", subscription=name, window_records=1_000)
    unfinished = []

    async def finish(subscriber):
        while True:
            await asyncio.sleep(0.05)
            for delivery in [one for one in unfinished if may_finish(one.partition)]:
                unfinished.remove(delivery)
                place = {"partition": delivery.partition}
                if delivery.lease_id:
                    subscriber.settle([pb.Settlement(**place, lease_id=delivery.lease_id, ack={})])
                else:
                    position = {"generation": delivery.generation, "position": delivery.next_offset}
                    subscriber.send(commit=pb.CommitPosition(**place, **position))

    async with open_session(api_of(cluster, node_id), request, ANYONE) as subscriber:
        finishing = asyncio.ensure_future(finish(subscriber))
        try:
            async for event in subscriber:
                if event.HasField("delivery"):
                    history.add_delivery(event.delivery)
                    unfinished.append(event.delivery)
        finally:
            finishing.cancel()


async def cancel(*tasks):
    """Ends the tasks, and raises the error of one that has failed."""
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()
