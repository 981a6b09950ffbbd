"""Plans the window of a Redis consumer group: the entries that its next reads may deliver.

The state machine knows offsets but not ids, and evaluates neither filters nor due times, so the
leader lists the entries in the command. Waiting entries come first: the queue's cursor has passed
them, but they are ready for delivery. Fresh entries follow from the cursor on.

A group that has read everything may also take entries ahead, from an XADD that is still
replicating. That saves one Raft round.

A *message group* is unrelated to a consumer group: its records must all go to one consumer, as in
JMS. A batch *needs classification* if the scheduler must first examine its records, as for a filter
or a delay. A window ends before either.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice
from math import inf

from node.base.records.compression import COMPRESSED
from node.delivery.dead_letters.targets import named_subscriptions
from node.delivery.queue.leader.queue_leader import QueueLeader
from node.delivery.queue.scheduling.lookahead import needs_classification
from node.delivery.queue.scheduling.ready_rows import ReadyRows
from node.delivery.redis_groups.throttling import within_gate
from node.log.redis_streams import index
from node.partition.offset_bits import first_bit, offsets_of
from node.partition.redis_groups.context import StepContext
from node.partition.redis_groups.ids import add_entry, add_ids
from node.partition.redis_groups.reads import idle_entries
from node.partition.redis_groups.table import ANY_STAMP
from node.store.metadata.catalog import TopicCatalog
from node.store.replica.fetching import Fetcher
from node.store.replica.leader_state import ProposedEntries
from node.store.replica.local import LocalReplica
from node.store.replica.rows import row_bytes, row_features
from node.store.storage.record_index import RecordRow
from node.store.tiering.errors import NotCached
from node.v1 import pending_pb2 as pb

READ_BYTES = 8 << 20
WINDOW_BATCHES = 500
WAIT_S = 2.5  # of one call for blocked readers; the router abandons an attempt after 3 s
_WAITING_MAX = 1_000
_COMPRESSION_RATIO = 8  # an estimate
_SEQUENCES = 1 << 64  # An entry's id is one integer: ms * _SEQUENCES + seq.


def add_stream_facts(leader: QueueLeader, message: pb.StreamFacts) -> None:
    facts = index.facts(leader.reader.store, leader.reader.lookup, needs_first_id=False)
    message.length = facts.length
    message.entries_added = facts.entries_added
    message.first_id.ms, message.first_id.seq = divmod(facts.first_id, _SEQUENCES)
    message.last_id.ms, message.last_id.seq = divmod(facts.last_id, _SEQUENCES)
    message.max_deleted_id.ms, message.max_deleted_id.seq = divmod(facts.max_deleted_id, _SEQUENCES)


def entry_bytes(row: RecordRow) -> int:
    """Estimates the size of one entry of a batch."""
    ratio = _COMPRESSION_RATIO if row_features(row) & COMPRESSED else 1
    return 1 + ratio * row_bytes(row) // row.record_count


def needs_scheduler(leader: QueueLeader) -> bool:
    """Returns whether the queue's scheduler must run before a window can be planned."""
    queue = leader.queue
    if queue.waiting:
        return True
    try:
        row = next(leader.reader.scan(queue.cursor), None)
    except NotCached:
        return False  # The window ends before that row too.
    return row is not None and needs_classification(row_features(row), leader.settings())


def count_readable(leader: QueueLeader, min_idle_ms: int | None = None) -> tuple[int, float]:
    """Returns how many entries a read may find, and the seconds until one has `min_idle_ms`.

    The scheduler's own count would not do: it stops at the limit of leases and omits idle entries.
    """
    queue = leader.queue
    store = leader.reader.store
    backlog = leader.scheduler.backlog
    count = queue.backlog_records(store.machine.stable_offset)
    if queue.waiting:
        not_ready = queue.waiting_records - backlog.ready.records - backlog.suspects.records
        count -= max(0, not_ready)
    if min_idle_ms is not None and queue.group is not None and count <= 0:
        # The read may claim a pending entry instead. The loop sees only the longest idle one.
        for oldest in idle_entries(StepContext(store.machine, queue, queue.group), ANY_STAMP, 1):
            due_ms = oldest.delivered_at_ms + min_idle_ms - store.stamp().wall_time_ms
            if oldest.consumer and due_ms > 0:
                return 0, min(WAIT_S, due_ms / 1000)
            return 1, inf
    return count, inf


