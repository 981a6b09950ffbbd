"""Acts as a member of a consumer group on the wire, in either protocol, one step at a time.

A partition is a pair of a Kafka topic name and a number. Steps return the name of the error.
"""

import asyncio
import struct
from io import BytesIO

from kafka.protocol.admin import IncrementalAlterConfigsRequest
from kafka.protocol.consumer import group as api
from kafka.protocol.metadata import MetadataRequest
from kafka.protocol.metadata.find_coordinator import FindCoordinatorRequest

from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.messages.groups import (
    ConsumerGroupDescribeRequest,
    ConsumerGroupHeartbeatRequest,
)
from tests.simulation.kafka.harness import KafkaCluster

REBALANCE_TIMEOUT_S = 20
_MOVED = ("NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE")
_GROUP_RESOURCE = 32


def by_topic(partitions):
    grouped = {}
    for topic, number in sorted(partitions):
        grouped.setdefault(topic, []).append(number)
    return grouped


class WireMember:
    """`owned` has what the member reads. It gives partitions up only in `revoke`."""

    def __init__(self, cluster, group="g", topics=("orders",), instance=None):
        self.cluster, self.group, self.topics, self.instance = cluster, group, topics, instance
        self.member_id, self.epoch = "", -1
        self.owned, self.assigned = set(), set()
        self._client, self._attempts = None, 0

    async def call(self, request, version, timeout_s=10):
        """Raises ConnectionError if there is no coordinator or no answer."""
        try:
            async with asyncio.timeout(timeout_s):
                if self._client is None or self._client.is_closed:
                    await self._connect()
                return await self._client.call(request, version)
        except (ConnectionError, TimeoutError) as error:
            self.disconnect()
            raise ConnectionError(repr(error)) from None

    def disconnect(self):
        if self._client is not None:
            self._client.close()
        self._client = None

    def revoke(self):
        self.owned &= self.assigned

    async def commit(self, offsets, version=9, epoch=None, leader_epoch=-1):
        topic = api.OffsetCommitRequest.OffsetCommitRequestTopic
        topics = [
            topic(
                name=name,
                partitions=[
                    topic.OffsetCommitRequestPartition(
                        partition_index=number,
                        committed_offset=offsets[name, number],
                        committed_leader_epoch=leader_epoch,
                    )
                    for number in numbers
                ],
            )
            for name, numbers in by_topic(offsets).items()
        ]
        request = api.OffsetCommitRequest(
            group_id=self.group,
            member_id=self.member_id,
            group_instance_id=self.instance,
            generation_id_or_member_epoch=self.epoch if epoch is None else epoch,
            topics=topics,
        )
        response = await self.call(request, version)
        return self._error(max(one.error_code for t in response.topics for one in t.partitions))

    async def committed(self, partitions, **member):
        """Returns the error, or the response's row for each partition."""
        kind = api.OffsetFetchRequest.OffsetFetchRequestGroup
        topics = [
            kind.OffsetFetchRequestTopics(name=name, partition_indexes=numbers)
            for name, numbers in by_topic(partitions).items()
        ]
        request = api.OffsetFetchRequest(
            groups=[kind(group_id=self.group, topics=topics, **member)]
        )
        (group,) = (await self.call(request, 9)).groups
        rows = {(t.name, one.partition_index): one for t in group.topics for one in t.partitions}
        code = group.error_code or max(one.error_code for one in rows.values())
        return self._error(code) if code else rows

    async def describe(self):
        request = ConsumerGroupDescribeRequest(group_ids=[self.group])
        return (await self.call(request, 1)).groups[0]

    async def configure(self, **configs):
        kind = IncrementalAlterConfigsRequest.AlterConfigsResource
        rows = [
            kind.AlterableConfig(name=name.replace("_", "."), config_operation=0, value=str(value))
            for name, value in configs.items()
        ]
        resource = kind(resource_type=_GROUP_RESOURCE, resource_name=self.group, configs=rows)
        response = await self.call(IncrementalAlterConfigsRequest(resources=[resource]), 1)
        return self._error(response.responses[0].error_code)

    async def _metadata(self, names):
        topics = names and [MetadataRequest.MetadataRequestTopic(name=name) for name in names]
        request = MetadataRequest(topics=topics, allow_auto_topic_creation=False)
        return (await self.call(request, 12)).topics

    async def _connect(self):
        self._attempts += 1
        node_ids = sorted(self.cluster.nodes)
        self._client = KafkaCluster.connect(self.cluster, node_ids[self._attempts % len(node_ids)])
        found = await self._client.call(FindCoordinatorRequest(key=self.group, key_type=0), 3)
        self.disconnect()
        if found.error_code or found.node_id not in self.cluster.nodes:
            raise ConnectionError("the group has no coordinator")
        self._client = KafkaCluster.connect(self.cluster, found.node_id)

    def _error(self, code):
        if (name := KafkaCode(code).name) in _MOVED:
            self.disconnect()
        return name

    def _lose_partitions(self):
        self.owned, self.assigned = set(), set()


