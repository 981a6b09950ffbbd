"""Builds a page of BrowseRecords from the answers of the partitions' leaders.

Records are ordered by append time, partition and offset. A page token holds these three values of
the place at which the next page begins, so its size does not depend on the number of partitions.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from node.base.records.ingest import NUMBER_MAX
from node.base.records.merging import Ranked, merged
from node.base.rpc.call import Deadline
from node.base.rpc.errors import bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.paging import after_of, page_size, token_of
from node.delivery.subscriptions.browsing import BYTES_MAX
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.messaging_pb2 import StartPosition

BROWSE_S = 1.0

# Takes a partition, an offset and a page size. The token of the answer is an offset.
AskLeader = Callable[[int, int, int], Awaitable[pb.BrowseRecordsResponse]]
FindOffset = Callable[[int, StartPosition], Awaitable[pb.OffsetResult]]


class _Place(NamedTuple):
    time_ms: int  # It is 0 if only one partition is listed.
    partition: int
    offset: int


class BrowsedPage:
    """Answers one request. The constructor and `build` raise RequestRefused."""

    def __init__(
        self,
        request: pb.BrowseRecordsRequest,
        partitions: Sequence[int],
        ask: AskLeader,
        find_offset: FindOffset,
    ) -> None:
        self._request = request
        self._partitions = partitions
        self._ask = ask
        self._find_offset = find_offset
        self._size = page_size(request.page_size)
        self._begin = _decode(request.page_token, partitions)
        self._response = pb.BrowseRecordsResponse()

    async def build(self) -> pb.BrowseRecordsResponse:
        if len(self._partitions) > 1:
            return await self._merge()
        (partition,) = self._partitions
        answer = await self._ask(partition, await self._first_offset(partition), self._size)
        if answer.next_page_token:
            answer.next_page_token = token_of(f"{partition}/{answer.next_page_token}")
        return answer

    async def _merge(self) -> pb.BrowseRecordsResponse:
        share = -(-self._size // len(self._partitions))

        async def ask_first(partition: int) -> pb.BrowseRecordsResponse:
            return await self._ask(partition, await self._first_offset(partition), share)

        scan_deadline = Deadline(BROWSE_S)
        answers = await ask_each(self._partitions, ask_first)
        sources = [
            ((), self._records(partition, answer))
            for partition, answer in zip(self._partitions, answers, strict=True)
        ]
        response = self._response
        size_bytes = 0
        async with aclosing(merged(sources)) as items:
            async for (time_ms, partition, offset), record in items:
                is_full = len(response.records) == self._size or size_bytes > BYTES_MAX
                if is_full or (record is None and not scan_deadline.left_s()):
                    response.next_page_token = token_of(f"{partition}/{offset}/{time_ms}")
                    break
                if record is not None:
                    response.records.append(record)
                    size_bytes += record.ByteSize()
        return response

    async def _records(
        self, partition: int, answer: pb.BrowseRecordsResponse
    ) -> Ranked[pb.BrowsedRecord | None]:
        """Yields the records of a partition, and None wherever it has to ask the leader again."""
        time_ms = self._begin.time_ms
        while True:
            for record in answer.records:
                time_ms = max(time_ms, record.append_time_ms)
                yield _Place(time_ms, partition, record.offset), record
            if not answer.next_page_token:
                return
            offset = int(answer.next_page_token)
            if not answer.records:  # Only the time tells how far the leader has searched.
                found = await self._find_offset(partition, StartPosition(offset=offset))
                if not found.HasField("time_ms"):
                    return  # It has stopped at the very end.
                time_ms = max(time_ms, found.time_ms)
            yield _Place(time_ms, partition, offset), None
            answer = await self._ask(partition, offset, self._size - len(self._response.records))

    async def _first_offset(self, partition: int) -> int:
        """Returns the first offset that precedes neither the request's start nor its token."""
        begin = self._begin
        if partition == begin.partition and begin.offset:
            return begin.offset
        start = self._request.start
        offset = start.offset
        if start.WhichOneof("at") in ("latest", "time_ms"):
            offset = (await self._find_offset(partition, start)).offset
        if begin.time_ms:
            # Lower partitions have already listed their records of that millisecond.
            time_ms = begin.time_ms + 1 if partition < begin.partition else begin.time_ms
            found = await self._find_offset(partition, StartPosition(time_ms=time_ms))
            offset = max(offset, found.offset)
        return offset


def _decode(page_token: str, partitions: Sequence[int]) -> _Place:
    """Raises BAD_REQUEST."""
    key = after_of(page_token)
    if key is None:
        return _Place(0, partitions[0], 0)
    numbers = [int(part) if part.isdecimal() else -1 for part in key.split("/")]
    if all(0 <= number < NUMBER_MAX for number in numbers):
        match numbers:
            case [partition, offset] if partition == partitions[0]:
                return _Place(0, partition, offset)
            case [partition, offset, time_ms] if partition in partitions:
                return _Place(time_ms, partition, offset)
    raise bad_request("page_token", f"{page_token!r} is no token of this list")