def is_stopped_by_group(leader: QueueLeader, catalog: TopicCatalog) -> bool:
    """Returns whether the next entry belongs to a message group, before which each window ends."""
    if not leader.scheduler.groups.are_seen:
        return False
    allowed = pb.ReadWindow()
    unrestricted = pb.ReadWindow()
    plan_window(leader, 1, allowed, catalog)
    plan_window(leader, 1, unrestricted, None)
    allowed_count = len(allowed.rows or allowed.fresh.offsets)
    unrestricted_count = len(unrestricted.rows or unrestricted.fresh.offsets)
    return allowed_count < unrestricted_count


def _before_groups(
    leader: QueueLeader, catalog: TopicCatalog | None, row: RecordRow, offsets: Sequence[int]
) -> Sequence[int]:
    """Returns the offsets up to the first record of a message group, which no Redis consumer can
    own. Groups are ignored in a subscription that neither enables them nor is a named queue."""
    groups = leader.scheduler.groups
    if catalog is None or not offsets or not groups.detect_in(row):
        return offsets
    subscription = catalog.subscription_by_id(leader.queue.subscription_id)
    topic = None if subscription is None else catalog.topic(subscription.topic)
    has_groups = leader.settings().message_groups
    if topic and not has_groups and subscription not in named_subscriptions(catalog, topic):
        return offsets
    keys = groups.at(row, [offset - row.base_offset for offset in offsets])
    first_grouped = next((at for at, key in enumerate(keys) if key is not None), len(offsets))
    return offsets[:first_grouped]


def plan_window(
    leader: QueueLeader, count: int, window: pb.ReadWindow, catalog: TopicCatalog | None
) -> None:
    """Fills the window with up to `count` entries: ready waiting ones, and then new ones.

    Without a `catalog`, it disregards message groups. If it raises NotCached, the window is valid
    and ends before the miss, so that no entry is delivered that the store cannot supply.
    """
    window.seeks = leader.queue.seeks
    room_bytes = _add_waiting(leader, min(count, _WAITING_MAX), window, catalog)
    if room_bytes > 0:
        count -= len(window.rows)
        window.is_complete = _add_fresh(leader, count, room_bytes, window, catalog)


def _add_waiting(
    leader: QueueLeader, count: int, window: pb.ReadWindow, catalog: TopicCatalog | None
) -> int:
    """Adds ready waiting entries, by priority and offset. Returns the bytes left for fresh entries,
    or 0 if the window must end here."""
    room_bytes = READ_BYTES
    backlog = leader.scheduler.backlog
    reader = leader.reader
    waiting = leader.queue.waiting
    if not waiting:
        return room_bytes

    def in_order(rows: ReadyRows) -> Iterator[tuple[int, int, int, int, int]]:
        """Yields two sort keys for each row, and then its id, base offset and ready bits."""
        for row_id, ready_bits in rows.bits_by_row():
            if (row := waiting.get(row_id)) is None:
                continue
            if bits := ready_bits & row.bits:
                first = row.base_offset + first_bit(bits)
                yield -row.history.priority, first, row_id, row.base_offset, bits

    ready = merge(in_order(backlog.ready), in_order(backlog.suspects))
    for _, _, row_id, base_offset, bits in islice(ready, count):
        if not backlog.expiry.is_known(row_id, waiting[row_id]):
            return 0
        for stored, batch_bits in reader.split(base_offset, bits):
            _check_cached(leader, stored)
            ids = index.row_ids(reader.store, stored)
            offsets = offsets_of(base_offset, batch_bits)[: count - len(window.rows)]
            allowed = _before_groups(leader, catalog, stored, offsets)
            for offset in allowed:
                add_entry(window.waiting, ids[offset - stored.base_offset], offset)
                window.rows.append(row_id)
                room_bytes -= entry_bytes(stored)
                if len(window.rows) == count or room_bytes <= 0:
                    return 0
            if len(allowed) < len(offsets):
                return 0
    return room_bytes


