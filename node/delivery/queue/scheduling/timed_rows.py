"""Plans the changes that the passing of time causes in waiting rows.

The policies in delay.py, expiry.py and ttl_review.py find the records that are due, have expired or
have a new TTL. These steps add their findings to a plan, as far as the queue has room.
"""

from __future__ import annotations

import sys

from node.delivery.queue.scheduling.classification import KEYED_RECORDS_MAX
from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.expiry import ExpiryPolicy
from node.delivery.queue.scheduling.plan import BackgroundFetch, UpdatePlan
from node.delivery.queue.scheduling.ttl_review import TtlReview
from node.store.tiering.errors import NotCached


def review_ttl(review: TtlReview, plan: UpdatePlan, now_ms: int) -> bool:
    """Applies a changed TTL. Returns whether that takes this update, which then leases nothing."""
    plan.request_update()
    if not review.claim_update():
        return False
    plan.sorted += review.next_sortings(now_ms)
    plan.mark_partial()
    return True


def drop_expired(update: UpdateContext) -> None:
    """Removes expired records, as many as there is room for their dead letters."""
    waiting = update.queue.waiting
    records_max = update.room.dead_letters if update.settings.gives_up_expired else sys.maxsize
    if parts := update.backlog.expiry.parts_to_drop(records_max):
        update.plan.dropped = tuple(part.source for part in parts)
        update.plan.dropped_parts = tuple(
            part for part in parts if part.bits != waiting[part.source].bits
        )


def continue_expiry(expiry: ExpiryPolicy, plan: UpdatePlan, fetch: BackgroundFetch) -> None:
    """Asks for the update, the fetch or the repair that the search for expired records needs."""
    if expiry.is_behind:
        plan.mark_partial()
    if expiry.unreadable:
        error = next(iter(expiry.unreadable.values()))
        if not isinstance(error, NotCached):
            raise error
        fetch.request(error)


def promote_due(update: UpdateContext) -> None:
    """Moves delayed records that are due to ordinary rows, for one time slice."""
    backlog = update.backlog
    plan = update.plan
    if backlog.is_indexing_keys or not update.room.can_promote():
        return
    has_time = update.reader.budget.time_slice()
    keyed = 0

    def may_continue() -> bool:
        return keyed < KEYED_RECORDS_MAX and has_time()

    for row_id, bits, rest_due_ms in backlog.delay.release(may_continue):
        sorting = backlog.classifier.promote(
            row_id, bits, rest_due_ms, update.now_ms, plan.leased_rows
        )
        plan.sorted.append(sorting)
        if backlog.key_order is not None:
            keyed += bits.bit_count()
    if backlog.delay.overdue_from is not None:
        plan.mark_partial()
