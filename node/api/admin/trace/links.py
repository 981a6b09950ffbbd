"""Searches a partition for the dead letter or the redriven copy of a record.

Nothing indexes these links, because the hot path would pay for it, so both searches are bounded.
"""

from __future__ import annotations

import asyncio

from node.api.admin.scans import BATCH_COST_BYTES
from node.base.records.batches import records_of
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import Deadline
from node.delivery.dead_letters.letters import encoded
from node.delivery.dead_letters.provenance import append_of, details_of, redrive_of
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.store import StoredBatch
from node.store.storage.record_index import RecordRow
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import records_pb2
from quorumq.v1.queues_pb2 import DeathOrigin

LETTER_BYTES_MAX = 64 << 20
COPY_BATCHES_MAX = 100_000
_BYTES_PER_TURN = 256 << 10
_BATCHES_PER_TURN = 500


async def find_letter(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Searches a dead-letter partition, and prefers a dead letter that has not left it."""
    store = local.store
    position = max(request.from_offset, store.offset_appended_at(request.not_before_ms))
    machine = store.machine
    response = own.LinkResponse(
        has_gaps=0 < position <= machine.first_offset
        or bool(machine.holes.within(position - 1, machine.next_offset))
        or bool(machine.compacted)
    )
    # The broker stores dead letters uncompressed, so most batches are rejected without parsing.
    mark, size, turns = encoded([("offset", request.offset)]), 0, 0
    if request.is_routed:
        mark = DeathOrigin(
            subscription=request.subscription, partition=request.partition, offset=request.offset
        ).SerializeToString()
    fetcher = Fetcher()
    while found := await fetcher.read(store.read, position, bytes_max=0):
        if size >= LETTER_BYTES_MAX or not within.left_s():
            response.is_partial = True
            break
        stored = found[0]
        if mark in stored.batch and _match_letter(local, request, stored, mark, response):
            break
        position, size = stored.row.next_offset, size + len(stored.batch) + BATCH_COST_BYTES
        if size // _BYTES_PER_TURN > turns:
            turns = size // _BYTES_PER_TURN
            await asyncio.sleep(0)
    return response


def _match_letter(
    local: LocalReplica,
    request: own.LinkRequest,
    stored: StoredBatch,
    mark: bytes,
    response: own.LinkResponse,
) -> bool:
    """Puts a match into the response. Returns whether it is still in the dead-letter topic."""
    append = append_of(local, stored.row)
    for place, body in enumerate(records_of(stored.batch, uncompressed_bytes_max=BYTES_LIMIT)):
        offset = stored.row.base_offset + place
        if mark not in body or not local.store.machine.stored_bits(offset, 1):
            continue
        found = details_of(records_pb2.Record.FromString(body), append)
        if found is None or found[1] != request.offset or not _is_from(found[0], request):
            continue
        is_former = found[0].topic_id == request.former_topic_id  # So is the subscription's id.
        if not is_former and found[0].subscription_id not in ("", request.subscription_id):
            continue
        response.details.CopyFrom(found[0])
        response.dead_letter.partition, response.dead_letter.offset = local.partition, offset
        response.has_departed = not local.store.machine.redrives.present(offset, 1)
        if not response.has_departed:
            return True
    return False


async def find_copy(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Searches the record index, beginning with the batches of the latest redrive."""
    response, batches, fetcher = own.LinkResponse(), 0, Fetcher()
    latest, first = local.store.machine.redrives.last_returned, request.from_offset
    ranges = [(max(first, latest.start), latest.stop), (first, latest.start)]
    if request.is_hinted:
        ranges = [(first, first + 1)]
    for position, end in ranges:
        while (position := local.store.machine.live_offset(position)) < end:
            if batches >= COPY_BATCHES_MAX or not within.left_s():
                response.is_partial = True
                return response
            row = None
            for row in await fetcher.rows(local.store, position, _BATCHES_PER_TURN):
                position, batches = row.next_offset, batches + 1
                if row.base_offset >= end:
                    break
                if _match_copy(local.store.machine, request, row, response):
                    return response
                if len(row.columns) > BATCH_COST_BYTES:
                    break  # Large notes use up the turn.
            if row is None:
                break
            await asyncio.sleep(0)
    return response


def _match_copy(
    machine: PartitionMachine, request: own.LinkRequest, row: RecordRow, response: own.LinkResponse
) -> bool:
    redrive = redrive_of(machine, row)
    # A mirror's copy has the ids of its source, so the names in the notes decide there.
    wanted = "" if machine.mirror.role == Role.COPY else request.subscription_id
    if redrive is None or wanted not in ("", redrive[0]):
        return False
    notes = redrive[1]
    response.has_gaps |= not notes.source_offsets
    offsets = notes.source_offsets
    if request.by_dead_letter:
        is_topic = notes.dead_letter_topic_id in (request.topic_id, request.former_topic_id)
        if not is_topic or notes.dead_letter_partition != request.partition:
            return False
        offsets = notes.dead_letter_offsets
    for place in (place for place, offset in enumerate(offsets) if offset == request.offset):
        details = notes.details[notes.details_indexes[place]]
        if request.by_dead_letter or _is_from(details, request):
            response.details.CopyFrom(details)
            response.dead_letter_topic = notes.dead_letter_topic
            response.dead_letter.partition = notes.dead_letter_partition
            response.dead_letter.offset = notes.dead_letter_offsets[place]
            response.source_offset = notes.source_offsets[place]
            response.copy_offset = row.base_offset + place
            return True
    return False


def _is_from(details: own.LetterDetails, request: own.LinkRequest) -> bool:
    """Compares ids and times too, since names are reused, as are offsets after forced recovery."""
    return (
        (details.topic_id != "" or details.topic == request.topic)
        and (details.partition, details.subscription) == (request.partition, request.subscription)
        and details.topic_id in ("", request.topic_id, request.former_topic_id)
        and details.at_ms >= request.append_time_ms
    )
