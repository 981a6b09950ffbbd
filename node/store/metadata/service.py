"""Implements AdminService.GetMetadata, with which clients connect directly to leaders."""

from __future__ import annotations

import asyncio

from cluster.api import Cluster
from cluster.controller.model import CONTROLLER_GROUP_ID
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.store.metadata.catalog_access import CatalogAccess, shown
from node.store.metadata.partition_router import PartitionRouter, client_endpoint, full_name
from node.store.metadata.stored_keys import StoredKeys
from node.store.metadata.topics.model import INTERNAL_TOPICS, Topic
from node.store.metadata.topics.topic_settings import with_defaults
from node.store.metadata.workers import by_node
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import PartitionGrowth

TOPICS_MAX = 1_000  # in one request


class MetadataService:
    def __init__(self, cluster: Cluster, router: PartitionRouter, access: CatalogAccess) -> None:
        self._cluster = cluster
        self._router = router
        self._access = access
        self.stored_keys = StoredKeys(router)

    async def get_metadata(
        self, request: pb.GetMetadataRequest, call: Call
    ) -> pb.GetMetadataResponse:
        """Answers from the local catalog. It first catches up with the controller if a name is
        unknown, or after a restart, when it may not know of added partitions."""
        if len(request.topics) > TOPICS_MAX:
            raise bad_request("topics", f"{len(request.topics)} names, {TOPICS_MAX} at most")
        if request.choose_key_hash and len(request.topics) != 1:
            raise bad_request("choose_key_hash", "needs exactly one topic")
        if request.confirm_partitions:
            await self._confirm_partitions(request, Deadline.of(call))
        elif request.topics and not self._router.is_catalog_current:
            await self._access.fresh(Deadline.of(call))
        rows: dict[str, pb.TopicMetadata | None] = {}
        for name in dict.fromkeys(request.topics):  # without duplicates
            if rows:
                await asyncio.sleep(0)  # Describing 1,000 partitions takes 10 ms.
            rows[name] = self._lookup(name)
        if any(row is None for row in rows.values()):
            is_fresh = await self._access.fresh(Deadline.of(call))
            for name, row in rows.items():
                rows[name] = row or self._lookup(name) or _describe_missing(name, is_fresh=is_fresh)
        for name, row in rows.items() if request.choose_key_hash else ():
            if row is not None and not row.HasField("error"):
                source = request.source_key_hash
                row.key_hash = await self.stored_keys.choose_hash(name, source, Deadline.of(call))
        catalog = self._access.catalog
        advertised = self._cluster.advertised
        alive = (one for one in catalog.members() if self._cluster.is_alive(one.node_id))
        return pb.GetMetadataResponse(
            cluster_id=shown(catalog.cluster_id),
            nodes=[
                pb.NodeEndpoint(node_id=node_id, client_endpoint=endpoint, zone=workers[0].zone)
                for node_id, workers in by_node(catalog, alive).items()
                for endpoint in dict.fromkeys(client_endpoint(advertised(one)) for one in workers)
            ],
            topics=[row for name in request.topics if (row := rows[name]) is not None],
            controller=self._router.leader(CONTROLLER_GROUP_ID),
        )

    async def _confirm_partitions(self, request: pb.GetMetadataRequest, deadline: Deadline) -> None:
        """Fails the whole call rather than the topic's row, so that a client tries another node."""
        if len(request.topics) != 1:
            raise bad_request("confirm_partitions", "needs exactly one topic")
        try:
            topic = await self._router.topic(request.topics[0], None, deadline)
        except RequestRefused as refused:
            if refused.error.retriable:
                raise
            return  # The row reports an invalid or unknown name.
        await self._router.with_all_partitions(topic)

    def _lookup(self, name: str) -> pb.TopicMetadata | None:
        """Describes a topic, or returns None if the local catalog lacks it."""
        try:
            if name in INTERNAL_TOPICS:  # Recovery needs their replicas.
                return self._describe(self._access.replicated_topic_here(name, None))
            topic = self._access.catalog.topic_by_name(full_name(name))
        except RequestRefused as refused:
            return pb.TopicMetadata(name=name, error=refused.error)
        return None if topic is None else self._describe(topic)

    def _describe(self, topic: Topic) -> pb.TopicMetadata:
        config = with_defaults(pb.TopicConfig.FromString(topic.settings))
        slots = range(topic.hash_slots if topic.slot_map else 0)
        return pb.TopicMetadata(
            name=topic.name,
            topic_id=topic.topic_id,
            partition_count=topic.partitions,
            hash_slots=topic.hash_slots,
            partition_epoch=topic.partition_epoch,
            slot_map=[topic.partition_of_slot(slot) for slot in slots],
            partitions=[
                pb.PartitionMetadata(
                    partition=partition,
                    leader=self._router.leader(group_id),
                    replica_node_ids=self._replica_nodes(group_id),
                )
                for partition, group_id in enumerate(topic.group_ids)
            ],
            record_bytes_max=config.record_bytes_max,
            batch_bytes_max=config.batch_bytes_max,
            feature_level=config.feature_level,
            growths=growth_messages(topic),
            key_hash=config.key_hash,
        )

    def _replica_nodes(self, group_id: int) -> list[int]:
        group = self._access.catalog.host_group(group_id)
        assert group is not None, f"a topic lacks group {group_id}"
        return sorted({self._access.catalog.machine_of(one.node_id) for one in group.replicas})


def growth_messages(topic: Topic) -> list[PartitionGrowth]:
    return [
        PartitionGrowth(partition_count=growth.partitions, boundary_offsets=growth.boundary_offsets)
        for growth in topic.growths
    ]


def _describe_missing(name: str, *, is_fresh: bool) -> pb.TopicMetadata:
    full = full_name(name)
    refused = RequestRefused("TOPIC_NOT_FOUND", f"there is no topic {full}")
    if not is_fresh:
        text = f"topic {full} is not known here, and the controller has no leader"
        refused = RequestRefused("NO_LEADER", text)
    return pb.TopicMetadata(name=full, error=refused.error)
