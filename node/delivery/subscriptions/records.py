"""Implements BrowseRecords and CancelRecords, which work on single records of a subscription."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from cluster import features
from node.base.filters.cel import FilterError, RecordFilter, search_filter
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import in_turns
from node.delivery.queue.coverage import PacedFilter
from node.delivery.queue.leader.leader_link import FindQueue
from node.delivery.queue.leader.registry import view_queue
from node.delivery.selectors import check_selector
from node.delivery.stream.failure_leader import FailureLeader
from node.delivery.subscriptions.browsed_pages import BrowsedPage
from node.delivery.subscriptions.browsing import browse
from node.delivery.subscriptions.consumers import queue_subscription, subscription_of
from node.delivery.subscriptions.other_readers import OtherReaders
from node.delivery.subscriptions.partition_pages import chosen_partitions
from node.log.read.offsets import Offsets, check_start
from node.partition.commands import CancelRecords, PurgeQueue, QueueSought, RecordsCancelled
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.topics.model import SubscriptionKind
from node.store.replica.local import LocalReplica
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import SETTLEMENT_OUTCOME_NOT_FOUND, StartPosition

CANCELS_MAX = 1_000


class AdminRecords:
    """Serves both calls on any node, by asking the leaders of the topic's partitions."""

    def __init__(
        self,
        router: PartitionRouter,
        access: CatalogAccess,
        offsets: Offsets,
        find: FindQueue,
        stream_failures: FailureLeader,
        other_readers: OtherReaders,
    ) -> None:
        self._router = router
        self._access = access
        self._offsets = offsets
        self._find = find
        self._stream_failures = stream_failures
        self._other_readers = other_readers
        self._cancel = router.offer("queue.cancel", self._cancel_here, changes=True)
        self._skip = router.offer("stream.cancel", self._skip_here, changes=True)
        self._browse = router.offer("queue.browse", self._browse_here)

    async def browse_records(
        self, request: pb.BrowseRecordsRequest, call: Call
    ) -> pb.BrowseRecordsResponse:
        """Merges the partitions by time, searching for about a second. Raises RequestRefused."""
        deadline = Deadline.of(call)
        if request.HasField("start"):
            check_start("start", request.start)
        if request.selector:
            check_selector("selector", request.selector)
        try:
            wanted = search_filter(request.filter) if request.filter else None
        except FilterError as error:
            raise bad_request("filter", str(error)) from None
        topic, subscription = await queue_subscription(self._access, request, deadline)
        named = [request.partition] if request.HasField("partition") else []
        if not named:
            topic = await self._router.with_all_partitions(topic)

        async def ask(partition: int, offset: int, size: int) -> pb.BrowseRecordsResponse:
            part = pb.BrowseRecordsRequest()
            part.CopyFrom(request)
            part.ClearField("start")
            part.subscription = subscription.subscription_id
            part.page_size = size
            part.page_token = str(offset)
            return await self._router.ask(topic.group_ids[partition], self._browse, part, deadline)

        async def find_offset(partition: int, start: StartPosition) -> pb.OffsetResult:
            query = pb.OffsetQuery(partition=partition, start=start)
            (result,) = await self._offsets.resolve(topic, [query], deadline)
            return result

        page = await BrowsedPage(request, chosen_partitions(topic, named), ask, find_offset).build()
        # This node applies the filter, because a leader of an older release would ignore it.
        return page if wanted is None else await _searched(page, wanted)

    async def cancel_records(
        self, request: pb.CancelRecordsRequest, call: Call
    ) -> pb.CancelRecordsResponse:
        """Cancels records by offset or dedup id. It may be repeated. If it raises RequestRefused,
        some records may have been cancelled."""
        deadline = Deadline.of(call)
        count = len(request.records) + len(request.dedup_ids)
        if request.waiting_dead_letters:
            if count:
                raise bad_request("waiting_dead_letters", "excludes records and dedup_ids")
            return await self._discard_letters(request, deadline)
        if not 1 <= count <= CANCELS_MAX:
            raise bad_request(
                "records", f"and dedup_ids: {count} given, 1 to {CANCELS_MAX} are allowed"
            )
        topic, row = await subscription_of(self._access, request, deadline)
        operation = self._cancel
        if row.kind is SubscriptionKind.STREAM:
            await self._router.ensure_cluster_version(features.STREAM_FAILURES)
            await self._other_readers.check_cancellation(topic, row, deadline)
            operation = self._skip
        by_partition: dict[int, pb.CancelRecordsRequest] = {}
        # Any partition may have stored a dedup id.
        everywhere = range(topic.partitions) if request.dedup_ids else ()
        for partition in (*everywhere, *(record.partition for record in request.records)):
            self._router.group_id(topic, partition)  # raises RequestRefused
            by_partition[partition] = pb.CancelRecordsRequest(
                subscription=row.subscription_id, dedup_ids=request.dedup_ids
            )
        for record in request.records:
            by_partition[record.partition].records.append(record)

        async def ask(partition: int) -> pb.CancelRecordsResponse:
            group_id = topic.group_ids[partition]
            return await self._router.ask(group_id, operation, by_partition[partition], deadline)

        return _in_request_order(request, await ask_each(list(by_partition), ask))

    async def _discard_letters(
        self, request: pb.CancelRecordsRequest, deadline: Deadline
    ) -> pb.CancelRecordsResponse:
        topic, row = await queue_subscription(self._access, request, deadline)
        part = pb.CancelRecordsRequest(subscription=row.subscription_id, waiting_dead_letters=True)
        answers = await ask_each(
            topic.group_ids,
            lambda group_id: self._router.ask(group_id, self._cancel, part, deadline),
        )
        count = sum(answer.discarded_dead_letters for answer in answers)
        return pb.CancelRecordsResponse(discarded_dead_letters=count)

    # These run on a partition's leader. The field `subscription` holds the subscription's id.

    async def _browse_here(
        self, local: LocalReplica, request: pb.BrowseRecordsRequest
    ) -> pb.BrowseRecordsResponse:
        """The page tokens of the request and the response are offsets."""
        await local.group.read_index()
        catalog = self._router.catalog
        queue, leader = view_queue(catalog, self._find, local, request.subscription)
        if leader is not None:
            settings = leader.settings()
        elif (row := catalog.subscription_by_id(request.subscription)) is not None:
            settings = settings_with_policies(catalog, row)
        else:
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted")
        return await browse(local, queue, PacedFilter(settings), request)

    async def _cancel_here(
        self, local: LocalReplica, request: pb.CancelRecordsRequest
    ) -> pb.CancelRecordsResponse:
        if request.waiting_dead_letters:
            count = await self._discard_letters_here(local, request.subscription)
            return pb.CancelRecordsResponse(discarded_dead_letters=count)
        await self._router.offer_machine_version(local, features.SCATTERED_REMOVALS)
        leader = self._find(local.group_id, request.subscription)

        async def cancel(offsets: tuple[int, ...]) -> Sequence[int]:
            command = CancelRecords(local.store.stamp(), request.subscription, offsets)
            reply = await propose(local, command)
            assert isinstance(reply, RecordsCancelled), f"{reply}"
            leader.changed()
            return reply.outcomes

        return await _cancel_named(local, request, cancel)

    async def _skip_here(
        self, local: LocalReplica, request: pb.CancelRecordsRequest
    ) -> pb.CancelRecordsResponse:
        cancel = partial(self._stream_failures.cancel, local, request.subscription)
        return await _cancel_named(local, request, cancel)

    async def _discard_letters_here(self, local: LocalReplica, subscription_id: str) -> int:
        leader = self._find(local.group_id, subscription_id)
        end_number = leader.dead_letters.waiting_below
        if not (end_number or leader.queue.kept_letters):
            return 0
        end_number = end_number or leader.queue.dead_letters.first_number
        purge = PurgeQueue(local.store.stamp(), subscription_id, 0, letters_below=end_number)
        reply = await propose(local, purge)
        assert isinstance(reply, QueueSought), f"{reply}"
        leader.changed()
        return reply.passed_records


