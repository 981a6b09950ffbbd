"""Implements the calls that inspect and trim partitions, by asking their leaders."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from cluster.api import Cluster
from cluster.controller.model import CatalogGroup
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_all
from node.base.rpc.paging import page_size
from node.delivery.subscriptions.partition_pages import chosen_partitions, partition_page
from node.log.partition_views import PartitionViews
from node.log.read.offsets import Offsets, check_queries
from node.log.read.request import check_message_bytes
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.public_rows import described_topic
from node.store.metadata.workers import worker_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import StartPosition

OFFSET_QUERIES_MAX = 10_000
# DescribeTopic waits this long for a partition's leader, and then reports an error for it alone.
DESCRIBE_S = 2.0


@dataclass(eq=False, repr=False)
class AdminPartitions:
    cluster: Cluster
    router: PartitionRouter
    access: CatalogAccess
    offsets: Offsets
    views: PartitionViews

    # --- describe --------------------------------------------------------------------------------

    async def describe_topic(
        self, request: pb.DescribeTopicRequest, call: Call
    ) -> pb.DescribeTopicResponse:
        deadline = Deadline.of(call)
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await self.access.replicated_topic(request.name, topic_id, deadline)
        within = Deadline(min(DESCRIBE_S, deadline.left_s()))
        query = pb.DescribeTopicRequest()
        chosen = chosen_partitions(topic, request.partitions)
        group_ids = [topic.group_ids[partition] for partition in chosen]
        answers = await self.router.ask_all(group_ids, self.views.describe, query, within)
        partitions = []
        for partition, answer in zip(chosen, answers, strict=True):
            group = self.access.catalog.host_group(topic.group_ids[partition])
            if isinstance(answer, RequestRefused):
                replicas = self._replicas_of(group) if group else ()
                answer = pb.PartitionDescription(
                    partition=partition, error=answer.error, replicas=replicas
                )
            if group is not None and group.recovered_at_ms:
                answer.recovered_at_ms = group.recovered_at_ms
            partitions.append(answer)
        return pb.DescribeTopicResponse(
            topic=described_topic(self.access.catalog, topic),
            partitions=partitions,
            subscriptions=[
                row.name for row in self.access.catalog.consuming_subscriptions(topic.number)
            ],
        )

    def _replicas_of(self, group: CatalogGroup) -> Iterator[pb.ReplicaInfo]:
        """Describes the replicas from the catalog, for a partition whose leader does not answer."""
        catalog = self.access.catalog
        for replica in sorted(group.replicas, key=lambda one: catalog.machine_of(one.node_id)):
            is_voter = replica.replica_id in group.observed.voters
            if not is_voter and catalog.member(replica.node_id) is None:
                continue  # It only holds the place of a replica until there is a node for one.
            yield pb.ReplicaInfo(
                node_id=catalog.machine_of(replica.node_id),
                worker=worker_of(catalog, replica.node_id),
                replica_id=replica.replica_id,
                role=pb.REPLICA_ROLE_VOTER if is_voter else pb.REPLICA_ROLE_LEARNER,
                alive=self.cluster.is_alive(replica.node_id),
            )

    # --- offsets, records ------------------------------------------------------------------------

    async def list_offsets(
        self, request: pb.ListOffsetsRequest, call: Call
    ) -> pb.ListOffsetsResponse:
        deadline = Deadline.of(call)
        queries = request.queries
        if not 1 <= len(queries) <= OFFSET_QUERIES_MAX:
            text = f"{len(queries)} given, 1 to {OFFSET_QUERIES_MAX} are allowed"
            raise bad_request("queries", text)
        check_queries(queries, request.by)
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await self.router.topic(request.topic, topic_id, deadline)
        results = await self.offsets.of_topic(topic, queries, request.by, deadline)
        return pb.ListOffsetsResponse(results=results)

    async def get_record(self, request: pb.GetRecordRequest, call: Call) -> pb.GetRecordResponse:
        """Raises RequestRefused."""
        bytes_max = check_message_bytes(request.max_message_bytes)
        deadline = Deadline.of(call)
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await self.router.topic(request.topic, topic_id, deadline)
        group_id = self.router.group_id(topic, request.partition)
        response = await self.router.ask(group_id, self.views.record, request, deadline)
        response.topic_id = topic.topic_id
        size = response.ByteSize()
        if size > bytes_max:
            text = f"the answer has {size} bytes, more than max_message_bytes: {bytes_max}"
            raise RequestRefused("RECORD_TOO_LARGE", text)
        return response

    async def delete_records(
        self, request: pb.DeleteRecordsRequest, call: Call
    ) -> pb.DeleteRecordsResponse:
        """Checks all offsets before it deletes anything. Raises RequestRefused.

        After OUTCOME_UNKNOWN, repeating the call deletes the rest. A partition with an open
        transaction below its offset refuses with OPERATION_CONFLICT."""
        deadline = Deadline.of(call)
        if not request.before:
            raise bad_request("before", "is required: records below these offsets are deleted")
        if len({cutoff.partition for cutoff in request.before}) < len(request.before):
            raise bad_request("before", "names a partition twice")
        queries = [
            pb.OffsetQuery(partition=cutoff.partition, start=StartPosition(offset=cutoff.offset))
            for cutoff in request.before
        ]
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await self.router.topic(request.topic, topic_id, deadline)
        await self.offsets.resolve(topic, queries, deadline)
        last = max(cutoff.partition for cutoff in request.before)
        topic = await self.router.with_partition(topic, last, deadline)

        async def ask(cutoff: pb.PartitionOffset) -> pb.DeleteRecordsResponse:
            asked = pb.DeleteRecordsRequest(before=[cutoff])
            group_id = topic.group_ids[cutoff.partition]
            return await self.router.ask(group_id, self.views.delete, asked, deadline)

        response = pb.DeleteRecordsResponse()
        answers = await ask_all(list(request.before), ask)
        for cutoff, answer in zip(request.before, answers, strict=True):
            if isinstance(answer, RequestRefused):
                if answer.reason == "OPERATION_CONFLICT":
                    why = answer.error.message
                    text = f"nothing was deleted in partition {cutoff.partition}: {why}"
                    raise RequestRefused("OPERATION_CONFLICT", text) from answer
                text = f"some records may be deleted, others not: {answer}"
                raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=True) from answer
            response.earliest.extend(answer.earliest)
            response.deleted_records += answer.deleted_records
            if (earliest := answer.earliest[0].offset) < cutoff.offset:
                response.warnings.append(
                    f"partition {cutoff.partition} keeps its records from offset {earliest} on,"
                    " because that one is being moved to another queue or topic"
                )
        return response

    # --- producers -------------------------------------------------------------------------------

    async def list_producers(
        self, request: pb.ListProducersRequest, call: Call
    ) -> pb.ListProducersResponse:
        deadline = Deadline.of(call)
        size = page_size(request.page_size)
        topic = await self.access.topic(request.topic, None, deadline)

        async def ask(group_id: int, token: str) -> tuple[list[pb.ProducerInfo], str]:
            wanted = pb.ListProducersRequest(page_size=size, page_token=token)
            answer = await self.router.ask(group_id, self.views.producers, wanted, deadline)
            return list(answer.producers), answer.next_page_token

        found, token = await partition_page(topic, request, ask, lambda one: one.producer_id)
        return pb.ListProducersResponse(producers=found, next_page_token=token)
