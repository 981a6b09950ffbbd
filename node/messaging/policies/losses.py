"""Counts what stricter limits would remove from one partition or exclusive queue.

These functions answer the questions of impact.py, and change nothing. A request has only the limits
that become stricter. Each result names the settings that would remove something.
"""

from __future__ import annotations

from cluster.interfaces import CorruptEntry, CorruptRow
from node.base.work import pace
from node.base.work.steps import Steps
from node.delivery.dead_letters.owed import list_owed_queues
from node.delivery.subscriptions.views import start_offset
from node.messaging.policies.backlog import DEADLINE, EXPIRIES, FILTERS, TTL, BacklogScan
from node.partition.mqtt_session import OFFLINE
from node.partition.queues.queue import Queue
from node.store.metadata.policies.precedence import values_of
from node.store.metadata.topics.subscription_settings import (
    QueueRules,
    QueueSettings,
    TtlPeriod,
    queue_settings,
)
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore
from node.v1.policies_pb2 import PartitionImpact, PartitionImpactRequest
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import QueueInfo

LENGTHS = ("length_max", "length_bytes_max")
# The time for finding a partition's removed messages, and again for reading them.
WORK_NS_MAX = 1_000_000_000


def stream_deadline_losses(local: LocalReplica) -> PartitionImpact | None:
    """Returns None unless the partition is a Redis stream whose deadline has passed."""
    store = local.store
    machine = local.store.machine
    if not 0 < machine.entries.expiry.committed_ms <= store.stamp().wall_time_ms:
        return None
    return PartitionImpact(
        settings=[DEADLINE],
        deleted_messages=machine.count_records(0, machine.next_offset),
        deleted_bytes=store.stored_bytes(),
    )


async def stream_losses(
    local: LocalReplica, subscription_id: str, request: PartitionImpactRequest
) -> PartitionImpact:
    """Counts the unread records of a stream subscription that an idle expiry deletes, or that will
    be too old when a pause ends. It also lists its waiting dead letters."""
    store = local.store
    machine = store.machine
    position = machine.done_below(subscription_id)
    aged = machine.count_records(position, _aged_end(store, _rules_of(request)))
    losses = _losses(request, {TTL: aged} if aged else {})
    waiting = machine.failures.of(subscription_id).letters() if request.drops_dead_letters else []
    if letters := [
        one for one in waiting if machine.live_offset(one.base_offset) == one.base_offset
    ]:
        queue = Queue(0, "", position, machine.queues.context)
        scan = BacklogScan(local, queue, queue_settings(b""), QueueRules(), counts_deadlines=False)
        await _completes(scan.list_waiting(letters))
        losses.settings.append("dead_letter_exchange")
        losses.dead_lettered_messages += len(letters)
        losses.letters.extend(scan.letters.values())
        losses.message_bytes = round(_mean_size(store, queue))
    is_used = subscription_id in machine.positions.owners
    if request.limits.HasField("idle_expiry_ms") and not is_used:
        _add_expiry(losses, machine.count_records(position))
    return losses


def _aged_end(store: PartitionStore, limits: QueueRules) -> int:
    """Returns the offset from which no message is old enough to expire."""
    if limits.message_ttl_ms is None:
        return 0
    return store.offset_appended_at(store.stamp().wall_time_ms - limits.message_ttl_ms + 1)


async def first_subscription_losses(
    local: LocalReplica, request: PartitionImpactRequest
) -> PartitionImpact:
    """Counts the records that a new subscription skips, by its start or by its settings."""
    machine = local.store.machine
    position = max(machine.first_offset, start_offset(local, request.first_start))
    queue = Queue(0, "", position, machine.queues.context)
    settings = queue_settings(b"")
    losses = await queue_losses(local, queue, settings, request, is_used=True, spares_leases=False)
    if skipped := machine.count_records(machine.first_offset, position):
        losses.settings.append("retention_consumed")
        losses.deleted_messages += skipped
    return losses