class EpochConsumer(WireMember):
    """Speaks KIP-848. Like a real client, it repeats all fields only to join and after errors."""

    def __init__(self, cluster, member_id, *arguments, regex=None, assignor=None, **named):
        super().__init__(cluster, *arguments, **named)
        self.member_id, self.epoch, self.regex, self.assignor = member_id, 0, regex, assignor
        self.response = None
        self._ids, self._reported = {}, None

    async def beat(self, *, loses_response=False, **fields):
        reported, self._reported = self._reported, None
        owned = set(self.owned)
        request = ConsumerGroupHeartbeatRequest(**self._fields(reported) | fields)
        response = self.response = await self.call(request, 1)
        if loses_response:
            self.disconnect()
            return "LOST"
        error = self._error(response.error_code)
        if error in ("UNKNOWN_MEMBER_ID", "FENCED_MEMBER_EPOCH"):
            self.epoch = 0
            self._lose_partitions()
        if error == "NONE":
            self.epoch = response.member_epoch
            if response.assignment is not None:
                await self._accept(response.assignment.topic_partitions)
            self._reported = owned
        return error

    async def leave(self, epoch=-1):
        self._lose_partitions()
        return await self.beat(member_epoch=epoch)

    def _fields(self, reported):
        fields = {"group_id": self.group, "member_id": self.member_id, "member_epoch": self.epoch}
        if reported is None:
            fields |= {
                "rebalance_timeout_ms": REBALANCE_TIMEOUT_S * 1000,
                "subscribed_topic_names": list(self.topics),
                "subscribed_topic_regex": self.regex,
                "server_assignor": self.assignor,
            }
        if reported != self.owned:
            fields["topic_partitions"] = [
                ConsumerGroupHeartbeatRequest.TopicPartitions(topic_id=self._ids[t], partitions=n)
                for t, n in by_topic(self.owned).items()
            ]
        return {"instance_id": self.instance, **fields}

    async def _accept(self, rows):
        if not {row.topic_id for row in rows} <= set(self._ids.values()):
            self._ids |= {one.name: one.topic_id for one in await self._metadata(None)}
        names = {topic_id: name for name, topic_id in self._ids.items()}
        if not all(row.topic_id in names for row in rows):
            raise ConnectionError("the node does not know an assigned topic")
        self.assigned = {(names[row.topic_id], n) for row in rows for n in row.partitions}
        self.owned |= self.assigned


