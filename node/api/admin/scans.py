"""Reads a topic in bounded pages, one partition after another.

TraceRecord searches each partition backwards, and SummarizeDeadLetters reads forwards. A page token
holds the index of the partition and the offset at which to continue.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.subscriptions.partition_pages import decode_page_token, encode_page_token
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter
from node.store.metadata.topics.model import Topic
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import admin_pb2 as pb

PARTITIONS_PER_PAGE = 64
# A leader stops reading after this time, well before the router would repeat the request.
STEP_S = 1.0
# Reading a batch costs about as much as this many bytes, however small it is.
BATCH_COST_BYTES = 2_048
OFFSET_MAX = 2**53 - 1

_PAGE_TIMEOUT_S = 2.0
_LEADER_TIMEOUT_S = 2.5
_ELECTION_WAIT_S = 0.3
_UNAVAILABLE = ("NO_LEADER", "FEATURE_NOT_ENABLED")


async def ask_briefly[Q, R](
    router: PartitionRouter,
    group_id: int,
    operation: PartitionOperation[Q, R],
    request: Q,
    deadline: Deadline,
) -> R | RequestRefused:
    """Returns the leader's answer, or why there is none, without waiting for a long outage."""
    wait_s = _LEADER_TIMEOUT_S if router.reaches_leader(group_id) else _ELECTION_WAIT_S
    try:
        return await router.ask(
            group_id, operation, request, Deadline(min(wait_s, deadline.left_s()))
        )
    except RequestRefused as refused:
        if refused.reason not in _UNAVAILABLE:
            raise
        return refused


async def scan_page(
    router: PartitionRouter,
    topic: Topic,
    operation: PartitionOperation[own.ScanRequest, own.ScanResponse],
    request: own.ScanRequest,
    response: pb.TraceRecordResponse | pb.SummarizeDeadLettersResponse,
    *,
    partitions: Sequence[int],
    page_token: str,
    deadline: Deadline,
) -> list[own.ScanResponse]:
    """Reads partitions in order until a limit of `request`, which it decrements, is used up.

    It returns their answers, and sets `scanned` and `next_page_token` of the response. A partition
    that does not answer is skipped, and its range carries the error.
    """
    first, position = decode_page_token(page_token)
    if first >= len(partitions) or position > OFFSET_MAX:
        raise bad_request("page_token", "does not belong to this request")
    request.position = position
    answers = []
    within = Deadline(min(_PAGE_TIMEOUT_S, deadline.left_s() / 2))
    is_search = request.WhichOneof("wanted") is not None
    for index in range(first, len(partitions)):
        group_id = topic.group_ids[partitions[index]]
        answer = await ask_briefly(router, group_id, operation, request, deadline)
        if isinstance(answer, RequestRefused):
            skipped = pb.ScannedRange(partition=partitions[index], error=answer.error)
            answer = own.ScanResponse(range=skipped)
        answers.append(answer)
        scanned = answer.range
        response.scanned.append(scanned)
        if scanned.remaining_records:
            position = scanned.first_offset if is_search else scanned.end_offset
            response.next_page_token = encode_page_token(index, position)
            break
        request.position = 0
        request.records_max = max(0, request.records_max - scanned.scanned_records)
        request.bytes_max = max(0, request.bytes_max - answer.scanned_bytes)
        request.matches_max -= len(answer.offsets)
        has_budget = request.records_max and request.bytes_max and within.left_s()
        is_full = len(answers) == PARTITIONS_PER_PAGE or (is_search and not request.matches_max)
        if index + 1 < len(partitions) and (is_full or not has_budget):
            response.next_page_token = encode_page_token(index + 1, 0)
            break
    return answers
