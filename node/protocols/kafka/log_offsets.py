"""Serves ListOffsets and DeleteRecords.

ListOffsets finds the first record at or after a timestamp; a negative timestamp selects a special
offset instead. In responses, -1 means "none". `name` is Kafka's name of a topic, and `topic` is its
full name in the broker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import Any

from kafka.protocol.admin import DeleteRecordsRequest, DeleteRecordsResponse
from kafka.protocol.consumer import ListOffsetsRequest, ListOffsetsResponse

from node.api.records import NUMBER_MAX
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.protocols.kafka.admin.topic_configs import TopicConfigs
from node.protocols.kafka.errors import KafkaCode
from node.protocols.kafka.fetch import READ_COMMITTED
from node.protocols.kafka.names import topic_name
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import find_topic
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb

# The special timestamps of ListOffsets.
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3  # the record with the highest timestamp
EARLIEST_LOCAL = -4  # the first record on local disks
LATEST_TIERED = -5  # the last record in the remote store
EARLIEST_PENDING_UPLOAD = -6  # the first record that is not yet in the remote store
_FIRST_VERSIONS = {
    MAX_TIMESTAMP: 7,
    EARLIEST_LOCAL: 8,
    LATEST_TIERED: 9,
    EARLIEST_PENDING_UPLOAD: 11,
}
_LIST_TIMEOUT_MS = 5_000
_DELETE_TIMEOUT_MS_MIN = 1_000
_DELETE_TIMEOUT_MS_MAX = 60_000
_ListedTopic = ListOffsetsResponse.ListOffsetsTopicResponse
_DeletedTopic = DeleteRecordsResponse.DeleteRecordsTopicResult


class KafkaLogOffsets(KafkaModule):
    """Asks each partition's leader, so that a result includes every acknowledged record."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(ListOffsetsRequest, 1, 11, self._list_offsets, cancels_on_close=True)
        yield KafkaRoute(DeleteRecordsRequest, 0, 2, self._delete_records)

    async def _list_offsets(self, call: KafkaCall, request: Any) -> Any:
        call.limit_time(_LIST_TIMEOUT_MS)
        is_committed = request.isolation_level == READ_COMMITTED
        topics = await _by_topic(request, partial(self._list_partition, call, is_committed))
        return ListOffsetsResponse(
            topics=await call.rows(_ListedTopic(name=n, partitions=p) for n, p in topics)
        )

    async def _list_partition(
        self, call: KafkaCall, is_committed: bool, name: str, wanted: Any
    ) -> Any:
        index = wanted.partition_index
        row = partial(_ListedTopic.ListOffsetsPartitionResponse, partition_index=index)
        try:
            offset, time_ms = await self._find_offset(
                call, name, index, wanted.timestamp, is_committed
            )
        except RequestRefused as refused:
            return row(error_code=call.fail(refused), timestamp=-1, offset=-1, leader_epoch=-1)
        return row(error_code=KafkaCode.NONE, timestamp=time_ms, offset=offset, leader_epoch=-1)

    async def _find_offset(
        self, call: KafkaCall, name: str, partition: int, time_ms: int, is_committed: bool
    ) -> tuple[int, int]:
        """Returns an offset and its timestamp, or -1 for each that does not exist."""
        topic = checked_name(name, partition)
        if time_ms < EARLIEST and call.version < _FIRST_VERSIONS.get(time_ms, inf):
            text = f"version {call.version} of ListOffsets has no timestamp {time_ms}"
            raise RequestRefused("FEATURE_NOT_ENABLED", text)
        if time_ms in (EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD):
            return await self._find_tier_boundary(call, name, partition, time_ms), -1
        if time_ms == MAX_TIMESTAMP:
            asked = admin.GetRecordRequest(topic=topic, partition=partition)
            newest = await self._api.log_reading.newest_created(asked, call.context)
            time_ms = newest.time_ms
        # A query without a start finds the end of the partition.
        query = admin.OffsetQuery(partition=partition, include_uncommitted=not is_committed)
        if time_ms == EARLIEST:
            query.start.earliest.SetInParent()
        elif time_ms != LATEST:
            query.start.time_ms = min(time_ms, NUMBER_MAX)
        by = pb.TIME_BY_CREATED if time_ms >= 0 else pb.TIME_BY_APPENDED
        result = await self._ask(call, topic, query, by)
        if time_ms < 0:
            return result.offset, -1
        return (result.offset, result.time_ms) if result.HasField("time_ms") else (-1, -1)

    async def _find_tier_boundary(
        self, call: KafkaCall, name: str, partition: int, which: int
    ) -> int:
        """Answers EARLIEST_LOCAL, LATEST_TIERED and EARLIEST_PENDING_UPLOAD. A record is either
        local or remote, so all three follow from `local_offset`: the first local offset, or 0 if
        nothing is remote."""
        # Any query reports that offset, and one for the end does not read the remote store.
        query = admin.OffsetQuery(partition=partition)
        result = await self._ask(call, topic_name(name), query, pb.TIME_BY_APPENDED)
        if which == LATEST_TIERED:
            return result.local_offset - 1
        if result.local_offset:
            return result.local_offset
        if which == EARLIEST_PENDING_UPLOAD:
            topic = await find_topic(self._topology, call, name)
            if not TopicConfigs.of(topic, self._definitions.policy_retention(topic)).is_tiered:
                return -1
        earliest, _ = await self._find_offset(call, name, partition, EARLIEST, is_committed=False)
        return earliest

    async def _ask(
        self, call: KafkaCall, topic: str, query: admin.OffsetQuery, by: pb.TimeBy
    ) -> admin.OffsetResult:
        request = admin.ListOffsetsRequest(topic=topic, queries=[query], by=by)
        (result,) = (await self._api.admin.list_offsets(request, call.context)).results
        if result.HasField("error"):
            raise RequestRefused.from_error(result.error)
        return result

    async def _delete_records(self, call: KafkaCall, request: Any) -> Any:
        timeout_ms = max(request.timeout_ms, _DELETE_TIMEOUT_MS_MIN)
        call.limit_time(min(timeout_ms, _DELETE_TIMEOUT_MS_MAX))
        topics = await _by_topic(request, partial(self._delete_in_partition, call))
        results = await call.rows(_DeletedTopic(name=n, partitions=p) for n, p in topics)
        return DeleteRecordsResponse(topics=results)

    async def _delete_in_partition(self, call: KafkaCall, name: str, wanted: Any) -> Any:
        partition = wanted.partition_index
        offset = wanted.offset
        row = partial(_DeletedTopic.DeleteRecordsPartitionResult, partition_index=partition)
        try:
            topic = checked_name(name, partition)
            if offset == LATEST:
                offset, _ = await self._find_offset(
                    call, name, partition, LATEST, is_committed=False
                )
            elif not 0 <= offset <= NUMBER_MAX:
                raise RequestRefused("OFFSET_OUT_OF_RANGE", f"there is no offset {offset}")
            before = admin.PartitionOffset(partition=partition, offset=offset)
            request = admin.DeleteRecordsRequest(topic=topic, before=[before])
            response = await self._api.admin.delete_records(request, call.context)
            if response.earliest[0].offset >= offset:
                return row(low_watermark=response.earliest[0].offset, error_code=KafkaCode.NONE)
            # An unfinished redrive has kept some records. Kafka's tools would report a partial
            # deletion as complete, so this is an error.
            code = call.fail(KafkaCode.POLICY_VIOLATION)
        except RequestRefused as refused:
            is_blocked = refused.reason == "OPERATION_CONFLICT"
            code = call.fail(KafkaCode.POLICY_VIOLATION if is_blocked else refused)
        return row(low_watermark=-1, error_code=code)


async def _by_topic(
    request: Any, answer: Callable[[str, Any], Awaitable[Any]]
) -> Iterable[tuple[str, list[Any]]]:
    """Answers all partitions of a request concurrently. `answer` must not raise RequestRefused."""
    asked = [(topic.name, one) for topic in request.topics for one in topic.partitions]

    async def ask(pair: tuple[str, Any]) -> Any:
        await asyncio.sleep(0)  # Thousands of refusals in a row would block the node.
        return await answer(*pair)

    answers = iter(await ask_all(asked, ask))
    # The answers are in the order of the request, so each topic takes the next few.
    return ((topic.name, list(islice(answers, len(topic.partitions)))) for topic in request.topics)


def checked_name(name: str, partition: int) -> str:
    """Returns the topic's full name. An invalid name or partition is refused as not found."""
    if partition < 0:
        raise RequestRefused("PARTITION_NOT_FOUND", f"there is no partition {partition}")
    try:
        return topic_name(name)
    except RequestRefused as refused:
        raise RequestRefused("TOPIC_NOT_FOUND", refused.error.message) from refused