class ClassicConsumer(WireMember):
    """Speaks the classic protocol. A cooperative one keeps reading during a rebalance."""

    def __init__(self, cluster, *arguments, is_cooperative=True, **named):
        super().__init__(cluster, *arguments, **named)
        self.is_cooperative, self.must_join = is_cooperative, True
        self.protocol = "cooperative-sticky" if is_cooperative else "range"
        self.user_data = b""

    async def beat(self):
        """Rebalances if that is due, and otherwise sends a heartbeat."""
        if self.must_join:
            return self._noted(await self._rebalance())
        response = await self.call(api.HeartbeatRequest(**self._identity()), 4)
        return self._noted(self._error(response.error_code))

    async def leave(self):
        self._lose_partitions()
        member = api.LeaveGroupRequest.MemberIdentity(member_id=self.member_id)
        response = await self.call(api.LeaveGroupRequest(group_id=self.group, members=[member]), 4)
        return self._error(response.error_code or response.members[0].error_code)

    def _noted(self, error):
        if error in ("UNKNOWN_MEMBER_ID", "ILLEGAL_GENERATION"):
            self.member_id = "" if error == "UNKNOWN_MEMBER_ID" else self.member_id
            self.must_join = True
            self._lose_partitions()
        elif error == "REBALANCE_IN_PROGRESS":
            self.must_join = True
            self.assigned = self.assigned if self.is_cooperative else set()
        return error

    def _identity(self):
        member = {"member_id": self.member_id, "group_instance_id": self.instance}
        return {"group_id": self.group, "generation_id": self.epoch, **member}

    async def _rebalance(self):
        self.revoke()
        names = b"".join(struct.pack(">h", len(name)) + name.encode() for name in self.topics)
        metadata = struct.pack(">hi", 1, len(self.topics)) + names + struct.pack(">i", -1)
        offer = api.JoinGroupRequest.JoinGroupRequestProtocol(
            name=self.protocol, metadata=metadata + _packed(self.owned)
        )
        request = api.JoinGroupRequest(
            group_id=self.group,
            member_id=self.member_id,
            group_instance_id=self.instance,
            session_timeout_ms=6_000,
            rebalance_timeout_ms=REBALANCE_TIMEOUT_S * 1000,
            protocol_type="consumer",
            protocols=[offer],
        )
        joined = await self.call(request, 7, REBALANCE_TIMEOUT_S + 5)
        if joined.error_code in (KafkaCode.NONE, KafkaCode.MEMBER_ID_REQUIRED):
            self.member_id = joined.member_id
        if joined.error_code:
            return self._error(joined.error_code)
        self.epoch, shares = joined.generation_id, await self._divide(joined.members, len(metadata))
        request = api.SyncGroupRequest(
            protocol_type="consumer",
            protocol_name=self.protocol,
            assignments=shares,
            **self._identity(),
        )
        synced = await self.call(request, 5, REBALANCE_TIMEOUT_S + 5)
        if not synced.error_code:
            self.assigned = _unpacked(bytes(synced.assignment)[2:]) if synced.assignment else set()
            self.must_join = not self.owned <= self.assigned
            self.owned |= self.assigned
        return self._error(synced.error_code)

    async def _divide(self, members, owned_at):
        """Deals the partitions out in turn, and holds back those that another member still has."""
        if not members:
            return []
        topics = await self._metadata(self.topics)
        partitions = sorted((t.name, one.partition_index) for t in topics for one in t.partitions)
        if not partitions:
            raise ConnectionError("the node does not know the topics")
        owned = {one.member_id: _unpacked(bytes(one.metadata)[owned_at:]) for one in members}
        taken, shares = set().union(*owned.values()), []
        for rank, member_id in enumerate(sorted(owned)):
            share = set(partitions[rank :: len(owned)]) - (taken - owned[member_id])
            data = (
                b"\0\0" + _packed(share) + struct.pack(">i", len(self.user_data)) + self.user_data
            )
            shares.append(
                api.SyncGroupRequest.SyncGroupRequestAssignment(
                    member_id=member_id, assignment=data
                )
            )
        return shares


def _packed(partitions):
    grouped = by_topic(partitions)
    return struct.pack(">i", len(grouped)) + b"".join(
        struct.pack(
            f">h{len(name)}si{len(numbers)}i", len(name), name.encode(), len(numbers), *numbers
        )
        for name, numbers in grouped.items()
    )


def _unpacked(data):
    stream, partitions = BytesIO(data), set()

    def number(size):
        return int.from_bytes(stream.read(size))

    for _ in range(number(4)):
        name = stream.read(number(2)).decode()
        partitions.update((name, number(4)) for _ in range(number(4)))
    return partitions


async def settle(*members):
    """Runs the members until each has had two quiet heartbeats. No partition has two owners."""
    quiet = dict.fromkeys(members, 0)

    async def run(member):
        while min(quiet.values()) < 2:
            before = member.epoch, set(member.owned), set(member.assigned)
            member.revoke()
            error = await member.beat()
            owned = [one for each in members for one in each.owned]
            assert len(owned) == len(set(owned))
            quiet[member] += 1
            if (error, member.epoch, member.owned, member.assigned) != ("NONE", *before):
                quiet.update(dict.fromkeys(members, 0))
            await asyncio.sleep(0.05)

    async with asyncio.timeout(5):
        await asyncio.gather(*map(run, members))
    return [len(member.owned) for member in members]