async def queue_losses(
    local: LocalReplica,
    queue: Queue,
    settings: QueueSettings,
    request: PartitionImpactRequest,
    *,
    is_used: bool,
    spares_leases: bool,
) -> PartitionImpact:
    """Counts what a queue would lose, and lists its dead letters.

    Raises NotLeader or CorruptRow.
    """
    store = local.store
    pending = queue.pending_records(store.machine.stable_offset)
    scan = BacklogScan(local, queue, settings, _rules_of(request), request.counts_deadlines)
    counts, is_exact = await _count_removed(scan, pending)
    losses = _losses(request, counts)
    losses.is_upper_bound = bool(counts) and (not is_exact or queue.leased_records > 0)
    if counts and is_exact and queue.leased_records and spares_leases:
        await _note_held(losses, scan, counts, pending)
    if request.HasField("filters"):
        await _add_excluded(losses, scan, request.filters, pending)
        losses.keeps_accepted = bool(queue.waiting_records or queue.leased_records)
    if request.drops_dead_letters and queue.dead_letter_records:
        losses.settings.append("dead_letter_exchange")
        if request.lists_letters:
            losses.dead_lettered_messages += queue.dead_letter_records
        else:
            losses.deleted_messages += queue.dead_letter_records
        await _completes(list_owed_queues(queue.dead_letters, losses.owed_queues.append))
    if request.lists_letters and losses.dead_lettered_messages:
        await _completes(_list_letters(scan, request))
        losses.letters.extend(scan.letters.values())
    # An expiry deletes the kept dead letters. It waits for those in transit, so they count only
    # where they are included above.
    letters = queue.kept_letters.records
    if request.drops_dead_letters:
        letters = queue.dead_letter_records
    messages = pending + letters
    if request.limits.HasField("idle_expiry_ms") and not is_used:
        _add_expiry(losses, messages)
    elif request.counts_deadlines and messages and _is_expired_session(store, queue):
        _add_expiry(losses, messages, DEADLINE)
    losses.message_bytes = round(_mean_size(store, queue))
    losses.deleted_bytes = losses.deleted_messages * losses.message_bytes
    return losses


async def _count_removed(scan: BacklogScan, pending: int) -> tuple[dict[str, int], bool]:
    """Returns how many messages each setting removes, and False if that is only a bound."""
    store = scan.local.store
    limits = scan.limits
    aged_end = _aged_end(store, limits)
    aged = store.machine.count_records(scan.queue.done_below, aged_end)
    bounds = _upper_bounds(limits, pending, aged)
    if not (bounds or (pending and scan.counts_deadlines)):
        return {}, True
    needs_all = limits.has_length_limit or scan.counts_deadlines
    if await _completes(scan.find_removed(store.machine.stable_offset if needs_all else aged_end)):
        removed = scan.removed.items()
        return {name: sum(one.bits.bit_count() for one in found) for name, found in removed}, True
    return {DEADLINE: pending} if DEADLINE in scan.removed else bounds, False


async def _note_held(
    losses: PartitionImpact, scan: BacklogScan, counts: dict[str, int], pending: int
) -> None:
    """Notes how many of the counted messages stay unless consumers return what they hold."""
    unleased = BacklogScan(
        scan.local, scan.queue, scan.settings, scan.limits, scan.counts_deadlines, skips_leased=True
    )
    at_once, is_exact = await _count_removed(unleased, pending)
    if is_exact:
        losses.held_messages = max(0, sum(counts.values()) - sum(at_once.values()))
        losses.is_upper_bound = False


async def _add_excluded(
    losses: PartitionImpact, scan: BacklogScan, filters: SubscriptionConfig, pending: int
) -> None:
    """Counts the messages that new filters skip, or all of them if they cannot be read."""
    is_exact = await _completes(scan.find_excluded(filters))
    count = scan.excluded.total() if is_exact else pending
    if not count:
        return
    # A message that a limit removes may be excluded too.
    counted = losses.deleted_messages + losses.dead_lettered_messages
    losses.is_upper_bound |= counted > 0 or not is_exact
    losses.held_messages = 0
    losses.deleted_messages = min(pending, losses.deleted_messages + count)
    losses.settings.extend(scan.excluded or [name for name in FILTERS if getattr(filters, name)])


