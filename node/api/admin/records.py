"""AdminService: records of queue subscriptions."""

from __future__ import annotations

from cluster import features
from node.api.admin.browsing import BYTES_MAX
from node.api.admin.record_views import RecordViews
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.paging import page_size
from node.delivery.selectors import check_selector
from node.delivery.subscriptions.consumers import queue_subscription
from node.delivery.subscriptions.partition_pages import place_of, place_token
from node.log.read.offsets import Offsets, check_start
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import Topic
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import SETTLEMENT_OUTCOME_NOT_FOUND, StartPosition

CANCELS_MAX = 1_000
BROWSE_S = 1.0


class AdminRecords:
    def __init__(
        self,
        *,
        access: CatalogAccess,
        router: PartitionRouter,
        offsets: Offsets,
        views: RecordViews,
    ) -> None:
        self._access = access
        self._router = router
        self._offsets = offsets
        self._views = views

    async def browse_records(
        self, request: pb.BrowseRecordsRequest, call: Call
    ) -> pb.BrowseRecordsResponse:
        """One partition after the other, as long as it takes no longer than BROWSE_S. Raises
        RequestRefused."""
        deadline, size = Deadline.of(call), page_size(request.page_size)
        within = Deadline(BROWSE_S)
        if request.HasField("start"):
            check_start("start", request.start)
        if request.selector:
            check_selector("selector", request.selector)
            await self._router.ensure_cluster_version(features.SELECTORS)
        first, offset = place_of(request.page_token)
        topic, row = await queue_subscription(self._access, request, deadline)
        last = topic.partitions - 1
        if request.HasField("partition"):
            self._router.group_id(topic, request.partition)  # raises RequestRefused
            first, last = max(first, request.partition), request.partition
        wanted = pb.BrowseRecordsRequest()
        wanted.CopyFrom(request)
        wanted.ClearField("start")
        wanted.subscription = row.subscription_id
        response = pb.BrowseRecordsResponse()
        for partition in range(first, last + 1):
            wanted.page_size = size - len(response.records)
            if not offset and request.HasField("start"):
                offset = await self._offset_of(request.start, topic, partition, deadline)
            wanted.page_token = str(offset)
            group_id = topic.group_ids[partition]
            answer = await self._router.ask(group_id, self._views.browse, wanted, deadline)
            response.records.extend(answer.records)
            offset = int(answer.next_page_token or 0)
            if offset:
                response.next_page_token = place_token(partition, offset)
                break
            is_full = len(response.records) == size or response.ByteSize() > BYTES_MAX
            if partition < last and (is_full or not within.left_s()):
                response.next_page_token = place_token(partition + 1, 0)
                break
        return response

    async def _offset_of(
        self, start: StartPosition, topic: Topic, partition: int, deadline: Deadline
    ) -> int:
        if start.HasField("offset"):
            return start.offset
        query = pb.OffsetQuery(partition=partition, start=start)
        (result,) = await self._offsets.resolve(topic, [query], deadline)
        return result.offset

    async def cancel_records(
        self, request: pb.CancelRecordsRequest, call: Call
    ) -> pb.CancelRecordsResponse:
        """May be repeated. Raises RequestRefused: then some may be cancelled."""
        deadline = Deadline.of(call)
        count = len(request.records) + len(request.dedup_ids)
        if not 1 <= count <= CANCELS_MAX:
            raise bad_request(
                "records", f"and dedup_ids: {count} given, 1 to {CANCELS_MAX} are allowed"
            )
        topic, row = await queue_subscription(self._access, request, deadline)
        asked: dict[int, pb.CancelRecordsRequest] = {}
        everywhere = range(topic.partitions) if request.dedup_ids else ()
        for partition in (*everywhere, *(record.partition for record in request.records)):
            self._router.group_id(topic, partition)  # raises RequestRefused
            asked[partition] = pb.CancelRecordsRequest(
                subscription=row.subscription_id, dedup_ids=request.dedup_ids
            )
        for record in request.records:
            asked[record.partition].records.append(record)

        async def ask(partition: int) -> pb.CancelRecordsResponse:
            group_id = topic.group_ids[partition]
            return await self._router.ask(group_id, self._views.cancel, asked[partition], deadline)

        by_place: dict[tuple[int, int], pb.CancelResult] = {}
        by_id: dict[str, list[pb.CancelResult]] = {}
        for answer in await ask_each(list(asked), ask):
            for result in answer.results:
                if result.dedup_id:
                    by_id.setdefault(result.dedup_id, []).append(result)
                else:
                    by_place[result.partition, result.offset] = result
        return pb.CancelRecordsResponse(
            results=[
                *(by_place[record.partition, record.offset] for record in request.records),
                *(
                    result
                    for dedup_id in request.dedup_ids
                    for result in by_id.get(dedup_id, [_not_found(dedup_id)])
                ),
            ]
        )


def _not_found(dedup_id: str) -> pb.CancelResult:
    return pb.CancelResult(dedup_id=dedup_id, outcome=SETTLEMENT_OUTCOME_NOT_FOUND)
