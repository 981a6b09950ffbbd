"""Decides whether a topic's settings may change, given where its records are or would be stored."""

from __future__ import annotations

from dataclasses import dataclass

from node.base.rpc.call import Deadline
from node.log.read.offsets import Offsets
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.subscription_settings import bad_config
from node.store.metadata.topics.topic_settings import TIERING_FIELDS
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.policies_pb2 import PolicySettings

_Settings = pb.TopicConfig | PolicySettings


@dataclass(eq=False)
class TieringChecks:
    """Checks settings against the remote store, and assumes that all nodes have the same
    `remote_store` as this one. Its methods raise RequestRefused."""

    offsets: Offsets
    has_store: bool

    def require_store(self, field: str) -> None:
        if not self.has_store:
            raise bad_config(field, "tiered storage needs the setting remote_store on all nodes")

    def check_limits(self, old: _Settings | None, new: _Settings, message: str) -> None:
        """Requires a store if a local retention is set or changed. An unchanged one is accepted,
        because a restore may have brought it to nodes without a store."""
        for name in TIERING_FIELDS:
            if getattr(new, name) not in (0, getattr(old, name, 0)):
                self.require_store(f"{message}.{name}")

    async def check_change(self, topic: Topic, settings: bytes, deadline: Deadline) -> None:
        old, new = map(pb.TopicConfig.FromString, (topic.settings, settings))
        self.check_limits(old, new, "config")
        enables_compaction = new.compaction and not old.compaction
        if not enables_compaction:
            return
        if ends := await self.ends(topic, deadline):
            raise bad_config(
                "config.compaction",
                f"partition {ends[0].partition} has records in the remote store, which cannot be"
                f" compacted. Delete those before offset {ends[0].offset}, or let them expire",
            )

    async def ends(self, topic: Topic, deadline: Deadline) -> list[pb.PartitionOffset]:
        """Returns the first local offset of each partition that has remote records."""
        if not self.has_store or topic.is_shared:
            return []
        queries = [pb.OffsetQuery(partition=number) for number in range(topic.partitions)]
        return [
            pb.PartitionOffset(partition=result.partition, offset=result.local_offset)
            for result in await self.offsets.resolve(topic, queries, deadline)
            if result.local_offset
        ]