def _upper_bounds(limits: QueueRules, pending: int, aged: int) -> dict[str, int]:
    """Returns the most that the limits can remove, if `aged` messages are older than the TTL."""
    counts = {TTL: min(pending, aged)}
    unexpired = pending - counts[TTL]
    if limits.length_bytes_max is not None:
        counts["length_bytes_max"] = unexpired
    elif limits.length_max is not None:
        counts["length_max"] = unexpired - limits.length_max
    return {name: count for name, count in counts.items() if count > 0}


def _list_letters(scan: BacklogScan, request: PartitionImpactRequest) -> Steps[None]:
    if request.drops_dead_letters:
        queue = scan.queue
        yield from scan.list_waiting([*queue.dead_letters.values(), *queue.kept_letters.values()])
    for setting in scan.removed:
        if _dead_letters(request, setting):
            yield from scan.list_removed(setting)


async def _completes(steps: Steps[None]) -> bool:
    """Returns False if the work is too much, or needs records that this node cannot read now."""
    left_ns = WORK_NS_MAX
    began_ns = pace.clock_ns()
    try:
        for _ in steps:
            left_ns -= pace.clock_ns() - began_ns
            if left_ns < 0:
                return False
            await pace.pause_if_due()
            began_ns = pace.clock_ns()
    except CorruptRow, CorruptEntry:  # They are offloaded, or have just been consumed.
        return False
    return True


def _rules_of(request: PartitionImpactRequest) -> QueueRules:
    periods = (
        TtlPeriod(one.until_ms, values_of(one, [TTL]).get(TTL)) for one in request.earlier_ttls
    )
    return QueueRules(earlier_ttls=tuple(periods), **values_of(request.limits, (TTL, *LENGTHS)))


def _is_expired_session(store: PartitionStore, queue: Queue) -> bool:
    """Returns whether the queue belongs to an MQTT session that has been offline for too long."""
    table = store.machine.mqtt
    if table.state.subscription_id != queue.subscription_id or table.state.phase != OFFLINE:
        return False
    return store.stamp().log_time_ms - table.state.offline_since_ms >= table.offline_ms_max(0)


def _mean_size(store: PartitionStore, queue: Queue) -> float:
    first = max(queue.done_below, store.machine.first_offset)
    count = store.machine.count_records(first, store.machine.next_offset)
    return store.stored_bytes(first) / max(1, count)


def exclusive_losses(info: QueueInfo, request: PartitionImpactRequest) -> PartitionImpact:
    """Returns the most that an exclusive queue would lose. Its messages are not read."""
    ready = info.ready_messages
    counts = _upper_bounds(_rules_of(request), ready, ready if request.limits.HasField(TTL) else 0)
    losses = _losses(request, counts)
    losses.is_upper_bound = bool(counts)
    losses.is_incomplete = not info.HasField("ready_messages")
    if request.limits.HasField("idle_expiry_ms") and not (info.consumers or losses.is_incomplete):
        _add_expiry(losses, ready + info.delayed_messages)
    return losses


def _add_expiry(losses: PartitionImpact, messages: int, setting: str = "idle_expiry_ms") -> None:
    """Counts the deletion of a queue, with all messages that have not left it as dead letters."""
    losses.settings.append(setting)
    losses.expires = True
    losses.held_messages = 0
    losses.deleted_messages = max(losses.deleted_messages, messages - losses.dead_lettered_messages)


def _losses(request: PartitionImpactRequest, counts: dict[str, int]) -> PartitionImpact:
    dead_lettered = sum(count for name, count in counts.items() if _dead_letters(request, name))
    return PartitionImpact(
        settings=counts,
        deleted_messages=sum(counts.values()) - dead_lettered,
        dead_lettered_messages=dead_lettered,
    )


def _dead_letters(request: PartitionImpactRequest, setting: str) -> bool:
    """Returns whether the messages that a setting removes become dead letters."""
    return request.keeps_expired if setting in EXPIRIES else request.keeps_excess
