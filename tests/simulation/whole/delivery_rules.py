"""Checks the rules that hold for each delivery. Each check yields the text of each violation."""

from collections import defaultdict
from itertools import permutations

from tests.simulation.whole.ledger import NEVER


def violations(ledger):
    """Yields pairs of a rule and a text."""
    checks = {
        "misrouted record": _misrouted,
        "early delivery": _early,
        "settled record returned": _returned,
        "record leased twice": _leased_twice,
        "key order": _out_of_order,
        "single active consumer": _two_active,
        "exclusive consumer": _not_exclusive,
    }
    return ((rule, text) for rule, check in checks.items() for text in check(ledger))


def _misrouted(ledger):
    for one in ledger.all_handlings():
        if one.queue not in one.message.route.reachable():
            yield f"{one}"


def _early(ledger):
    for one in ledger.all_handlings():
        due_at = one.message.due_at(one.queue)
        has_one_path = one.message.route.reachable().count(one.queue) == 1
        if one.received_at < due_at - 0.005 and has_one_path and not ledger.redrives:
            yield f"{one} was due at {due_at:.3f}"


def has_one_copy(ledger, message, queue):
    """Returns whether the queue can hold only one copy of the message at a time."""
    reachable = message.route.reachable()
    for first in message.route.queues:
        # Each refused attempt becomes a dead letter.
        is_refusable = message.dedup_id and first.overflow == "reject-publish-dlx"
        if is_refusable or message.may_be_stored_again(first):
            return False
    if ledger.origin is not None:  # What moved during a backup can appear twice.
        return queue in message.route.queues and not (queue.is_in_cycle or ledger.redrives)
    if len(reachable) > len(set(reachable)):
        return False
    return not (ledger.redrives and any(len(one.targets) > 1 for one in reachable))


def _returned(ledger):
    """A confirmed acknowledgement ends a record, also in the queues before and behind."""
    history = ledger.origin or ledger
    for ack in history.all_handlings():
        message, queue = ack.message, ack.queue
        if ack.action != "ack" or ack.confirmed_at >= ledger.repeats_from:
            continue
        if not has_one_copy(ledger, message, queue) or may_be_redriven(ledger, ack):
            continue
        for other in dict.fromkeys(message.route.reachable()):
            is_related = other in queue.reachable() or queue in other.reachable()
            if is_related and has_one_copy(ledger, message, other):
                for later in ledger.of(message, other):
                    if later.granted_after > ack.confirmed_at:
                        yield f"{later} after {ack}"


def may_be_redriven(ledger, handling):
    """A redrive also takes dead letters that a consumer holds."""
    return any(
        one.began_at < handling.confirmed_at and one.ended_at > handling.message.sent_at
        for one in ledger.redrives
        if one.queue in handling.queue.reachable()
        and (one.queue is handling.queue or ledger.of(handling.message, one.queue))
    )


def _overlap(held, other):
    """Groups are numbered in the order of arrival, which a clock in milliseconds may not show."""
    return held.group < other.group and other.received_at < held.held_until


def _leased_twice(ledger):
    for (message, queue), handlings in ledger.handlings.items():
        if has_one_copy(ledger, message, queue):
            for held, other in permutations(handlings, 2):
                if _overlap(held, other) and not may_be_redriven(ledger, held):
                    yield f"{other} during {held}"


def _precedes(first, second):
    """Returns whether the first message is certainly before the second in their key's order."""
    if first.delay_ms or first.confirmed_at == NEVER:
        return False
    if first.batch is second.batch and not first.dedup_id and second.confirmed_at < NEVER:
        return first.batch.index(first) < first.batch.index(second)
    return first.confirmed_at < second.sent_at


def _out_of_order(ledger):
    """No record is delivered while an earlier one of its key is held or still to be delivered."""
    by_key = defaultdict(list)
    for one in ledger.all_handlings():
        message, queue = one.message, one.queue
        if queue.is_ordered and queue in message.route.queues:
            by_key[queue, message.key].append(one)
    for (queue, _), handlings in by_key.items():
        may_return = any(ledger.was_redriven(target) for target in queue.targets)
        for first, second in permutations(handlings, 2):
            if not _precedes(first.message, second.message):
                continue
            if not has_one_copy(ledger, first.message, queue):
                continue
            if may_return and _may_have_returned(ledger, first):
                continue
            if first.group == second.group:
                continue
            came_together = any(h.group == second.group for h in ledger.of(first.message, queue))
            is_overtaken = second.received_at < first.granted_after and not came_together
            if is_overtaken or _overlap(first, second):
                yield f"{second} did not wait for {first}"


def _may_have_returned(ledger, handling):
    """A redriven record follows the other records of its key."""
    return any(
        one.began_at < handling.received_at and one.ended_at > handling.message.sent_at
        for one in ledger.redrives
        if one.queue in handling.queue.targets
    )


def _two_active(ledger):
    for queue in ledger.layout.queues:
        if queue.is_single_active and queue.partitions == 1:
            for held, other in permutations(ledger.all_handlings(queue), 2):
                if held.consumer != other.consumer and _overlap(held, other):
                    yield f"{other} during {held}"


def _not_exclusive(ledger):
    for use in ledger.exclusive_uses:
        for one in ledger.all_handlings(use.queue):
            is_within = use.began_at < one.granted_after and one.received_at < use.ended_at
            if is_within and one.consumer != use.owner:
                yield f"{one} while {use.owner} was exclusive from {use.began_at:.3f}"
