"""Decides which records of a refused batch fail, and which are sent again.

A batch merges the records of unrelated callers, so one invalid record or a nearly full queue must
not fail them all. Each function here either fails a record or puts it back.
"""

from __future__ import annotations

import asyncio

from node.base.records.batches import batch_of
from node.base.records.ingest import BatchLimits, BatchRefused, ingest
from node.base.rpc.errors import RequestRefused, refused_of
from node.log.produce.overflow import overflow_of
from node.log.produce.proposing import MEMORY_LIMIT
from node.log.produce.publications import PendingRecord
from node.log.produce.unanswered import RECORDS_MAX, UnansweredRecords

DISK_RETRY_S = 0.5
_BAD_CONTENT = frozenset(
    {"RECORD_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_BATCH", "FEATURE_NOT_ENABLED"}
)
_CHECKED_AT_ONCE_MAX = 50  # records, in one turn of the event loop


def lacks_space(why: RequestRefused) -> bool:
    """Returns whether the batch was certainly not stored, because of a full disk or memory."""
    is_full = why.reason == "DISK_FULL" or why.error.limit.name == MEMORY_LIMIT
    return is_full and why.error.outcome_known


def may_have_one_cause(why: RequestRefused) -> bool:
    """Returns whether a single record can have caused the refusal."""
    # Either all records of a batch have dedup ids, or none.
    return why.reason in _BAD_CONTENT and why.error.feature != "dedup_id"


def keep_patient(
    unanswered: UnansweredRecords, records: list[PendingRecord], why: RequestRefused
) -> bool:
    """Fails the records that cannot wait for space. Returns whether any were put back."""
    # The margin lets a record fail with this reason instead of its caller's timeout.
    retry_at = asyncio.get_running_loop().time() + 2 * DISK_RETRY_S
    refused = RequestRefused.from_error(why.error)
    waiting_before = len(unanswered.waiting)
    for record in reversed(records):
        if record.publication.waits_for_disk and record.publication.answer_by > retry_at:
            unanswered.put_back(record)
        else:
            unanswered.finish(record, refused)
    return len(unanswered.waiting) > waiting_before


async def fail_invalid(
    unanswered: UnansweredRecords,
    records: list[PendingRecord],
    why: RequestRefused,
    limits: BatchLimits,
) -> None:
    """Fails the records that break the limits. If none does, the leader may know of newer
    settings, so each is sent again in a batch of its own."""
    if len(records) == 1:
        unanswered.finish(records[0], RequestRefused.from_error(why.error))
        await asyncio.sleep(0)
        return
    refusals = []
    for number, record in enumerate(records):
        if not number % _CHECKED_AT_ONCE_MAX:
            await asyncio.sleep(0)
        refusals.append(_refusal(record, limits))
    has_culprit = any(refusals)
    for record, refusal in zip(reversed(records), reversed(refusals), strict=True):
        if refusal is not None:
            unanswered.finish(record, refusal)
        else:
            record.is_alone = not has_culprit
            unanswered.put_back(record)


def fail_refused(
    unanswered: UnansweredRecords, records: list[PendingRecord], why: RequestRefused
) -> None:
    """Fails all records, unless a full queue has said how many of them it refuses."""
    refused = RequestRefused.from_error(why.error)
    overflow = overflow_of(why.error)
    if not overflow or records[0].has_dedup_id:
        unanswered.fail(records, refused)
        return
    unanswered.fail(records[: overflow.refused], refused)
    unanswered.limit_next_batch(overflow.fitting or RECORDS_MAX)
    unanswered.put_back(*records[overflow.refused :])


def _refusal(record: PendingRecord, limits: BatchLimits) -> RequestRefused | None:
    try:
        ingest(batch_of([record.data]), limits, has_producer=False)
    except BatchRefused as refused:
        return refused_of(refused)
    return None
