"""Decides which refusals of a routed message are its publisher's concern.

A message is confirmed only if each of its replicated queues has stored it. An exclusive queue
belongs to one client, which must not be able to fail the messages of others.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.records.batches import batch_of
from node.base.records.ingest import BYTES_LIMIT, BatchLimits, BatchRefused, ingest
from node.base.rpc.errors import RequestRefused, with_prefix
from node.messaging.routing.router import Route, RoutedQueue
from node.store.metadata.routing.model import DEFAULT_EXCHANGE

# Returns whether the publisher has the right to learn the name of a bound queue.
MayName = Callable[[RoutedQueue], bool]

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


class RefusedByQueue(RequestRefused):
    """Reports a valid message that the settings of a bound queue refuse. Others may have it."""


class RefusedByAllQueues(RefusedByQueue):
    """Reports a valid message that none of its queues has stored, because they are exclusive and
    refuse it, or were deleted as empty."""


def is_by_queue(refused: RequestRefused) -> bool:
    """Returns whether the queue has refused the copy, rather than failed to get it."""
    return refused.reason in _BY_SETTINGS and refused.error.limit.name != "transient_link_bytes"


def asks_for_nack(refused: RequestRefused) -> bool:
    """Returns whether the queue is full and has `reject-publish`, which is meant for publishers."""
    return refused.error.limit.name.startswith("queue_")


def name_none(_queue: RoutedQueue) -> bool:
    return False


def naming_queue(refused: RequestRefused, queue: RoutedQueue) -> RequestRefused:
    return with_prefix(f"the queue '{queue.name}' refused the message: ", refused)


def explained(
    refused: RequestRefused, route: Route, storage_id: str, may_name: MayName
) -> RequestRefused:
    """Says in a refusal which queue it comes from, as far as the publisher may know."""
    queue = next(one for one in route.destinations if one.storage_id == storage_id)
    if route.exchange.name == DEFAULT_EXCHANGE or may_name(queue):
        return naming_queue(refused, queue)
    which = f"a queue behind the exchange '{route.exchange.name}'"
    return with_prefix(f"{which} refused the message: ", refused)


def is_valid(data: bytes) -> bool:
    """Returns whether a queue could accept this serialized record at all."""
    try:
        ingest(batch_of([data]), _MOST_PERMISSIVE, has_producer=False)
    except BatchRefused:
        return False
    return True
