"""Serves requests about the entries of Redis streams on the leader of their partition.

The state machine cannot read the record index, so the leader translates entry ids into offsets
before it proposes a change. Each change names its writer and has a rising number. The partition
keeps each writer's latest result, which answers a repeat.

An open transaction *hides* all entries from its first record on, including those of other writers.
An addition is *undecided* while its result depends on whether such a transaction commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import filterfalse
from typing import cast

from cluster.api import Throttled
from node.base.records.ingest import Ingested, ingest_steps
from node.base.records.timestamps import APPEND_TIMED, mark_batch
from node.base.rpc.call import Deadline
from node.base.rpc.errors import of_reply
from node.base.work.steps import reporting
from node.log.produce.send_context import SendContext
from node.log.read.held_back import (
    TRANSACTION_WAIT_S,
    await_transactions,
    held_back_records,
    next_change,
    removal_blocked,
)
from node.log.read.redriven import redriven_records
from node.log.redis_streams import index
from node.log.redis_streams.batch import pause_if_large
from node.log.redis_streams.expiry import propose_change
from node.log.redis_streams.pages import fill_between
from node.log.redis_streams.renaming import (
    await_proposals,
    catch_up,
    has_other_name,
    may_miss_renaming,
    require_name,
)
from node.partition.commands import (
    Append,
    ChangeEntries,
    CommandRefused,
    EntriesChanged,
    ProducerSequence,
    SequenceRules,
    TransactionRef,
)
from node.partition.redis_streams.changes import UNDECIDED
from node.partition.redis_streams.ids import (
    BLOCK_OFFSETS,
    ID_MAX,
    AddOutcome,
    RefPolicy,
    pack_id,
    unpack_id,
    unpack_ids,
)
from node.partition.redis_streams.lengths import entry_counter
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import (
    SMALL_PARTITION_SHARE,
    LeaderNotReady,
    PartitionRouter,
    topic_deleted,
)
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica import codec
from node.store.replica.fetching import OptionalFetcher
from node.store.replica.instance_group import propose_parked
from node.store.replica.leader_state import ProposedEntries
from node.store.replica.local import LocalReplica
from node.store.replica.shared_store import SharedStore
from node.store.replica.store import PartitionStore
from node.store.tiering.errors import NotCached
from node.v1 import entries_pb2 as pb
from node.v1.entries_pb2 import EntryChange
from node.v1.pending_pb2 import GroupChange

_RETRY_S = 0.25


class _Undecided(Exception):
    """The machine has refused a batch, because another transaction has yet to end."""


class RedisStreamLeader:
    """The partition operations that RedisStreamService calls. Each is safe to repeat."""

    def __init__(self, node: SendContext, access: CatalogAccess) -> None:
        self._access = access
        self._node = node
        self._router = node.router

    async def change(self, local: LocalReplica, request: pb.ChangeEntriesRequest) -> pb.EntryResult:
        """Proposes one change of a stream, or returns the stored result if it is a repeat."""
        if request.topic and may_miss_renaming(self._router, local):
            await catch_up(self._access, local)
        change = request.change
        store = local.store
        term = local.store.leader_term
        is_renamed = has_other_name(self._router, local, request.topic)
        if is_renamed:
            await await_proposals(local)  # An earlier attempt may be among them.
        latest = store.machine.entries.writers.get(change.writer)
        if latest is not None and latest.number == change.number:
            return pb.EntryResult.FromString(latest.result)  # A full disk must not hide it.
        if is_renamed:
            await require_name(self._router, local, request.topic)
        if change.HasField("add"):
            return await self._add_when_decided(local, request)
        if change.HasField("set_expiry"):
            self._check_name(local, request)
            return await propose_change(local, change)
        end = store.machine.entries.added_end
        if not change.HasField("delete"):  # A deletion is retried while its entries are hidden.
            await _await_transactions(store)
        await _find_offsets(store, change)
        if change.HasField("trim") and store.machine.stable_offset < end:
            _check_trim_reach(store, change.trim)
        if RefPolicy.ACKED in (change.trim.policy, change.delete.policy):
            add_needed_offset(self._router, local, change)
        self._check_name(local, request)
        command = ChangeEntries(store.stamp(), change.SerializeToString())
        return pb.EntryResult.FromString((await _propose(local, command, term)).result)

    async def add_first(
        self, host: LocalReplica, topic: Topic, request: pb.ChangeEntriesRequest
    ) -> pb.EntryResult | None:
        """Adds entries to a shared stream that has had only its opening, and so has no deadline,
        earlier result or transaction. Returns None for any other change."""
        change = request.change
        shared = cast(SharedStore, host.store)
        if not change.HasField("add") or change.expiry_rules or request.transaction:
            return None
        if any(trim.policy == RefPolicy.ACKED for trim in change.add.trims):
            return None
        if request.topic != topic.name or not _is_unused(shared, topic.number):
            return None
        begun_at = asyncio.get_running_loop().time()
        append = await self._ingest(host, topic, request.batch)
        append.entries = change.SerializeToString()
        is_unchanged = self._router.runner.parked_topic(host, topic.number) is topic
        if not (is_unchanged and _is_unused(shared, topic.number)):
            return None
        if (command := self._node.parked.prepare(host, topic, append)) is None:
            return None
        reply = await propose_parked(host.raft, shared, command)
        return self._count(append, _require_changed(reply), begun_at)

    async def read(self, local: LocalReplica, request: pb.ReadEntriesRequest) -> pb.EntryPage:
        await self._begin_read(local)
        store = local.store
        deadline = Deadline(request.wait_ms / 1000)
        bounds = unpack_id(request.first_id), unpack_id(request.last_id), request.count_max
        while True:
            page = pb.EntryPage()
            await fill_between(page, store, *bounds, is_reverse=request.is_reverse)
            if page.records and not request.is_reverse:
                count = len(page.records)
                has_backlog = page.is_full or count == request.count_max
                self._router.load.delivered(local.group_id, count, has_backlog=has_backlog)
            if page.records or not await next_change(store, deadline):
                return page

    async def describe(
        self, local: LocalReplica, request: pb.DescribeEntriesRequest
    ) -> pb.EntriesDescription:
        """With a `count_max` of 0, it returns only the stream's counts and ids."""
        await self._begin_read(local)
        store = local.store
        machine = local.store.machine
        length = 0 if request.omits_length else await _length(store)
        facts = index.facts(store, needs_first_id=request.count_max > 0)
        window = machine.idempotence
        description = pb.EntriesDescription(
            length=length,
            entries_added=facts.entries_added,
            first_id=pack_id(facts.first_id),
            last_id=pack_id(facts.last_id),
            max_deleted_id=pack_id(facts.max_deleted_id),
        )
        if not request.count_max:
            return description
        if (last := index.last_live_offset(machine, machine.stable_offset)) is not None:
            blocks = last // BLOCK_OFFSETS - machine.live_offset(0) // BLOCK_OFFSETS + 1
            description.blocks = min(blocks, length)
        description.idempotence.duration_s = window.duration_s
        description.idempotence.size_max = window.size_max
        tracked = window.tracked(store.stamp().log_time_ms)
        description.tracked_producers, description.tracked_messages = tracked
        description.added_messages = window.added
        description.repeated_messages = window.repeated
        description.groups = len(machine.queues)
        for page, count, is_reverse in (
            (description.last_entry, 1, True),
            (description.first_entries, request.count_max, False),
        ):
            size = await fill_between(page, store, 0, ID_MAX, count, is_reverse=is_reverse)
            if 0 < request.page_bytes_max < size:
                page.CopyFrom(pb.EntryPage(is_full=True))
        return description

    def _check_name(self, local: LocalReplica, request: pb.ChangeEntriesRequest) -> None:
        """Refuses a request for an old name. No await may lie between this and the proposal."""
        if has_other_name(self._router, local, request.topic):
            raise LeaderNotReady("the stream has just been renamed")

    async def _begin_read(self, local: LocalReplica) -> None:
        await local.group.read_index()
        await _await_transactions(local.store)

    async def _add_when_decided(
        self, local: LocalReplica, request: pb.ChangeEntriesRequest
    ) -> pb.EntryResult:
        """Waits briefly for the open transactions on which the outcome of an entry depends."""
        deadline = Deadline(TRANSACTION_WAIT_S)
        store = local.store
        while True:
            with suppress(_Undecided):
                return await self._add(local, request)
            if deadline.left_s():
                await _await_any_end(store, deadline)
            elif request.transaction:
                raise _wait_or_abort(store, codec.decode_transaction(request.transaction))
            else:  # The batch has the entries of other clients too.
                request.change.add.reports_undecided = True

    async def _add(self, local: LocalReplica, request: pb.ChangeEntriesRequest) -> pb.EntryResult:
        """Validates a batch of new entries, and proposes it as an Append. Raises _Undecided."""
        store = local.store
        begun_at = asyncio.get_running_loop().time()
        if (topic := self._router.catalog.topic(local.topic)) is None:
            raise topic_deleted()
        append = await self._ingest(local, topic, request.batch)
        if request.change.add.trims:
            await _find_added_trims(store, request.change.add)
            if store.machine.redrives.has_returned:
                # An XADD must not wait for the scan. What it has yet to reach counts as hidden, so
                # the trim keeps too much at worst, and a later one removes that.
                redriven = await redriven_records(store)
                _set_addressed(request.change, [*redriven.ranges(store), redriven.unscanned(store)])
        if any(trim.policy == RefPolicy.ACKED for trim in request.change.add.trims):
            add_needed_offset(self._router, local, request.change)
        self._check_name(local, request)
        append.stamp = store.stamp()
        append.entries = request.change.SerializeToString()
        if request.transaction:
            append.transaction = ref = codec.decode_transaction(request.transaction)
            rules = SequenceRules.BATCH_NUMBERS
            append.commits = request.commits
            append.producer = ProducerSequence(ref.producer_id, 1, request.batch_number, rules)
        if not self._node.gate(local, append):
            raise LeaderNotReady("the length of the queue is not known yet")
        with _announcing(local, request.change.writer, append):
            reply = await _propose(local, append, store.leader_term)
        return self._count(append, reply, begun_at)

    async def _ingest(self, local: LocalReplica, topic: Topic, batch: bytes) -> Append:
        """Validates a batch, unless the replica cannot take records now."""
        self._router.refuse_if_full(
            local, disk_full=self._node.disk.full, reserve_share=SMALL_PARTITION_SHARE
        )
        if self._node.memory_gate.is_closed:
            raise LeaderNotReady("the leader is at its memory_limit")
        if self._node.engine.pressure >= 1.0:
            raise LeaderNotReady("the disk is behind")
        await pause_if_large(len(batch))
        settings = settings_of(topic)
        ingested: asyncio.Future[Ingested] = asyncio.get_running_loop().create_future()
        steps = ingest_steps(batch, settings.limits, has_producer=False)
        self._node.pace(reporting(steps, ingested))
        append, _ = await ingested
        if settings.uses_append_time:
            mark_batch(append, APPEND_TIMED)
        await pause_if_large(len(batch))
        return append

    def _count(self, append: Append, reply: EntriesChanged, begun_at: float) -> pb.EntryResult:
        """Returns the decoded result, and updates the produce metrics unless it is a repeat."""
        result = pb.EntryResult.FromString(reply.result)
        counters = self._node.counters
        if not reply.is_repeat:
            count = append.record_count
            stored = result.outcomes.count(AddOutcome.STORED) if result.outcomes else count
            counters.produce_requests += 1
            counters.produce_seconds.observe(asyncio.get_running_loop().time() - begun_at)
            counters.produce_records += stored
            counters.produce_bytes += len(append.batch) * stored // count
        return result


