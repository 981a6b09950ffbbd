"""Decides whether a refused request may be sent again under a new producer id.

An *identity* is a producer id with its next sequence number. A partition or a shared group
recognizes a repeated request by it. A request that gets a new identity is no longer recognized, so
that is safe only if no earlier attempt can have been stored.
"""

from __future__ import annotations

import asyncio

from node.base.rpc.errors import RequestRefused
from node.partition.commands import PRODUCER_IDLE_MS_MIN
from node.store.metadata.topics.producer_ids import ProducerIds

IDENTITIES_PER_REQUEST_MAX = 3
# After this time, a partition may have stored a request and then forgotten its producer.
REMEMBERED_S = PRODUCER_IDLE_MS_MIN / 1000 * 0.9


def is_identity_lost(refused: RequestRefused) -> bool:
    """Returns whether the partition no longer follows the sequence of the request's producer."""
    return refused.reason in ("PRODUCER_EXPIRED", "PRODUCER_FENCED", "SEQUENCE_GAP")


def final_refusal(
    refused: RequestRefused, ids: ProducerIds, *, identities_used: int, sent_at: float
) -> RequestRefused | None:
    """Returns the error that ends a refused request, or None if the caller should send it again
    with a new id from `ids`. `sent_at` is the loop time at which the refused attempt began."""
    if not is_identity_lost(refused):
        return refused
    may_be_stored = refused.error.already_stored
    if refused.reason == "PRODUCER_EXPIRED":
        ids.discard_block()  # The partition may treat the other ids of the block as expired too.
        if asyncio.get_running_loop().time() - sent_at >= REMEMBERED_S:
            may_be_stored = True
    if may_be_stored:
        return RequestRefused("OUTCOME_UNKNOWN", refused.error.message)
    if identities_used >= IDENTITIES_PER_REQUEST_MAX:
        return RequestRefused("NO_LEADER", "the partition accepts no new producer")
    return None
