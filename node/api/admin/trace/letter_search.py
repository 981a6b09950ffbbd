"""Searches a dead-letter partition for the dead letter of one record.

A dead letter names the record that it came from, but the record does not name its dead letter. The
search therefore reads forwards from the earliest time at which the dead letter can have been
written, until it finds one that names the record, or has used up its bytes or its time.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.api.admin.scans import BATCH_COST_BYTES
from node.base.records.batches import records_of
from node.base.rpc.call import Deadline
from node.base.work.pace import pause_if_due
from node.delivery.dead_letters.letters import encoded
from node.delivery.dead_letters.provenance import append_of, details_of
from node.partition.machine import PartitionMachine
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.records import StoredBatch
from node.v1 import monitoring_pb2 as own
from quorumq.v1 import records_pb2
from quorumq.v1.queues_pb2 import DeathOrigin

LETTER_BYTES_MAX = 64 << 20


async def find_letter(
    local: LocalReplica, request: own.LinkRequest, within: Deadline
) -> own.LinkResponse:
    """Returns the record's dead letter, and prefers one that has not been redriven or purged.
    `has_gaps` reports that one may have been deleted."""
    store = local.store
    position = max(request.from_offset, store.offset_appended_at(request.not_before_ms))
    response = own.LinkResponse(has_gaps=_may_have_removed(store.machine, position))
    required_bytes = _bytes_in_letter(request)
    scanned_bytes = 0
    fetcher = Fetcher()
    while batches := await fetcher.read(store.read, position, bytes_max=0):  # one at a time
        if scanned_bytes >= LETTER_BYTES_MAX or not within.left_s():
            response.is_partial = True
            break
        stored = batches[0]
        for offset, details in _matching_letters(local, request, stored, required_bytes):
            response.details.CopyFrom(details)
            response.dead_letter.partition = local.partition
            response.dead_letter.offset = offset
            response.has_departed = not store.machine.redrives.present(offset, 1)
            if not response.has_departed:
                return response
        position = stored.row.next_offset
        scanned_bytes += len(stored.batch) + BATCH_COST_BYTES
        await pause_if_due()
    return response


def _may_have_removed(machine: PartitionMachine, position: int) -> bool:
    """Returns whether records may be missing from a search that begins at `position`."""
    if 0 < position <= machine.first_offset:  # The partition's start was trimmed up to there.
        return True
    return bool(machine.holes.within(position - 1, machine.next_offset) or machine.compacted)


def _bytes_in_letter(request: own.LinkRequest) -> bytes:
    """Returns bytes that the wanted dead letter must contain. The broker stores dead letters
    uncompressed, so this rejects most batches without parsing."""
    if request.is_routed:  # through a dead-letter exchange
        origin = DeathOrigin(
            subscription=request.subscription, partition=request.partition, offset=request.offset
        )
        return origin.SerializeToString()
    return encoded([("offset", request.offset)])


def _matching_letters(
    local: LocalReplica, request: own.LinkRequest, stored: StoredBatch, required_bytes: bytes
) -> Iterator[tuple[int, own.LetterDetails]]:
    """Yields the offset and the details of each dead letter of the record in one batch."""
    if required_bytes not in stored.batch:
        return
    append = append_of(local, stored.row)
    for offset, body in enumerate(records_of(stored.batch), start=stored.row.base_offset):
        if required_bytes not in body:
            continue
        if not local.store.machine.stored_bits(offset, 1):
            continue  # It has been removed.
        found = details_of(records_pb2.Record.FromString(body), append)
        if found is None:
            continue  # It is no dead letter.
        details, source_offset = found
        is_of_record = source_offset == request.offset and has_requested_source(details, request)
        if is_of_record and _has_requested_subscription_id(details, request):
            yield offset, details


def has_requested_source(details: own.LetterDetails, request: own.LinkRequest) -> bool:
    """Returns whether a dead letter comes from the request's partition and subscription. It
    compares ids and times too, since names are reused, as are offsets after forced recovery."""
    if details.topic_id:
        is_same_topic = details.topic_id in (request.topic_id, request.former_topic_id)
    else:
        is_same_topic = details.topic == request.topic
    return (
        is_same_topic
        and details.partition == request.partition
        and details.subscription == request.subscription
        and details.at_ms >= request.append_time_ms
    )


def _has_requested_subscription_id(details: own.LetterDetails, request: own.LinkRequest) -> bool:
    if details.topic_id == request.former_topic_id:
        return True  # A dead letter with the topic's former id has a former subscription id too.
    return details.subscription_id in ("", request.subscription_id)
