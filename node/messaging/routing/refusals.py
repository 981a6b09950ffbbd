"""Decides which refusals of a routed message are its publisher's concern.

Whoever may bind a queue also chooses its settings. A copy that those settings refuse must not fail
a publisher that has only named an exchange.
"""

from __future__ import annotations

from node.base.records.batches import batch_of
from node.base.records.ingest import BYTES_LIMIT, BatchLimits, BatchRefused, ingest
from node.base.rpc.errors import RequestRefused

_BY_SETTINGS = frozenset(
    {
        "RECORD_TOO_LARGE",
        "BATCH_TOO_LARGE",
        "MALFORMED_BATCH",
        "FEATURE_NOT_ENABLED",
        "DEDUP_FULL",
        "QUOTA",
    }
)
_MOST_PERMISSIVE = BatchLimits(BYTES_LIMIT, BYTES_LIMIT)


class RefusedByAll(RequestRefused):
    """Reports a valid message that no queue has stored, because of the queues' own settings."""


def is_by_queue(refused: RequestRefused) -> bool:
    """Returns whether the queue has refused the copy, rather than failed to get it."""
    return refused.reason in _BY_SETTINGS and refused.error.limit.name != "transient_link_bytes"


def asks_for_nack(refused: RequestRefused) -> bool:
    """Returns whether the queue is full and has `reject-publish`, which is meant for publishers."""
    return refused.error.limit.name.startswith("queue_")


def is_valid(data: bytes) -> bool:
    """Returns whether a queue could accept this serialized record at all."""
    try:
        ingest(batch_of([data]), _MOST_PERMISSIVE, has_producer=False)
    except BatchRefused:
        return False
    return True
