"""Searches a partition for a key, a dedup id, a dead letter or a redriven copy of a record.

Nothing indexes these, because the hot path would pay for it, so every search is bounded.

`search` scans backwards for a key or a dedup id. `find_letter` and `find_copy` follow a record to
its dead letter, and to the copy that a redrive has made of that. Each batch has a `RecordRow` in
the partition's index, and the row of a redriven batch has *notes* on where its records came from.
"""

from __future__ import annotations

import asyncio

from node.api.admin.scans import BATCH_COST_BYTES, STEP_S
from node.base.records.batches import records_of
from node.base.records.ingest import FEATURES
from node.base.rpc.call import Deadline
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.letters import encoded
from node.delivery.dead_letters.provenance import append_of, details_of, redrive_of
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.records import StoredBatch
from node.store.replica.rows import row_features
from node.store.storage.record_index import RecordRow
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import records_pb2
from quorumq.v1.queues_pb2 import DeathOrigin

LETTER_BYTES_MAX = 64 << 20
COPY_BATCHES_MAX = 100_000
_BATCHES_PER_TURN = 500


async def search(local: LocalReplica, request: own.ScanRequest) -> own.ScanResponse:
    """Returns the newest matches below `position`. Raises CorruptRow or CorruptEntry."""
    store = local.store
    response = own.ScanResponse()
    within = Deadline(STEP_S)
    scanned = response.range
    scanned.partition = local.partition
    if request.window_only:  # Only the ids that the partition remembers for deduplication count.
        machine = store.machine
        now_ms = store.stamp().log_time_ms
        if remembered := machine.dedup.find(request.dedup_id.encode(), machine.settings, now_ms):
            response.offsets.append(remembered.base_offset)
        return response
    # `end` moves down a batch at a time. The offsets from there on have been scanned.
    end = min(request.position or store.machine.visible_end, store.machine.visible_end)
    scanned.end_offset = end
    fetcher = Fetcher()
    while (last := store.machine.last_stored_before(end)) is not None:
        if (row := await fetcher.read(store.find, last)) is None:
            break
        end = max(row.base_offset, store.machine.first_offset)
        response.scanned_bytes += BATCH_COST_BYTES
        # The index shows which batches have dedup ids, so the others need not be read.
        if request.HasField("key") or row_features(row) & FEATURES["dedup_id"]:
            batch = await fetcher.read(store.batch, row)
            end = await _search_batch(local, request, response, batch, row.base_offset, end, last)
        compacted_records = store.machine.compacted.count(end, last + 1)
        scanned.scanned_records += last + 1 - end - compacted_records
        if (
            len(response.offsets) >= request.matches_max
            or scanned.scanned_records >= request.records_max
            or response.scanned_bytes >= request.bytes_max
            or not within.left_s()
        ):
            break
        await pause_if_due()
    scanned.first_offset = end
    scanned.remaining_records = store.machine.count_records(0, end)
    return response


async def _search_batch(
    local: LocalReplica,
    request: own.ScanRequest,
    response: own.ScanResponse,
    batch: bytes,
    base_offset: int,
    first: int,
    last: int,
) -> int:
    """Examines the offsets from `last` down to `first`, and returns the lowest one it reached."""
    bodies = records_of(batch)
    machine = local.store.machine
    by_key = request.HasField("key")
    wanted = request.key if by_key else request.dedup_id.encode()
    for offset in range(last, first - 1, -1):
        body = bodies[offset - base_offset]
        response.scanned_bytes += len(body)
        if (
            wanted in body  # This is cheaper than decoding the record.
            and machine.redrives.present(offset, 1)  # It was not redriven or purged,
            and machine.stored_bits(offset, 1)  # nor removed in another way.
        ):
            record = records_pb2.Record.FromString(body)
            has_key = record.HasField("key") and record.key == wanted
            is_match = has_key if by_key else record.dedup_id == request.dedup_id
            if is_match:
                response.offsets.append(offset)
                if len(response.offsets) >= request.matches_max:
                    return offset
        await pause_if_due()
    return first


