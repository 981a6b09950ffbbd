"""Decides how long the publisher's next batch may wait for more records.

Each function gets the number of `expected` records, which were in flight or waiting when the last
batch was stored. Their callers usually send as many again, and the wait ends once they have.
"""

from __future__ import annotations

import asyncio

from node.log.produce.batch_sender import OutgoingBatch
from node.log.produce.unanswered import RECORDS_MAX, UnansweredRecords

CONGESTED_BATCHES_MIN = 4  # in flight on the node
SMALL_BATCH_BYTES_MAX = 128 << 10
_SMALL_BATCH_RECORDS = range(4, 200)
_CONGESTED_ANSWER_S_MIN = 0.02
_CONGESTED_WAIT_S_MAX = 0.1
_WAIT_S_PER_CALL = 0.001
_CALLS_WAIT_S_MAX = 0.01


def wait_for_calls_s(expected: int) -> float:
    """gRPC hands over one call every few turns of the event loop, so without a wait, a backlog of
    calls would be stored almost one by one."""
    return min(_CALLS_WAIT_S_MAX, _WAIT_S_PER_CALL * expected) if expected <= RECORDS_MAX else 0


def wait_if_congested_s(
    expected: int, stored: OutgoingBatch, records: UnansweredRecords, node_batches: int
) -> float:
    """Without a wait, a publisher's window of confirmations is always divided between two batches.
    That matters only once many partitions compete for the node."""
    if expected not in _SMALL_BATCH_RECORDS or records.budget.bytes > SMALL_BATCH_BYTES_MAX:
        return 0
    if records.direct_count < expected:
        return 0  # A fan-out waits for some of them.
    answer_s = asyncio.get_running_loop().time() - stored.sent_at
    batches = max(stored.node_batches, node_batches)
    if batches < CONGESTED_BATCHES_MIN or answer_s < _CONGESTED_ANSWER_S_MIN:
        return 0
    return min(_CONGESTED_WAIT_S_MAX, answer_s / 2)
