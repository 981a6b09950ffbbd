"""Finds out which records of a local topic the source of a mirror does not have.

In a failback, the former primary cluster mirrors its promoted standby. It may have records that
never reached the standby, which operators need to know before its topics are replaced.

The *extent* of a partition is its range of offsets. A partition that was promoted from a copy is a
*fork*: it remembers its original topic, and the offset below which the two are equal.

The extent of a copy also has its position in the source's log: `source_index`, in the history of
that log that `lineage` identifies. A shared group keeps one such *cursor* for each mirror.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice, zip_longest

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.feed_methods import DESCRIBE_FORKS
from node.base.work.steps import slices
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.standby.link import SourceLink
from node.partition.commands import UNSTAMPED, MoveCursor
from node.store.metadata.mirrors.model import OUTGOING_PHASES
from node.store.metadata.partition_router import propose
from node.store.metadata.topics.model import Topic
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.v1 import mirror_feed_pb2 as pb

NOTHING_OWN = "the source has all its records"
_NAMES_MAX = 64
_SHOWN_PARTITIONS_MAX = 20
_ASK_TIMEOUT_S = 3.0


class Extents:
    """Reads extents from this cluster's leaders, for its own mirrors and for other clusters."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._catalog = context.catalog
        self._query = context.router.offer("mirror.extent", self._answer)

    async def of_group(
        self, group_id: int, mirror: int = 0, *, resets_cursor: bool = False
    ) -> pb.PartitionExtent:
        """Returns a Raft group's extent. `resets_cursor` first discards the mirror's position in a
        shared group. Raises RequestRefused."""
        query = pb.ExtentQuery(mirror=mirror, resets_cursor=resets_cursor)
        return await self._context.router.ask(
            group_id, self._query, query, Deadline(_ASK_TIMEOUT_S)
        )

    async def _answer(self, local: LocalReplica, query: pb.ExtentQuery) -> pb.PartitionExtent:
        await local.group.read_index()
        if query.resets_cursor and query.mirror in local.store.machine.mirror.cursors:
            await propose(local, MoveCursor(UNSTAMPED, query.mirror))
        machine = local.store.machine
        table = local.store.machine.mirror
        extent = pb.PartitionExtent(
            first_offset=machine.first_offset,
            next_offset=machine.next_offset,
            forked_topic_id=table.forked_topic_id,
            forked_offset=table.forked_offset,
            lineage=table.lineage,
        )
        if isinstance(local.store, SharedStore) and (cursor := table.cursors.get(query.mirror)):
            extent.lineage = cursor.lineage
            extent.source_index = cursor.index
        elif table.lineage and not table.copy_index:  # An unfinished full copy has no position.
            extent.source_index = table.source_index
        return extent

    async def _of_topic(self, topic: Topic | None) -> pb.TopicExtents:
        group_ids = topic.group_ids if topic else ()
        router = self._context.router
        answers = await router.ask_all(
            group_ids, self._query, pb.ExtentQuery(), Deadline(_ASK_TIMEOUT_S)
        )
        return pb.TopicExtents(
            partitions=(
                pb.PartitionExtent(error=answer.error.message)
                if isinstance(answer, RequestRefused)
                else answer
                for answer in answers
            )
        )

    async def describe_forks(
        self, request: pb.DescribeForksRequest, call: Call
    ) -> pb.DescribeForksResponse:
        if len(request.names) > _NAMES_MAX:
            raise bad_request("names", f"at most {_NAMES_MAX} are allowed")
        await self._context.access.current(Deadline.of(call))
        topics = list(map(self._catalog.topic_by_name, request.names))
        return pb.DescribeForksResponse(topics=await ask_each(topics, self._of_topic))

    async def own_records(
        self, link: SourceLink, source_id: str, names: Mapping[str, str]
    ) -> dict[str, str]:
        """Returns a description of the records that the source lacks, by topic id. It is empty if
        there are certainly none. `names` maps the ids of local topics to their names at the source.
        Raises SourceError."""
        texts = {}
        topics = list(filter(None, map(self._catalog.topic_by_id, names)))
        for batch in slices(topics, _NAMES_MAX):
            request = pb.DescribeForksRequest(names=(names[topic.topic_id] for topic in batch))
            forks = (await link.call_any(DESCRIBE_FORKS, request)).topics
            extents = await ask_each(batch, self._of_topic)
            for topic, here, there in zip(batch, extents, forks, strict=True):
                texts[topic.topic_id] = self._describe_difference(topic, here, there, source_id)
        return texts

    def _describe_difference(
        self, topic: Topic, here: pb.TopicExtents, there: pb.TopicExtents, source_id: str
    ) -> str:
        """Describes the offsets of a topic that its fork lacks, or may lack."""
        own = list[str]()
        unsure = list[str]()
        # A partition that the source lacks gets an empty extent. Its extra ones are ignored.
        pairs = zip_longest(here.partitions, there.partitions, fillvalue=pb.PartitionExtent())
        for partition, (local, fork) in enumerate(islice(pairs, len(topic.group_ids))):
            group_id = topic.group_ids[partition]
            first = local.first_offset
            end = local.next_offset
            is_fork = fork.forked_topic_id == topic.topic_id
            if error := local.error or fork.error:
                unsure.append(f"partition {partition} ({error})")
            elif is_fork and first < end and self._was_recovered(group_id, source_id):
                unsure.append(f"{_offsets(first, end, partition)} (after a forced recovery)")
            else:
                first_own = max(first, fork.forked_offset if is_fork else 0)
                if first_own < end:
                    own.append(_offsets(first_own, end, partition))
        clauses = []
        if own:
            clauses.append(f"only this cluster has {_listed(own)}")
        if unsure:
            clauses.append(f"the source may lack {_listed(unsure)}")
        return "; ".join(clauses)

    def _was_recovered(self, group_id: int, source_id: str) -> bool:
        """Returns whether the partition may have reused offsets since that cluster copied it."""
        outgoing = (row for row in self._catalog.mirrors.values() if row.phase in OUTGOING_PHASES)
        times = (row.created_at_ms for row in outgoing if row.peer_cluster_id == source_id)
        group = self._catalog.host_group(group_id)
        return group is not None and group.recovered_at_ms > min(times, default=0)


def _offsets(first: int, end: int, partition: int) -> str:
    offsets = f"offset {first}" if end == first + 1 else f"offsets {first} to {end - 1}"
    return f"{offsets} of partition {partition}"


def _listed(items: list[str]) -> str:
    more = len(items) - _SHOWN_PARTITIONS_MAX
    text = ", ".join(items[:_SHOWN_PARTITIONS_MAX])
    if more > 0:
        text += f" and {more} more partitions"
    return text