@contextmanager
def _announcing(local: LocalReplica, writer: int, append: Append) -> Iterator[None]:
    """Shows the next proposal to consumer groups, whose reads can then follow it at once."""
    if local.redis.adding is not None or append.transaction is not None:
        yield
        return
    local.redis.adding = ProposedEntries(local.group.last_index + 1, writer, append)
    try:
        for listener in local.redis.adding_listeners:
            listener()
        yield
    finally:
        local.redis.adding = None


async def _propose(
    local: LocalReplica, command: Append | ChangeEntries, term: int
) -> EntriesChanged:
    """Proposes the command only in `term`, in which its offsets were looked up."""
    try:
        reply = await local.group.propose(codec.encode(command), command, expected_term=term)
    except Throttled as error:
        raise LeaderNotReady(str(error)) from error
    return _require_changed(reply)


def _require_changed(reply: object) -> EntriesChanged:
    if isinstance(reply, CommandRefused):
        raise _Undecided if reply == UNDECIDED else of_reply(reply)
    assert isinstance(reply, EntriesChanged), f"{reply!r} to a change of entries"
    return reply


async def _find_offsets(store: PartitionStore, change: pb.EntryChange) -> None:
    """Adds what the machine cannot look up. An id keeps its offset, so the result stays true."""
    match change.WhichOneof("kind"):
        case "trim":
            _set_addressed(change, await _addressed_ranges(store))
            _find_trim_offset(store, change.trim)
        case "delete":
            ids = unpack_ids(change.delete.ids)
            machine = store.machine
            is_hiding = machine.stable_offset < machine.entries.added_end
            if is_hiding and max(ids, default=0) > index.visible_last_id(store):
                raise LeaderNotReady("an open transaction hides the entries to delete")
            change.delete.offsets.extend(await index.offsets_of_ids(store, ids))
        case "remember":
            ids = [unpack_id(change.remember.id)]
            (change.remember.offset,) = await index.offsets_of_ids(store, ids)
        case "set_id":
            change.set_id.next_offset = end = store.machine.next_offset
            if (offset := index.last_live_offset(store.machine, end)) is not None:
                change.set_id.top_id = pack_id(index.id_at(store, offset) or 0)