async def _cancel_named(
    local: LocalReplica,
    request: pb.CancelRecordsRequest,
    cancel: Callable[[tuple[int, ...]], Awaitable[Sequence[int]]],
) -> pb.CancelRecordsResponse:
    """Returns a result for each of `records`, and for each known one of `dedup_ids`. `cancel`
    returns an outcome for each offset."""
    machine = local.store.machine
    response = pb.CancelRecordsResponse()
    for record in request.records:
        response.results.add(partition=local.partition, offset=record.offset)
    now_ms = local.store.stamp().log_time_ms
    for dedup_id in request.dedup_ids:
        stored = machine.dedup.find(dedup_id.encode(), machine.settings, now_ms)
        if stored is not None:
            response.results.add(
                partition=local.partition, offset=stored.base_offset, dedup_id=dedup_id
            )
    offsets = tuple(sorted({result.offset for result in response.results}))
    if offsets:
        outcomes = dict(zip(offsets, await cancel(offsets), strict=True))
        for result in response.results:
            result.outcome = outcomes[result.offset]  # type: ignore[assignment]
    return response


async def _searched(
    page: pb.BrowseRecordsResponse, wanted: RecordFilter
) -> pb.BrowseRecordsResponse:
    """Reduces a page to its matches. They have a field of their own, so that a caller cannot take
    the page of a node that does not know filters for matches."""
    search = pb.RecordSearch(scanned_records=len(page.records))
    for browsed in page.records:
        if not browsed.HasField("record"):  # It is too large for a listing.
            search.unsearched_records += 1
        elif await in_turns(wanted.steps(browsed.record)):
            search.matches.append(browsed)
    return pb.BrowseRecordsResponse(search=search, next_page_token=page.next_page_token)


def _in_request_order(
    request: pb.CancelRecordsRequest, answers: Iterable[pb.CancelRecordsResponse]
) -> pb.CancelRecordsResponse:
    """Merges the answers of the partitions: first for `records`, and then for `dedup_ids`."""
    by_offset: dict[tuple[int, int], pb.CancelResult] = {}
    by_id: dict[str, list[pb.CancelResult]] = {}
    for answer in answers:
        for result in answer.results:
            if result.dedup_id:
                by_id.setdefault(result.dedup_id, []).append(result)
            else:
                by_offset[result.partition, result.offset] = result
    results = [by_offset[record.partition, record.offset] for record in request.records]
    for dedup_id in request.dedup_ids:
        not_found = pb.CancelResult(dedup_id=dedup_id, outcome=SETTLEMENT_OUTCOME_NOT_FOUND)
        results += by_id.get(dedup_id, [not_found])
    return pb.CancelRecordsResponse(results=results)