def _add_fresh(
    leader: QueueLeader,
    count: int,
    room_bytes: int,
    window: pb.ReadWindow,
    catalog: TopicCatalog | None,
) -> bool:
    """Adds entries from the cursor on. Returns whether the window reaches the end of the stream."""
    queue = leader.queue
    store = leader.reader.store
    settings = leader.settings()
    machine = store.machine
    first = queue.cursor
    window.fresh.SetInParent()
    last_id = None if queue.group is None else queue.group.last_id
    offsets = window.fresh.offsets
    scan = leader.reader.scan(first)
    batch_count = 0
    while (batch := next(scan, None)) is not None:
        if offsets:
            batch_count += 1
        if len(offsets) == count or room_bytes <= 0 or batch_count == WINDOW_BATCHES:
            return False
        ids = index.row_ids(store, batch)
        base = batch.base_offset
        live_offsets = index.live_offsets(machine, batch, first, machine.stable_offset)
        if live_offsets and last_id and not offsets and ids[live_offsets[0] - base] <= last_id:
            # The group was set to an id that the stream had not reached. Restart the scan once,
            # after that id.
            first = min(index.offset_after(store, last_id), machine.stable_offset)
            window.first_offset = first
            scan = leader.reader.scan(first)
            last_id = None
            continue
        if needs_classification(row_features(batch), settings):
            return False
        _check_cached(leader, batch)
        fitting = 1 + room_bytes // entry_bytes(batch)
        taken = live_offsets[: min(count - len(offsets), fitting)]
        taken = _before_groups(leader, catalog, batch, taken)
        offsets.extend(taken)
        add_ids(window.fresh, index.ids_at(ids, base, taken))
        room_bytes -= len(taken) * entry_bytes(batch)
        if len(taken) < len(live_offsets):
            return False
    return True


def _check_cached(leader: QueueLeader, row: RecordRow) -> None:
    """Raises NotCached if the batch must first be fetched from the remote store."""
    store = leader.reader.store
    if row.base_offset < store.machine.local_offset:
        store.batch(row)


async def fetch_window(
    leader: QueueLeader, count: int, catalog: TopicCatalog, fetcher: Fetcher
) -> None:
    """Fetches the offloaded entries of a read, while the other steps of its group go on."""
    queue = leader.queue
    if queue.done_below < leader.reader.store.machine.local_offset:
        await fetcher.read(lambda: plan_window(leader, count, pb.ReadWindow(), catalog))


def count_expected(
    local: LocalReplica, leader: QueueLeader, min_idle_ms: int | None
) -> tuple[int, float]:
    """Works like `count_readable`, but includes the entries that a read can take ahead."""
    if leader.gate.is_active:
        return within_gate(leader, *count_readable(leader, min_idle_ms))
    if (adding := _readable_ahead(local, leader)) is not None:
        return adding.append.record_count, inf
    return count_readable(leader, min_idle_ms)


def add_entries_ahead(local: LocalReplica, leader: QueueLeader, window: pb.ReadWindow) -> None:
    if (adding := _readable_ahead(local, leader)) is not None:
        ahead = window.ahead
        ahead.writer = adding.writer
        ahead.entry_index = adding.index
        ahead.first_offset = leader.queue.cursor


def _readable_ahead(local: LocalReplica, leader: QueueLeader) -> ProposedEntries | None:
    """Returns the XADD in flight if its entries are plain and the next that the group reads."""
    adding = local.redis.adding
    machine = local.store.machine
    queue = leader.queue
    if adding is None or adding.index <= machine.applied_index:
        return None
    append = adding.append
    is_next = not queue.waiting and queue.cursor == machine.stable_offset == machine.next_offset
    is_readable = (
        is_next
        and len(append.batch) <= READ_BYTES
        and not needs_classification(append.features, leader.settings())
        and not leader.scheduler.groups.may_be_in(append)
    )
    return adding if is_readable else None
