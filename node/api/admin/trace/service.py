"""Implements TraceRecord: finds the requested records and traces each one."""

from __future__ import annotations

from node.api.admin.scans import OFFSET_MAX, ask_briefly, scan_page
from node.api.admin.trace.operations import TraceOperations
from node.api.admin.trace.tracer import Tracer
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.rpc.fan_out import ask_each
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.topics.key_hashes import partition_of_key
from node.store.metadata.topics.model import Topic
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

MATCHES = 5
MATCHES_MAX = 20
RECORDS_PER_PAGE = 200_000
BYTES_PER_PAGE = 32 << 20
# Clients accept 4 MiB by default. Beyond this size, subscriptions are omitted.
RESPONSE_BYTES_MAX = 3 << 20
_DEDUP_LOOKUP_TIMEOUT_S = 3.0

_Position = tuple[int, int]  # A partition and an offset.


class AdminTraces:
    """Serves TraceRecord. `node/api/access/trace_access.py` removes what the caller may not see."""

    def __init__(self, access: CatalogAccess, operations: TraceOperations) -> None:
        self._access = access
        self._operations = operations
        self._router = operations.router

    async def trace_record(
        self, request: pb.TraceRecordRequest, call: Call
    ) -> pb.TraceRecordResponse:
        """Returns a partial trace instead of an error if a partition does not answer."""
        _check(request)
        deadline = Deadline.of(call)
        topic = await self._access.topic(request.topic, None, deadline)
        if request.subscription:
            await self._access.known_subscription(topic, request.subscription, None, deadline)
        if request.HasField("partition"):
            self._router.group_id(topic, request.partition)  # raises if there is no such partition
        elif not request.HasField("offset"):
            topic = await self._router.with_all_partitions(topic)
        response = pb.TraceRecordResponse()
        positions = [(request.partition, request.offset)]
        if not request.HasField("offset"):
            positions = await self._search(topic, request, response, deadline)
        tracer = Tracer(self._operations, call, deadline)
        traces = await ask_each(
            positions, lambda position: tracer.trace(topic, *position, request.subscription)
        )
        originals = await _trace_originals(tracer, traces, topic, positions, request.subscription)
        response.traces.extend(traces)
        response.originals.extend(originals)
        _shorten(response)
        return response

    async def _search(
        self,
        topic: Topic,
        request: pb.TraceRecordRequest,
        response: pb.TraceRecordResponse,
        deadline: Deadline,
    ) -> list[_Position]:
        """Returns one page of the records with the request's key or dedup id. It notes in
        `response` which ranges were scanned, and the token of the next page."""
        scan = own.ScanRequest(
            records_max=RECORDS_PER_PAGE,
            bytes_max=BYTES_PER_PAGE,
            matches_max=request.page_size or MATCHES,
        )
        partitions = list(range(topic.partitions))
        if request.HasField("partition"):
            partitions = [request.partition]
        if request.HasField("key"):
            scan.key = request.key
            # The key's partition is searched first, but a producer may have chosen another.
            key_partition = partition_of_key(topic, request.key)
            partitions.sort(key=lambda partition: partition != key_partition)
        else:
            scan.dedup_id = request.dedup_id
            if not request.page_token:
                positions = await self._find_in_dedup_windows(
                    topic, partitions, scan, response, deadline
                )
                if positions:
                    return positions
        answers = await scan_page(
            self._router,
            topic,
            self._operations.search,
            scan,
            response,
            partitions=partitions,
            page_token=request.page_token,
            deadline=deadline,
        )
        return [(one.range.partition, offset) for one in answers for offset in one.offsets]

    async def _find_in_dedup_windows(
        self,
        topic: Topic,
        partitions: list[int],
        scan: own.ScanRequest,
        response: pb.TraceRecordResponse,
        deadline: Deadline,
    ) -> list[_Position]:
        """Looks for the dedup id among the ids that the leaders remember, which avoids a scan.

        Returns nothing if there is no match or more than one page, so that the caller scans.
        """
        request = own.ScanRequest(dedup_id=scan.dedup_id, window_only=True)
        within = Deadline(min(_DEDUP_LOOKUP_TIMEOUT_S, deadline.left_s() / 3))

        async def ask(partition: int) -> own.ScanResponse:
            group_id = topic.group_ids[partition]
            operation = self._operations.search
            answer = await ask_briefly(self._router, group_id, operation, request, within)
            if isinstance(answer, RequestRefused):
                return own.ScanResponse(range={"partition": partition, "error": answer.error})
            return answer

        answers = await ask_each(partitions, ask)
        found = [(one.range.partition, offset) for one in answers for offset in one.offsets]
        if not 0 < len(found) <= scan.matches_max:
            return []
        response.from_dedup_window = True
        response.scanned.extend(one.range for one in answers if one.range.HasField("error"))
        return found


async def _trace_originals(
    tracer: Tracer,
    traces: list[pb.RecordTrace],
    topic: Topic,
    traced_positions: list[_Position],
    subscription: str,
) -> list[pb.RecordTrace]:
    """Traces, once each, the records from which the dead letters and redriven copies among
    `traces` were made. The positions and the subscription refer to `topic`."""
    originals: dict[tuple[int, _Position], tuple[Topic, int, int]] = {}
    for candidates in await ask_each(traces, tracer.originals_of):
        for source, partition, offset in candidates:
            position = partition, offset
            is_traced = source.number == topic.number and position in traced_positions
            if not is_traced:
                originals[source.number, position] = source, partition, offset

    async def trace_original(original: tuple[Topic, int, int]) -> pb.RecordTrace:
        source, partition, offset = original
        only_subscription = subscription if source.number == topic.number else ""
        return await tracer.trace(source, partition, offset, only_subscription)

    return await ask_each(list(originals.values()), trace_original)


def _check(request: pb.TraceRecordRequest) -> None:
    check_within("page_size", request.page_size, 0, MATCHES_MAX)
    match request.WhichOneof("by"):
        case None:
            raise bad_request("offset", "or key or dedup_id is required")
        case "offset":
            check_within("offset", request.offset, 0, OFFSET_MAX)
            if not request.HasField("partition"):
                raise bad_request("partition", "is required with offset")
            if request.page_token:
                raise bad_request("page_token", "is only for a search by key or dedup_id")
        case "dedup_id" if not request.dedup_id:
            raise bad_request("dedup_id", "is empty")


def _shorten(response: pb.TraceRecordResponse) -> None:
    """Drops subscriptions from the last traces until the response fits into a message."""
    excess = response.ByteSize() - RESPONSE_BYTES_MAX
    for trace in reversed([*response.traces, *response.originals]):
        while excess > 0 and trace.subscriptions:
            excess -= trace.subscriptions.pop().ByteSize()
            trace.omitted_subscriptions += 1
