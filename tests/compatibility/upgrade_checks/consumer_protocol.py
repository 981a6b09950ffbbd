"""A committed leader epoch and `group.protocol=consumer` work in a group that has offsets from the
earlier release."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack

from node.local_cluster import LocalCluster
from quorumq import Client
from tests.kafka.parity.consumer_groups import ProbedConsumer
from tests.kafka.parity.groups import ProbedMember
from tests.kafka.parity.probe import BrokerProbe
from tests.kafka.waiting import until

_NAME = "epochs"


async def check(cluster: LocalCluster, client: Client) -> AsyncIterator[None]:
    def commit(offset: int) -> tuple[int, int]:
        """Returns the offset and the leader epoch that the group reads back."""
        with ExitStack() as stack:
            probe = BrokerProbe(cluster.nodes[1].kafka_endpoint, _NAME, stack)
            until(lambda: ProbedMember(probe).commit(offset, epoch=4) == "NONE")
            (topic,) = ProbedMember(probe).call("OffsetFetch", 7, topics=None).topics
            return topic.partitions[0].committed_offset, topic.partitions[0].committed_leader_epoch

    def join() -> object:
        with ExitStack() as stack:
            probe = BrokerProbe(cluster.nodes[1].kafka_endpoint, _NAME, stack)
            member = ProbedConsumer(probe, "new")
            until(member.beat, lambda _: member.owned == {0})
            return member.fetch_as("new", member.generation)

    await client.admin.create_topic(_NAME, partitions=1)
    assert await asyncio.to_thread(commit, 1) == (1, -1)
    yield
    assert await asyncio.to_thread(commit, 3) == (3, 4)
    assert await asyncio.to_thread(join) == (3, 4)