async def _length(store: PartitionStore) -> int:
    counter = entry_counter(store.machine, await _addressed_ranges(store))
    return counter.count(store.machine.stable_offset)


async def _addressed_ranges(store: PartitionStore) -> list[range]:
    """Returns the offsets of all records that are addressed to one queue. Raises LeaderNotReady."""
    if not store.machine.redrives.has_returned:
        return []
    redriven = await redriven_records(store)
    if redriven.unscanned(store):
        raise LeaderNotReady("the redriven records of the stream are still being counted")
    return redriven.ranges(store)


def _set_addressed(change: pb.EntryChange, ranges: Iterable[range]) -> None:
    """Needs no check of the machine version, because replicas ignore the field below 30."""
    change.ClearField("addressed_bounds")
    for span in filter(None, ranges):
        change.addressed_bounds.extend((span.start, span.stop))


def _check_trim_reach(store: PartitionStore, trim: pb.EntryTrim) -> None:
    """Refuses an exact trim that would have to remove entries behind an open transaction."""
    machine = store.machine
    if trim.HasField("length_max"):
        reaches_hidden = held_back_records(machine) > trim.length_max
    else:
        reaches_hidden = trim.offset > machine.stable_offset
    if reaches_hidden and not trim.is_approximate:
        raise removal_blocked(machine)


