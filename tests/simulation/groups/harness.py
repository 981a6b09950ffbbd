"""Uses the consumer groups of a simulated cluster as a Kafka client would."""

import asyncio
from contextlib import contextmanager

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.api.context import RequestContext
from node.api.records import encode_batch
from node.api.topics.groups import (
    CommittedOffset,
    GroupAssignment,
    GroupError,
    GroupJoin,
    GroupRefused,
    GroupSync,
    MemberClaim,
)
from node.base.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of

TOPIC = "default/orders"
SESSION_S = 10


@contextmanager
def fails(name):
    with pytest.raises(GroupRefused) as caught:
        yield
    assert caught.value.error is GroupError[name]


def coordinator_of(cluster):
    """Returns the id of the node that leads the controller in the highest term, or 0."""
    terms = {
        group.term: node.node_id
        for node in cluster.nodes.values()
        if node.is_up
        for group in node.broker.cluster.groups()
        if group.group_id == CONTROLLER_GROUP_ID and group.is_leader
    }
    return terms[max(terms)] if terms else 0


async def filled_topic(cluster, name=TOPIC, partitions=2, records=5):
    api = api_of(cluster)
    config = {"partitions": partitions}
    await api.admin.create_topic(admin.CreateTopicRequest(name=name, config=config), ANYONE)
    for partition in range(partitions):
        request = wire.ProduceRequest(topic=name, partition=partition)
        batch = encode_batch([Record(value=b"x")] * records)
        await api.publish(ReceivedProduce(request, batch), ANYONE)


class SimulatedMember:
    """Calls the current coordinator, unless `node_id` pins it to one node."""

    def __init__(self, cluster, group="billing", *topics, instance=None, context=RequestContext):
        self.cluster, self.group, self.topics = cluster, group, topics or (TOPIC,)
        self.context, self.node_id = context, 0
        self.claim = MemberClaim("", instance)

    @property
    def api(self):
        return api_of(self.cluster, self.node_id or coordinator_of(self.cluster)).groups

    async def join(self):
        request = GroupJoin(
            member_id=self.claim.member_id,
            instance_id=self.claim.instance_id,
            client_id="client",
            session_timeout_ms=SESSION_S * 1000,
            rebalance_timeout_ms=30_000,
            protocol_type="consumer",
            protocols={"range": b""},
            topics=self.topics,
            requires_member_id=False,
        )
        joined = await self.api.join(self.group, request, self.context())
        self.claim = MemberClaim(joined.member_id, self.claim.instance_id, joined.generation)
        return joined

    async def enter(self):
        """Joins and syncs. As the leader, it gives member n partition n of its topics."""
        assignments = {
            member.member_id: GroupAssignment(
                data=b"%d" % n, topics=[{"topic": t, "partitions": [n]} for t in self.topics]
            )
            for n, member in enumerate((await self.join()).members)
        }
        request = GroupSync(claim=self.claim, assignments=assignments)
        return (await self.api.sync(self.group, request, self.context())).assignment

    async def heartbeat(self):
        await self.api.heartbeat(self.group, self.claim, self.context())

    async def stay(self, seconds):
        for _ in range(seconds // 2):
            await asyncio.sleep(2)
            await self.heartbeat()

    async def leave(self):
        assert await self.api.leave(self.group, [self.claim], self.context()) == [None]

    async def commit(self, offset, partition=0, topic=None):
        offsets = {(topic or self.topics[0], partition): CommittedOffset(offset)}
        for failure in (
            await self.api.commit(self.group, self.claim, offsets, self.context())
        ).values():
            raise failure

    async def committed(self, *names):
        offsets, failures = await self.api.fetch_offsets(self.group, names or None, self.context())
        for failure in failures.values():
            raise failure
        return {name: committed.offset for name, committed in offsets.items()}

    async def describe(self):
        return await self.api.describe(self.group, self.context())

    async def listed(self):
        return [group.name for group in await self.api.list_groups(self.context())]
