"""Searches a partition for the copy that a redrive has made of one dead letter.

A redrive appends copies of dead letters to a topic. Each batch has a row in the partition's index,
and the row of a redriven batch has *notes* on where its records came from. The search therefore
reads only the index, until it finds the record in such notes, or has used up its rows or its time.
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from node.api.admin.scans import BATCH_COST_BYTES
from node.api.admin.trace.letter_search import has_requested_source
from node.base.rpc.call import Deadline
from node.delivery.dead_letters.provenance import redrive_of
from node.partition.mirrors.table import Role
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.storage.record_index import RecordRow
from node.v1 import monitoring_pb2 as own

COPY_BATCHES_MAX = 100_000
_BATCHES_PER_TURN = 500


async def find_copy(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Returns the copy, if there is one. `is_partial` reports that the search ended early."""
    return await _CopySearch(local, request, within).run()


class _Result(Enum):
    """Says how the search of one range of offsets has ended."""

    FOUND = auto()
    NOT_IN_RANGE = auto()
    LIMIT_REACHED = auto()


class _CopySearch:
    """Answers one request."""

    def __init__(self, local: LocalReplica, request: own.LinkRequest, within: Deadline) -> None:
        self._local = local
        self._request = request
        self._deadline = within
        self._fetcher = Fetcher()
        self._scanned_batches = 0
        self._response = own.LinkResponse()

    async def run(self) -> own.LinkResponse:
        for start, end in self._ranges():
            result = await self._search_range(start, end)
            if result is _Result.LIMIT_REACHED:
                self._response.is_partial = True
            if result is not _Result.NOT_IN_RANGE:
                break
        return self._response

    def _ranges(self) -> list[tuple[int, int]]:
        """Returns the start and the end of each range of offsets to search, the likeliest first."""
        first = self._request.from_offset
        if self._request.is_hinted:  # The caller expects the copy at this very offset.
            return [(first, first + 1)]
        latest = self._local.store.machine.redrives.last_returned
        in_latest_redrive = (max(first, latest.start), latest.stop)
        before_latest_redrive = (first, latest.start)
        return [in_latest_redrive, before_latest_redrive]

    async def _search_range(self, position: int, end: int) -> _Result:
        while True:
            position = self._local.store.machine.live_offset(position)
            if position >= end:
                return _Result.NOT_IN_RANGE
            if self._scanned_batches >= COPY_BATCHES_MAX or not self._deadline.left_s():
                return _Result.LIMIT_REACHED
            rows = await self._fetcher.rows(self._local.store, position, _BATCHES_PER_TURN)
            if not rows:
                return _Result.NOT_IN_RANGE
            for row in rows:
                position = row.next_offset
                self._scanned_batches += 1
                if row.base_offset >= end:
                    break
                if self._search_row(row):
                    return _Result.FOUND
                if len(row.columns) > BATCH_COST_BYTES:
                    break  # Large notes use up the turn.
            await asyncio.sleep(0)

    def _search_row(self, row: RecordRow) -> bool:
        """Returns whether a batch holds the copy, and if so describes it in the response."""
        redrive = redrive_of(self._local.store.machine, row)
        if redrive is None:
            return False
        addressee_id, notes = redrive
        if not self._is_requested_addressee(addressee_id):
            return False
        if not notes.source_offsets and not notes.moved_offsets:
            self._response.has_gaps = True  # The notes do not say which records these are.
        if self._request.by_dead_letter:
            index = _index_by_dead_letter(notes, self._request)
        else:
            index = _index_by_original(notes, self._request)
        if index is None:
            return False
        self._describe_copy(row, notes, index)
        return True

    def _is_requested_addressee(self, addressee_id: str) -> bool:
        """Only the subscription with the id `addressee_id` receives the copies of a batch."""
        if self._local.store.machine.mirror.role == Role.COPY:
            return True  # A mirror has the ids of its source, so the names in the notes decide.
        return self._request.subscription_id in ("", addressee_id)

    def _describe_copy(self, row: RecordRow, notes: own.RedriveNotes, index: int) -> None:
        response = self._response
        response.details.CopyFrom(_details_at(notes, index))
        response.dead_letter_topic = notes.dead_letter_topic
        response.dead_letter.partition = notes.dead_letter_partition
        response.dead_letter.offset = notes.dead_letter_offsets[index]
        response.source_offset = notes.source_offsets[index]
        response.copy_offset = row.base_offset + index


def _index_by_dead_letter(notes: own.RedriveNotes, request: own.LinkRequest) -> int | None:
    """Returns the copy's position in its batch, for a request that names the dead letter."""
    if notes.dead_letter_topic_id not in (request.topic_id, request.former_topic_id):
        return None
    if not notes.dead_letter_topic or notes.dead_letter_partition != request.partition:
        return None
    for index, offset in enumerate(notes.dead_letter_offsets):
        if offset == request.offset:
            return index
    return None


def _index_by_original(notes: own.RedriveNotes, request: own.LinkRequest) -> int | None:
    """Returns the copy's position in its batch, for a request that names the original record."""
    for index, offset in enumerate(notes.source_offsets):
        if offset == request.offset and has_requested_source(_details_at(notes, index), request):
            return index
    return None


def _details_at(notes: own.RedriveNotes, index: int) -> own.LetterDetails:
    """Records with the same details share one element of `notes.details`."""
    return notes.details[notes.details_indexes[index]]
