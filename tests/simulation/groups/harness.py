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
from node.store.metadata.topics.names import escape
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


def shard_of(cluster, group="billing"):
    """Returns the Raft group that holds a group's members, according to the newest catalog."""
    return _newest_locator(cluster).shard_of(escape(group))


def _newest_locator(cluster):
    nodes = [node for node in cluster.nodes.values() if node.is_up and node.services]
    return _locator(max(nodes, key=lambda node: node.broker.catalog.version))


def coordinator_of(cluster, group="billing"):
    """Returns the node that the leader of the group's shard in the highest term names, or 0."""
    nodes = [node for node in cluster.nodes.values() if node.is_up and node.services]
    if not nodes:
        return 0
    if not _newest_locator(cluster).shards:  # Any node creates them for the first request.
        return controller_of(cluster)
    shard = shard_of(cluster, group)
    terms = {
        replica.term: _locator(node).node_at(shard)
        for node in nodes
        for replica in node.broker.cluster.groups()
        if replica.group_id == shard and replica.is_leader
    }
    return terms[max(terms)] if terms else 0


def has_coordinators(cluster):
    """Returns whether all nodes know the same shards, and a leader for each."""
    locators = [_locator(node) for node in cluster.nodes.values() if node.is_up and node.services]
    shards = {locator.shards for locator in locators}
    return len(shards) == 1 and all(one.node_at(shard) for one in locators for shard in one.shards)


def controller_of(cluster):
    """Returns the id of the node that leads the controller in the highest term, or 0."""
    terms = {
        group.term: broker.cluster.node_id
        for broker in cluster.brokers()
        for group in broker.cluster.groups()
        if group.group_id == CONTROLLER_GROUP_ID and group.is_leader
    }
    return terms[max(terms)] if terms else 0


def _locator(node):
    return node.services.api.groups._coordinator.locator


async def coordinator_for(cluster, group="billing", node_id=None):
    """Finds a group's coordinator as a client does, and returns its node's id."""
    api = api_of(cluster, node_id) if node_id else api_of(cluster)
    (found,) = await api.groups._coordinator.find([escape(group)])
    if isinstance(found, GroupRefused):
        raise found
    return found


async def persistently(member, call):
    """Repeats a member's call, as a client does while the coordinator is moving."""
    async with asyncio.timeout(30):
        while True:
            try:
                if coordinator_of(member.cluster, member.group):
                    async with asyncio.timeout(6):  # A node that crashes never answers.
                        return await call()
            except GroupRefused as refused:
                if "COORDINATOR" not in refused.error.name:
                    raise
            except TimeoutError:
                pass
            await asyncio.sleep(0.1)


async def filled_topic(cluster, name=TOPIC, partitions=2, records=5):
    """Also creates the partitions of the coordinators, as a client's first search would."""
    api = api_of(cluster)
    config = {"partitions": partitions}
    await api.admin.create_topic(admin.CreateTopicRequest(name=name, config=config), ANYONE)
    for partition in range(partitions):
        request = wire.ProduceRequest(topic=name, partition=partition)
        batch = encode_batch([Record(value=b"x")] * records)
        await api.publish(ReceivedProduce(request, batch), ANYONE)
    await coordinator_for(cluster)
    await cluster.until(lambda: has_coordinators(cluster), "the coordinators")


class SimulatedMember:
    """Calls the current coordinator, unless `node_id` pins it to one node."""

    def __init__(self, cluster, group="billing", *topics, instance=None, context=RequestContext):
        self.cluster, self.group, self.topics = cluster, group, topics or (TOPIC,)
        self.context, self.node_id = context, 0
        self.claim = MemberClaim("", instance)

    @property
    def api(self):
        return api_of(self.cluster, self.node_id or coordinator_of(self.cluster, self.group)).groups

    async def _create_shards(self):
        """A client's first search for a coordinator does this."""
        if not self.node_id and not _newest_locator(self.cluster).shards:
            await coordinator_for(self.cluster, self.group, controller_of(self.cluster))

    async def join(self):
        await self._create_shards()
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
        await self._create_shards()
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
        apis = [node.services.api.groups for node in self.cluster.nodes.values() if node.is_up]
        return sorted([one.name for api in apis for one in await api.list_groups(self.context())])
