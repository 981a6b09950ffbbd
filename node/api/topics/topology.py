"""Shows adapters the nodes of the cluster, and the topics that a caller may see."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial

from cluster.controller.model import REPLICATION_FACTOR_MAX
from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.rules import missing_right
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.store.metadata.holding_queues import held_for
from node.store.metadata.objects.group_summary import group_summaries
from node.store.metadata.survey import is_surveyed, surveyed_topics
from node.store.metadata.topics.model import REPLICATION_FACTOR, Topic
from node.store.metadata.topics.topic_settings import has_kafka_retention, with_defaults
from node.store.metadata.topology import PartitionMove, PartitionReplicas, Topology

__all__ = [
    "BYTES_LIMIT",
    "REPLICATION_FACTOR",
    "REPLICATION_FACTOR_MAX",
    "PartitionMove",
    "PartitionReplicas",
    "Topic",
    "TopologyApi",
    "has_kafka_retention",
    "with_defaults",
]


class TopologyApi:
    """Offers what GetMetadata does, but for any number of topics and with a result for each.

    Any authenticated caller may see the nodes, so those calls take no context.
    """

    def __init__(self, topology: Topology, admission: Admission) -> None:
        self._topology = topology
        self._admission = admission
        self._catalog = admission.catalog
        self.listeners = topology.listeners
        self.active_nodes = topology.active_nodes
        self.node_of = self._catalog.machine_of
        self.raft_group_of = self._catalog.host_of
        self.takes_replicas = topology.takes_replicas
        self.partition_replicas = topology.partition_replicas
        self.moves = topology.moves
        self.await_current = topology.await_current
        self.await_leaders = topology.await_leaders

    @property
    def cluster_id(self) -> str:
        return self._topology.cluster_id

    @property
    def controller(self) -> int:
        return self._topology.controller

    async def all_topics(self, context: RequestContext) -> list[Topic]:
        """Returns the visible topics. If there are too many shared ones, it returns only those that
        Kafka groups use, whose members would otherwise drop them or fail to resolve their ids."""
        with AS_REFUSALS, await self._admission.admit("ListTopics", context):
            await self._topology.catch_up(Deadline.of(context))
            topics = await surveyed_topics(self._catalog)
            if not is_surveyed(self._catalog):
                topics = await self._with_topics_of_groups(topics)
            return [topic async for topic in paced(topics) if context.may_list(topic.name)]

    async def _with_topics_of_groups(self, topics: Iterable[Topic]) -> list[Topic]:
        by_name = {topic.name: topic for topic in topics}
        names = set[str]()
        async for group in paced(list(group_summaries(self._catalog).values())):
            names.update(group.topics)
        async for name in paced(sorted(names.difference(by_name))):
            if (topic := self._catalog.topic_by_name(name)) is not None:
                by_name[name] = topic
        return list(by_name.values())

    def stand_ins(self) -> list[Topic]:
        """Returns the topic of the shared groups if `all_topics` omits the topics in them."""
        pool = self._catalog.shared_groups()
        return [] if pool is None or is_surveyed(self._catalog) else [pool]

    def is_holding_queue(self, topic: Topic) -> bool:
        return held_for(self._catalog, topic.name) is not None

    async def find_topics(
        self,
        names: Collection[str],
        context: RequestContext,
        *,
        within_s: float,
        is_for_sending: bool,
    ) -> dict[str, Topic | RequestRefused]:
        """Returns each topic by its full name, or why the caller cannot have it.

        It waits up to `within_s` for changes that were made through other nodes. See Permission
        for `is_for_sending`.
        """
        with AS_REFUSALS, await self._admission.admit("GetMetadata", context):
            is_fresh = not names or await self._topology.catch_up(Deadline(within_s))
            find = partial(self._find, is_fresh=is_fresh, is_for_sending=is_for_sending)
            return {name: find(name, context) async for name in paced(names)}

    def _find(
        self, name: str, context: RequestContext, *, is_fresh: bool, is_for_sending: bool
    ) -> Topic | RequestRefused:
        needed = Permission(
            Action.DESCRIBE, name, via_subscription=True, is_for_sending=is_for_sending
        )
        may_list = context.has(needed)
        topic = self._catalog.topic_by_name(name) if may_list else None
        if topic is not None:
            return topic
        if not is_fresh:
            text = f"topic {name} is not known here, and the controller has no leader"
            return RequestRefused("NO_LEADER", text)
        if may_list:
            return RequestRefused("TOPIC_NOT_FOUND", f"there is no topic {name}")
        denial = missing_right(context, Permission(Action.DESCRIBE, name))
        self._admission.record_denial("GetMetadata", context, denial)
        return denial