async def find_letter(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Searches a dead-letter partition for the dead letter of one record. It prefers a dead letter
    that has not been redriven or purged. `has_gaps` reports that one may have been deleted."""
    store = local.store
    position = max(request.from_offset, store.offset_appended_at(request.not_before_ms))
    response = own.LinkResponse(has_gaps=_may_have_removed(store.machine, position))
    mark = _mark_of(request)
    scanned_bytes = 0
    fetcher = Fetcher()
    while batches := await fetcher.read(store.read, position, bytes_max=0):
        if scanned_bytes >= LETTER_BYTES_MAX or not within.left_s():
            response.is_partial = True
            break
        stored = batches[0]
        if mark in stored.batch and _match_letter(local, request, stored, mark, response):
            break
        position = stored.row.next_offset
        scanned_bytes += len(stored.batch) + BATCH_COST_BYTES
        await pause_if_due()
    return response


def _may_have_removed(machine: PartitionMachine, position: int) -> bool:
    """Returns whether records may be missing from a search that begins at `position`."""
    if 0 < position <= machine.first_offset:  # The partition's start was trimmed up to there.
        return True
    return bool(machine.holes.within(position - 1, machine.next_offset) or machine.compacted)


def _mark_of(request: own.LinkRequest) -> bytes:
    """Returns bytes that the wanted dead letter must contain. The broker stores dead letters
    uncompressed, so this rejects most batches without parsing."""
    if request.is_routed:  # through a dead-letter exchange
        origin = DeathOrigin(
            subscription=request.subscription, partition=request.partition, offset=request.offset
        )
        return origin.SerializeToString()
    return encoded([("offset", request.offset)])


def _match_letter(
    local: LocalReplica,
    request: own.LinkRequest,
    stored: StoredBatch,
    mark: bytes,
    response: own.LinkResponse,
) -> bool:
    """Puts a match into the response. Returns whether it is still in the dead-letter topic."""
    append = append_of(local, stored.row)
    for index, body in enumerate(records_of(stored.batch)):
        offset = stored.row.base_offset + index
        if mark not in body or not local.store.machine.stored_bits(offset, 1):
            continue
        found = details_of(records_pb2.Record.FromString(body), append)
        if found is None:
            continue
        details, source_offset = found
        if source_offset != request.offset or not _is_from(details, request):
            continue
        # A dead letter with the topic's former id has a former subscription id too.
        is_former = details.topic_id == request.former_topic_id
        if not is_former and details.subscription_id not in ("", request.subscription_id):
            continue
        response.details.CopyFrom(details)
        response.dead_letter.partition = local.partition
        response.dead_letter.offset = offset
        response.has_departed = not local.store.machine.redrives.present(offset, 1)
        if not response.has_departed:
            return True
    return False


async def find_copy(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Searches the record index for a redriven copy, beginning with the latest redrive."""
    response = own.LinkResponse()
    batches = 0
    fetcher = Fetcher()
    latest = local.store.machine.redrives.last_returned  # the offsets of the latest redrive
    first = request.from_offset
    if request.is_hinted:  # The caller expects the copy at this very offset.
        ranges = [(first, first + 1)]
    else:
        ranges = [(max(first, latest.start), latest.stop), (first, latest.start)]
    for position, end in ranges:
        while (position := local.store.machine.live_offset(position)) < end:
            if batches >= COPY_BATCHES_MAX or not within.left_s():
                response.is_partial = True
                return response
            row = None
            for row in await fetcher.rows(local.store, position, _BATCHES_PER_TURN):
                position = row.next_offset
                batches += 1
                if row.base_offset >= end:
                    break
                if _match_copy(local.store.machine, request, row, response):
                    return response
                if len(row.columns) > BATCH_COST_BYTES:
                    break  # Large notes use up the turn.
            if row is None:  # The index has no further rows.
                break
            await asyncio.sleep(0)
    return response


def _match_copy(
    machine: PartitionMachine, request: own.LinkRequest, row: RecordRow, response: own.LinkResponse
) -> bool:
    """Returns whether a batch holds the wanted copy, and if so describes it in the response."""
    redrive = redrive_of(machine, row)
    if redrive is None:
        return False
    addressee_id, notes = redrive  # Only the subscription with this id receives the copies.
    # A mirror's copy has the ids of its source, so the names in the notes decide there.
    wanted_id = "" if machine.mirror.role == Role.COPY else request.subscription_id
    if wanted_id not in ("", addressee_id):
        return False
    if not (notes.source_offsets or notes.moved_offsets):
        response.has_gaps = True
    # The request has the offset of the original record, or with `by_dead_letter` of its letter.
    offsets = notes.source_offsets
    if request.by_dead_letter:
        is_topic = notes.dead_letter_topic_id in (request.topic_id, request.former_topic_id)
        if not is_topic or notes.dead_letter_partition != request.partition:
            return False
        offsets = notes.dead_letter_offsets
    for index, offset in enumerate(offsets):
        if offset != request.offset:
            continue
        details = notes.details[notes.details_indexes[index]]
        if request.by_dead_letter or _is_from(details, request):
            response.details.CopyFrom(details)
            response.dead_letter_topic = notes.dead_letter_topic
            response.dead_letter.partition = notes.dead_letter_partition
            response.dead_letter.offset = notes.dead_letter_offsets[index]
            response.source_offset = notes.source_offsets[index]
            response.copy_offset = row.base_offset + index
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
