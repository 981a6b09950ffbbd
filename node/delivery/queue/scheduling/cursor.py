"""Leases or classifies the records at a queue's cursor, the first offset that it has not examined.

Plain records need no waiting row, and are leased straight from there. Suppose that the cursor is at
10, the batch 10-19 is plain and the batch 20-29 has delays. One update leases 10-19 and stops. The
next finds the cursor at 20, and classifies 20-29 into rows. One update never does both, because the
state machine applies classifications before leases.
"""

from __future__ import annotations

from node.delivery.queue.scheduling.context import UpdateContext
from node.delivery.queue.scheduling.promised import PromisedRecords
from node.delivery.queue.scheduling.row_leasing import Reserves
from node.delivery.queue.scheduling.terms import LeaseTerms
from node.partition.offset_bits import range_bits
from node.partition.queues.update import RecordGroup, Sorting


def advance_cursor(update: UpdateContext, promised: PromisedRecords) -> int:
    """Leases or classifies the records at the cursor. Returns the offset after the leases."""
    queue = update.queue
    lookahead = update.backlog.lookahead
    leases = update.leases
    plan = update.plan
    machine = update.machine
    position = queue.cursor
    end = machine.stable_offset
    terms = LeaseTerms(lookahead.plain_priority)
    if update.room.is_out_of_rows:
        return position
    batches = () if lookahead.is_required_at(position) else update.reader.scan(position)
    for stored in batches:
        position = max(position, stored.base_offset)
        if lookahead.examine(stored):
            break
        while position < stored.next_offset and leases.is_open and not update.backlog.ready:
            removed = machine.compacted.bits(position, stored.next_offset - position)
            if queue.cancelled.records:
                removed |= queue.cancelled.bits(position, stored.next_offset - position)
            count = leases.lease_new(stored, position, removed, terms)
            if not count:
                if position == queue.cursor:
                    # This passes cancelled records, or puts an oversized record into a row, where
                    # it blocks no other.
                    count = queue.cancelled.count_in_a_row(position) or 1
                    group = RecordGroup(range_bits(0, count), terms.priority)
                    plan.sorted.append(Sorting(position, count, (group,)))
                plan.mark_partial()
                return position
            position += count
            if machine.compacted:
                position = machine.live_offset(position)  # where the cursor will rest
        if position < stored.next_offset or position == end or not leases.is_open:
            plan.plain_records = end - position
            if machine.compacted:
                plan.plain_records -= machine.compacted.count(position, end)
            return position
    if update.room.can_classify() and not _can_postpone_classifying(update):
        plan.mark_partial()
        if position == queue.cursor:
            _classify(update, promised)
    return position


def _classify(update: UpdateContext, promised: PromisedRecords) -> None:
    # The promises go first to this update's leases, and then to the records that are ready.
    leased = update.leases.consumers.granted_records - update.plan.granted_before
    promised_here = promised.count - leased - update.backlog.ready.records
    update.plan.sorted += update.backlog.classifier.classify(update.now_ms, promised_here)


def _can_postpone_classifying(update: UpdateContext) -> bool:
    """Returns whether classification can wait while consumers are busy, which saves a Raft
    entry. That needs key order, with which no new record overtakes."""
    rules = update.settings.rules
    if rules is not None and rules.has_length_limit:
        return False  # It evicts and refuses only on account of classified records.
    is_saturated = bool(update.backlog.ready and update.queue.leases) and not update.leases.count
    is_saturated &= not (update.classifies_all or update.targeting.is_selecting)
    return is_saturated and update.backlog.key_order is not None


def reserve_plain(update: UpdateContext, reserves: Reserves, position: int) -> int:
    """Reserves plain records from `position` on, and returns the offset after them."""
    if update.machine.compacted.above(position)[0]:
        return position
    priority = update.backlog.lookahead.plain_priority
    for stored in update.reader.scan(position):
        if stored.base_offset > position or update.backlog.lookahead.examine(stored):
            break
        offered = range_bits(0, stored.next_offset - position)
        leased = update.leases.lease_reserves(reserves, stored, 0, position, offered, priority)
        count = leased.bit_count()
        position += count
        update.plan.plain_records -= count
        if position < stored.next_offset or not reserves:
            break
    return position
