"""Joins and administers a share group in the wire format."""

import asyncio

from kafka.protocol import admin as wire
from kafka.protocol.metadata.find_coordinator import FindCoordinatorRequest

from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.messages import groups, shares
from tests.simulation.kafka.admin import DELETE, SET
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import TOPIC

GROUP = "workers"
GROUP_RESOURCE = 32
_MOVED = ("NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE", "COORDINATOR_LOAD_IN_PROGRESS")


def code(result):
    return KafkaCode(result.error_code).name


class ShareAdmin:
    """Follows the group's coordinator, unless it is given a `client`."""

    def __init__(self, cluster, group=GROUP, client=None):
        self.cluster, self.group, self.client = cluster, group, client
        self.epochs = {}

    async def call(self, request, version, result=lambda response: response):
        for _ in range(100):
            node_id = next(n for n, node in self.cluster.nodes.items() if node.is_up)
            client = self.client or KafkaCluster.connect(self.cluster, node_id)
            found = await client.call(FindCoordinatorRequest(key=self.group, key_type=0), 3)
            if not self.client and not found.error_code:
                client.close()
                client = KafkaCluster.connect(self.cluster, found.node_id)
            is_reached = not found.error_code and not client.is_closed
            answer = result(await client.call(request, version)) if is_reached else None
            if not self.client:
                client.close()
            if is_reached and code(answer) not in _MOVED:
                return answer
            await asyncio.sleep(0.2)
        raise ConnectionError("the group has no coordinator")

    async def beat(self, member="a", *topics, epoch=None):
        """Returns the error, or the numbers of all partitions that the member has."""
        epoch = self.epochs.get(member, 0) if epoch is None else epoch
        request = groups.ShareGroupHeartbeatRequest(
            group_id=self.group,
            member_id=member,
            member_epoch=epoch,
            subscribed_topic_names=list(topics or [TOPIC]),
        )
        self.answer = answer = await self.call(request, 1)
        if answer.error_code or epoch < 0:
            self.epochs.pop(member, None)
            return code(answer)
        self.epochs[member] = answer.member_epoch
        return sorted(n for topic in answer.assignment.topic_partitions for n in topic.partitions)

    async def leave(self, member="a"):
        assert await self.beat(member, epoch=-1) == "NONE"

    async def described(self):
        request = groups.ShareGroupDescribeRequest([self.group], True)
        return await self.call(request, 1, lambda response: response.groups[0])

    async def offsets(self):
        """Returns the error, or the start offset and the lag of each partition."""
        kind = shares.DescribeShareGroupOffsetsRequest
        request = kind(groups=[kind.Group(group_id=self.group, topics=None)])
        found = await self.call(request, 1, lambda response: response.groups[0])
        partitions = [one for topic in found.topics for one in topic.partitions]
        return code(found) if found.error_code else [(p.start_offset, p.lag) for p in partitions]

    async def reset(self, *starts, topic=TOPIC):
        kind = shares.AlterShareGroupOffsetsRequest
        partitions = [kind.Topic.Partition(*one) for one in enumerate(starts)]
        answer = await self.call(kind(self.group, [kind.Topic(topic, partitions)]), 0)
        return (
            code(answer) if answer.error_code else list(map(code, answer.responses[0].partitions))
        )

    async def delete_offsets(self, topic=TOPIC):
        kind = shares.DeleteShareGroupOffsetsRequest
        answer = await self.call(kind(self.group, [kind.Topic(topic)]), 0)
        return code(answer if answer.error_code else answer.responses[0])

    async def delete(self):
        request = wire.DeleteGroupsRequest(groups_names=[self.group])
        return code(await self.call(request, 2, lambda response: response.results[0]))

    async def configure(self, kind=wire.IncrementalAlterConfigsRequest, **configs):
        """Underscores stand for dots, and None removes a config."""
        resource = kind.AlterConfigsResource(GROUP_RESOURCE, self.group, [])
        for name, value in configs.items():
            config = resource.AlterableConfig(name=name.replace("_", "."), value=str(value))
            if kind is wire.IncrementalAlterConfigsRequest:
                config.config_operation = DELETE if value is None else SET
            resource.configs.append(config)
        return code(await self.call(kind(resources=[resource]), 1, lambda r: r.responses[0]))

    async def configs(self):
        """Returns the error, or the configs that have been set."""
        kind = wire.DescribeConfigsRequest
        request = kind(resources=[kind.DescribeConfigsResource(GROUP_RESOURCE, self.group, None)])
        found = await self.call(request, 4, lambda response: response.results[0])
        own = {one.name: one.value for one in found.configs or () if one.config_source == 8}
        return code(found) if found.error_code else own