async def _find_added_trims(store: PartitionStore, add: pb.EntryAdditions) -> None:
    """Leaves a trim to a later XADD if the remote store would otherwise hold up the entries."""
    fetcher = OptionalFetcher()
    for trim in add.trims:
        while True:
            try:
                _find_trim_offset(store, trim)
            except NotCached as miss:
                miss.start()
                if not trim.is_approximate and await fetcher.fetch(miss):
                    continue
            break


def _find_trim_offset(store: PartitionStore, trim: pb.EntryTrim) -> None:
    if trim.HasField("id_min"):
        trim.offset = index.offset_after(store, unpack_id(trim.id_min) - 1)


def _is_unused(shared: SharedStore, number: int) -> bool:
    """Returns whether an instance has had no command but the one that has set its version."""
    return number not in shared.leadership.proposed and shared.cache.command_count(number) <= 1


async def _await_transactions(store: PartitionStore) -> None:
    """Waits briefly for the open transactions that hide acknowledged entries behind them."""
    end = store.machine.entries.added_end
    await await_transactions(store, lambda: store.machine.stable_offset < end)


async def _await_any_end(store: PartitionStore, deadline: Deadline) -> None:
    """Waits for any transaction to end, but briefly, since the blocking one may have already."""
    transactions = store.machine.transactions
    deadline = Deadline(min(_RETRY_S, deadline.left_s()))
    before = transactions.last_ended()
    while transactions.writing and transactions.last_ended() == before:
        if not await next_change(store, deadline):
            return


def _wait_or_abort(store: PartitionStore, ref: TransactionRef) -> Exception:
    """Only the oldest transaction goes on waiting, so that two never wait for each other."""
    others = (one.ref for one in store.machine.transactions.writing.values())
    if any((one.started_ms, one.producer_id) < (ref.started_ms, ref.producer_id) for one in others):
        return of_reply(UNDECIDED)
    return LeaderNotReady(UNDECIDED.message)


def add_needed_offset(
    router: PartitionRouter, local: LocalReplica, change: EntryChange | GroupChange
) -> None:
    """Sets `needed_from`, from which a removal with ACKED must spare records for subscriptions
    other than queues.

    The leader does this, because the machine cannot know which stream subscriptions have been
    deleted, or which subscriptions have no state in the partition yet.
    """
    catalog = router.catalog
    machine = local.store.machine
    positions = {name: known.position for name, known in machine.positions.items()}
    for row in catalog.consuming_subscriptions(local.topic):
        if row.subscription_id not in positions and machine.queues.get(row.subscription_id) is None:
            change.needed_from = 0
            return
    slowest_first = sorted(positions, key=positions.__getitem__)
    if (slowest := next(filterfalse(catalog.is_deleted, slowest_first), None)) is not None:
        change.needed_from = machine.done_below(slowest)
