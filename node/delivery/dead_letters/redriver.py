"""Moves dead letters back to a queue. It runs on partition leaders, and reverses mover.py.

The dead-letter topic's partition first logs that the letters are departing, and numbers them. The
destination stores them for that subscription alone, and remembers the last number. They are then
removed here. Each thus arrives once under any leader, even if its operation is cancelled meanwhile.

The original record is not leased again instead, because retention may have removed it.

The coordinator (redrive_coordinator.py) requests one *step* at a time, which selects some letters
and moves them. A letter is *stuck* if no destination can take it, and then stays where it is.

Letters that a queue keeps (kept.py) move in the same way, but leave only that queue. So does the
backlog of one queue, if the topic has other subscriptions.

A request with `moves_backlog` takes the waiting records of a queue that may have consumers
(backlog.py). That queue leases nothing in the partition until each transfer has ended.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakValueDictionary

from cluster import features
from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.base.consent import counted_ends
from node.base.counters import NodeCounters
from node.base.filters.cel import BodyTooLarge, RecordFilter, search_filter
from node.base.filters.topic_filters import name_fault
from node.base.records.batches import batch_of, records_of
from node.base.records.ingest import FEATURES, SCHEDULED, ingest_steps
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns, pause_if_due
from node.delivery.dead_letters.backlog import Backlog, Browse, fix_times
from node.delivery.dead_letters.kept import FailureReader, KeptLetters, RecordReader
from node.delivery.dead_letters.letters import (
    LIMITS,
    RETURN_PREFIX,
    Letter,
    is_bare,
    numbered_by,
    store_once,
    without_letter,
)
from node.delivery.dead_letters.pending import PendingLetters
from node.delivery.dead_letters.provenance import (
    LetterRecognizer,
    NotesBuilder,
    append_of,
    move_notes,
)
from node.delivery.dead_letters.selection import (
    decode_arguments,
    has_other_subscriptions,
    selected_offsets,
    takes_any_record,
)
from node.log.dependencies import depend_on, depend_on_sender
from node.partition.commands import (
    ADDRESSED,
    DEPARTED_AHEAD_MAX,
    UNSTAMPED,
    DeadLetterOrigin,
    EndRedrive,
    Redrive,
    Redriven,
)
from node.partition.offset_bits import offsets_of
from node.partition.queues.redrives import DepartingLetters
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.policies.exemptions import is_mqtt_queue
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.policies.topics import effective_settings
from node.store.metadata.topics.key_hashes import has_owned, partition_of_key
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.metadata.topics.subscription_settings import QueueRules
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.fetching import Fetcher
from node.store.replica.local import LocalReplica
from node.store.replica.records import StoredBatch
from node.store.storage.disk_watch import DiskRoom
from node.store.storage.record_index import RecordRow
from node.v1 import command_pb2
from node.v1 import consume_pb2 as pb
from node.v1.monitoring_pb2 import RedriveNotes
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import records_pb2

logger = logging.getLogger(__name__)

# These bound what one step moves, which is at least one record, and what it scans.
_STEP_BYTES = 256 << 10
_MOVE_STEP_BYTES = 1 << 20  # A move has read a page of this size anyway.
_STEP_RECORDS = 1_000
_SCANNED_MAX = 10_000
_KEPT_SPAN_MAX = 100_000
_FETCHING_S = 1.0  # A step ends its search of offloaded letters before its caller gives up.
_ASK_TIMEOUT_S = 2.0  # A step should answer before the coordinator repeats it.
_POLL_S = 1.0

_GONE = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted meanwhile")
_NO_MQTT_TOPIC = RequestRefused(
    "BAD_REQUEST", "MQTT clients cannot receive a record whose subject or key is no MQTT topic"
)
_BARE = RequestRefused("BAD_REQUEST", "the dead letter was stored without a copy of its record")
_FULL = RequestRefused("QUOTA", "the queue has reached a limit; repeat when it has room")
_LEASED = RequestRefused(
    "OPERATION_CONFLICT", "a consumer holds a message; pause the queue, and repeat the request"
)
_UNSEARCHED = RequestRefused(
    "RECORD_TOO_LARGE", "a body is too large for the filter; select the record by its position"
)
_TOO_LARGE = RequestRefused("RECORD_TOO_LARGE", "a record exceeds the queue's record_bytes_max")
_TOO_SCATTERED = RequestRefused(
    "QUOTA", "too many records have left the middle of the queue; consume its head first"
)
_FIRST_EPOCH = 1  # Every partition that existed before a growth refuses it.
# These errors concern the records themselves, so a retry would fail too.
_PERMANENT_ERRORS = ("MALFORMED_BATCH", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE")

_Original = tuple[Letter | None, records_pb2.Record]
# This returns the fields that change if a record gets a new body, or raises RequestRefused.
ReplaceBody = Callable[[records_pb2.Record, bytes], records_pb2.Record]


@dataclass(slots=True)
class Room:
    """Counts what one partition of a queue can still take."""

    records: int = sys.maxsize
    size_bytes: int = sys.maxsize  # of values
    stored_bytes: int = sys.maxsize  # of whole records

    def take(self, record: records_pb2.Record) -> bool:
        """Returns whether a record fits. No smaller one may overtake one that does not."""
        self.records -= 1
        self.size_bytes -= len(record.value)
        self.stored_bytes -= record.ByteSize()
        return min(self.records, self.size_bytes, self.stored_bytes) >= 0


class _Queue(NamedTuple):
    topic: Topic
    row: Subscription
    is_mqtt: bool


class _Destination(NamedTuple):
    subscription_id: str = ""  # empty if the letters are discarded
    topic_id: str = ""
    partition: int = 0


@dataclass(slots=True)
class _Selection:
    """Holds the offsets that a step moves, by destination, and where the next step starts."""

    wanted: admin.RedriveRequest
    next_offset: int
    # These three are as in Redrive.
    kept_by: str = ""
    are_unsettled: bool = False
    replacement: bytes = b""
    filter: RecordFilter | None = None  # compiled from `wanted`
    letters: dict[_Destination, list[int]] = field(default_factory=dict)
    count: int = 0
    size: int = 0
    stuck_records: int = 0
    stuck: RequestRefused | None = None
    # This caches the destination of each source topic and subscription.
    queues: dict[tuple[str, str], _Queue | RequestRefused] = field(default_factory=dict)
    rooms: dict[_Destination, Room] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.wanted.filter:
            self.filter = search_filter(self.wanted.filter)

    def add_stuck(self, count: int, refused: RequestRefused) -> None:
        """Counts records that have no usable destination."""
        self.stuck_records += count
        self.stuck = self.stuck or refused


@dataclass(eq=False)
class Redriver:
    """Serves `step`, which moves a partition's next dead letters, and stores those that return."""

    router: PartitionRouter
    access: CatalogAccess
    tasks: TaskGroup
    disk: DiskRoom
    counters: NodeCounters
    browse: Browse
    replace_body: ReplaceBody

    def __post_init__(self) -> None:
        offer = self.router.offer
        self._backlog = offer("redrive.backlog", self._backlog_here)
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by group
        # A leader that predates selections lacks the second name, so the operation waits and
        # reports why.
        self.step = offer("redrive.step", self._step_here, changes=True)
        self.selective_step = offer("redrive.selective_step", self._step_here, changes=True)
        self._return = offer("redrive.return", self._store_here, changes=True)
        self.tasks.start(self._watch(), name="redrives")

    # --- on the dead-letter topic's leader -------------------------------------------------------

    async def _watch(self) -> None:
        """Finishes departures that no step will, because their operation may have ended."""
        async for _ in every(_POLL_S):
            self._resume_all()

    def _resume_all(self) -> None:
        """Is separate from the loop, whose variables would keep a deleted partition in memory."""
        for local in self.router.led_among(self.router.attention.redriving):
            if local.store.machine.redrives.departing and local.group_id not in self._locks:
                name = f"dead letters leave group {local.group_id}"
                self.tasks.start(self._resume(local), name=name)

    async def _resume(self, local: LocalReplica) -> None:
        try:
            async with self._lock(local):
                await self._finish(local)
        except (CorruptRow, CorruptEntry) as error:
            await self.router.repair(local, error)
        except (RequestRefused, RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
            logger.info("group %d: its dead letters still wait: %s", local.group_id, error)

    def _lock(self, local: LocalReplica) -> asyncio.Lock:
        """Serializes the work on a partition, because a slow step is requested again."""
        return self._locks.setdefault(local.group_id, asyncio.Lock())

    async def _step_here(
        self, local: LocalReplica, request: pb.RedriveStepRequest
    ) -> pb.RedriveStepResponse:
        """Finishes any earlier departure, and then selects and moves the next letters."""
        wanted = decode_arguments(request.wanted)
        async with self._lock(local):
            await self._finish(local)
            if wanted.dry_run:
                state = Redriven(local.store.machine.stable_offset, 0)
            else:
                known = local.store.machine.redrives.state_of(request.operation)
                state = known or await self._redrive(local, Redrive(UNSTAMPED, request.operation))
            count_left = request.count_max - state.count
            find = self._find_kept if wanted.kept_by else self._find
            if wanted.moves_backlog:
                find = self._find_backlog
            end = min(state.end_offset, self._consented_end(local, wanted))
            selection = await find(local, wanted, request.from_offset, end, count_left)
            if wanted.dry_run:
                state.count = selection.count
            else:
                if wanted.moves_backlog or selection.replacement:
                    await self.router.ensure_machine_version(local, features.RECORD_MOVES)
                await self._spare_other_subscriptions(local, selection)
                for destination, offsets in selection.letters.items():
                    state = await self._move(
                        local, request.operation, destination, offsets, selection
                    )
        return pb.RedriveStepResponse(
            next_offset=selection.next_offset,
            count=state.count,
            has_ended=selection.next_offset >= end,
            stuck_records=selection.stuck_records,
            stuck_error=selection.stuck.error if selection.stuck is not None else None,
        )

    def _consented_end(self, local: LocalReplica, wanted: admin.RedriveRequest) -> int:
        """Returns the offset up to which the preview of a purge has counted the letters."""
        topic = self.router.catalog.topic(local.topic)
        ends = counted_ends(wanted.consent, topic.topic_id) if topic else None
        return sys.maxsize if ends is None else ends.get(local.partition, 0)

    async def _spare_other_subscriptions(self, local: LocalReplica, selection: _Selection) -> None:
        """Makes a move of one queue's records leave them in the topic, if others need them."""
        catalog = self.router.catalog
        name = selection.wanted.subscription
        is_spared = selection.wanted.moves_backlog or has_other_subscriptions(catalog, local.topic)
        if not (name and selection.letters and is_spared):
            return
        await self.router.ensure_machine_version(local, features.CONSENT)
        row = catalog.subscription_by_name(local.topic, name)
        queue = row and local.store.machine.queues.get(row.subscription_id)
        # With no room to note them, the queue would deliver the records that have been moved.
        if not queue or len(queue.cancelled) >= DEPARTED_AHEAD_MAX:
            selection.add_stuck(selection.count, _TOO_SCATTERED if queue else _GONE)
            selection.letters.clear()
            return
        selection.kept_by = queue.subscription_id
        selection.are_unsettled = True

    async def _move(
        self,
        local: LocalReplica,
        operation: int,
        to: _Destination,
        offsets: Sequence[int],
        selection: _Selection,
    ) -> Redriven:
        """Returns when the records have arrived, or `selection` has the reason why they stay."""
        bits = sum(1 << (offset - offsets[0]) for offset in offsets)  # bit 0 is the first offset
        keeper = selection.kept_by, selection.are_unsettled
        command = Redrive(UNSTAMPED, operation, offsets[0], bits, *to, *keeper)
        command.moves_backlog = selection.wanted.moves_backlog
        command.replacement = selection.replacement
        state = await self._redrive(local, command)
        departing = local.store.machine.redrives.departing
        departing_count = departing.bits.bit_count() if departing else 0
        if command.moves_backlog and departing_count < len(offsets):  # A consumer was faster.
            selection.add_stuck(len(offsets) - departing_count, _LEASED)
        if departing is None:
            return state  # deleted
        refused = await self._finish(local)
        if refused is not None and refused.reason == "STALE_PARTITIONS":
            raise refused  # The step is repeated, and places them by the new slot map.
        if refused is not None and refused.reason in _PERMANENT_ERRORS and len(offsets) > 1:
            # One record may be the cause, so bisection lets the others pass.
            half = len(offsets) // 2
            await self._move(local, operation, to, offsets[:half], selection)
            return await self._move(local, operation, to, offsets[half:], selection)
        if refused is not None:
            selection.add_stuck(departing_count, refused)
        return local.store.machine.redrives.state_of(operation) or state

    async def _redrive(self, local: LocalReplica, command: Redrive | EndRedrive) -> Redriven:
        command.stamp = local.store.stamp()
        reply = await propose(local, command)
        assert isinstance(reply, Redriven), f"{reply}"
        return reply

    async def _finish(self, local: LocalReplica) -> RequestRefused | None:
        """Completes the pending departure. Returns the error if its letters have to stay."""
        letters = local.store.machine.redrives.departing
        if letters is None:
            return None
        refused = await self._send(local, letters)
        await self._redrive(local, EndRedrive(UNSTAMPED, letters.first_number, refused is None))
        if refused is None:
            self.counters.redriven_records += letters.bits.bit_count()
        return refused

    async def _send(self, local: LocalReplica, letters: DepartingLetters) -> RequestRefused | None:
        """Stores the letters at their destination, or returns the error that rules it out."""
        deadline = Deadline(_ASK_TIMEOUT_S)
        catalog = self.router.catalog
        target = catalog.topic_by_id(letters.topic_id)
        if target is None or target.growths or letters.partition >= target.partitions:
            await self.access.current(deadline)  # The catalog of a restarted node may be behind.
        target = catalog.topic_by_id(letters.topic_id)
        source = catalog.topic(local.topic)
        if target is None:
            return _GONE
        if source is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the dead-letter topic was deleted")
        stay_in_topic = letters.moves_backlog or (letters.kept_by and not letters.are_unsettled)
        read = _read_departing_kept if stay_in_topic else _read_departing
        originals, records, notes = await read(catalog, local, source, letters)
        if not records:
            return None  # Retention has removed them.
        if letters.replacement:
            notes += RedriveNotes(is_body_replaced=True).SerializeToString()
        request = pb.DeadLettersRequest(
            topic_id=numbered_by(self.router, local, source),
            partition=local.partition,
            subscription_id=letters.subscription_id,
            first_number=letters.first_number,
            batch=batch_of(records),
            redrive_notes=notes,
            keeps_times=letters.moves_backlog,
            sender_group_id=local.group_id,
            sender_index=local.group.applied_index,
            partition_epoch=_epoch_of(target, letters.partition, originals),
        )
        try:
            group_id = target.group_ids[letters.partition]
            stored = await self.router.ask(group_id, self._return, request, deadline)
            await depend_on(catalog, local, group_id, stored.index)
        except RequestRefused as refused:
            if refused.reason == "SUBSCRIPTION_NOT_FOUND":
                return _GONE
            if refused.reason in (*_PERMANENT_ERRORS, "STALE_PARTITIONS"):
                return refused
            raise
        return None

    # --- selection -------------------------------------------------------------------------------

    async def _find(
        self,
        local: LocalReplica,
        wanted: admin.RedriveRequest,
        position: int,
        end: int,
        count_max: int,
    ) -> _Selection:
        """Selects up to `count_max` letters. Raises CorruptRow, CorruptEntry or RequestRefused."""
        catalog = self.router.catalog
        if (topic := catalog.topic(local.topic)) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the dead-letter topic was deleted")
        pending = PendingLetters(catalog, local, wanted.subscription, with_settled=wanted.discard)
        recognizer = LetterRecognizer(catalog, topic, local)
        selected = selected_offsets(wanted, local.partition)
        position = _next_candidate(local, selected, pending.next_candidate(position), end)
        selection = _Selection(wanted, position)
        scan_end = selection.next_offset + _SCANNED_MAX
        fetcher = Fetcher()
        within = Deadline(_FETCHING_S)
        while selection.next_offset < min(end, scan_end) and (
            within.left_s() or not fetcher.has_fetched
        ):
            await asyncio.sleep(0)
            first = selection.next_offset
            stored = await fetcher.read(local.store.read, first, bytes_max=0, end_offset=end)
            for row, offset, body in _pending_records(stored, pending, first, end):
                is_full = selection.count >= min(count_max, _STEP_RECORDS)
                if is_full or selection.size >= _STEP_BYTES:
                    return selection
                selection.next_offset = offset + 1
                if body is None:  # the end of a batch
                    continue
                if selected is not None and _next_candidate(local, selected, offset, end) != offset:
                    continue
                record = records_pb2.Record.FromString(body)
                letter = recognizer.letter_of(record, row)
                if letter is None and takes_any_record(wanted, catalog, local.topic):
                    letter = Letter("", "", local.partition, "")
                if letter is not None:
                    await self._consider(selection, offset, letter, record)
            # Redriven letters may have been removed, and a read would not advance past that gap.
            selection.next_offset = _next_candidate(local, selected, selection.next_offset, end)
        return selection

    async def _find_kept(
        self,
        local: LocalReplica,
        wanted: admin.RedriveRequest,
        position: int,
        end: int,
        count_max: int,
    ) -> _Selection:
        """Works like `_find` for the letters that a queue keeps."""
        catalog = self.router.catalog
        if catalog.subscription_by_name(local.topic, wanted.kept_by) is None:
            return _Selection(wanted, end)  # It was deleted with its letters.
        kept = KeptLetters(catalog, local, wanted.kept_by)
        selected = selected_offsets(wanted, local.partition)
        position = _next_candidate(local, selected, position, end)
        selection = _Selection(wanted, end, kept.queue.subscription_id)
        within = Deadline(_FETCHING_S)
        reader = RecordReader(local)
        failures = FailureReader(kept.queue)
        candidates = kept.first(_STEP_RECORDS + 1, position)
        for index, (offset, (row_id, row, _)) in enumerate(candidates):
            is_full = selection.count >= count_max or selection.size >= _STEP_BYTES
            # A command has a bit for each offset from its first letter on.
            is_far = offset - candidates[0][0] > _KEPT_SPAN_MAX
            is_late = index > 0 and not within.left_s()
            if offset >= end or index == _STEP_RECORDS or is_full or is_far or is_late:
                selection.next_offset = min(offset, end)
                break
            is_selected = _next_candidate(local, selected, offset, end) == offset
            if is_selected and (record := await reader.record_at(offset)) is not None:
                letter = kept.letter_of(failures.row_at(row_id, row, offset))
                await self._consider(selection, offset, letter, record)
            await pause_if_due()
        return selection

    async def _find_backlog(
        self,
        local: LocalReplica,
        wanted: admin.RedriveRequest,
        position: int,
        end: int,
        count_max: int,
    ) -> _Selection:
        """Works like `_find` for the waiting records of a queue."""
        selection = _Selection(wanted, end)
        catalog = self.router.catalog
        if (topic := catalog.topic(local.topic)) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic was deleted")
        try:
            backlog = Backlog(catalog, local, wanted.subscription, self.browse)
        except RequestRefused as unmovable:
            selection.add_stuck(0, unmovable)
            return selection
        letter = _letter_within(topic, local.partition)
        reader = RecordReader(local)
        selected = selected_offsets(wanted, local.partition)
        first = _next_candidate(local, selected, position, end)
        page = await backlog.page(first, _STEP_RECORDS if selected is None else 1)
        after_page = int(page.next_page_token or end)
        selection.next_offset = min(_next_candidate(local, selected, after_page, end), end)
        for shown in page.records:
            offset = shown.offset
            is_full = selection.count >= count_max or selection.size >= _MOVE_STEP_BYTES
            is_far = offset - page.records[0].offset > _KEPT_SPAN_MAX
            if offset >= end or is_full or is_far:
                selection.next_offset = min(offset, end)
                break
            if _next_candidate(local, selected, offset, end) != offset:
                continue
            # A page omits large records.
            record = shown.record if shown.HasField("record") else await reader.record_at(offset)
            if record is None:
                continue
            is_leased = shown.state == admin.RECORD_STATE_LEASED
            refused = await self._consider(selection, offset, letter, record, is_leased=is_leased)
            if refused is _FULL:  # Later records must not overtake this one when there is room.
                selection.next_offset = end
                break
            await pause_if_due()
        return selection

    async def _consider(
        self,
        selection: _Selection,
        offset: int,
        letter: Letter,
        record: records_pb2.Record,
        *,
        is_leased: bool = False,
    ) -> RequestRefused | None:
        """Adds a letter to the selection if it matches, or returns why it is stuck."""
        if not _is_wanted(selection.wanted, letter, record):
            return None
        try:
            if selection.filter and not await in_turns(selection.filter.steps(record)):
                return None
        except BodyTooLarge:
            selection.add_stuck(1, _UNSEARCHED)
            return _UNSEARCHED
        refused = _LEASED if is_leased else self._replace(selection, record)
        destination = refused or await self._destination_of(selection, letter, record)
        if isinstance(destination, RequestRefused):
            selection.add_stuck(1, destination)
            return destination
        selection.letters.setdefault(destination, []).append(offset)
        selection.count += 1
        selection.size += record.ByteSize()
        return None

    def _replace(self, selection: _Selection, record: records_pb2.Record) -> RequestRefused | None:
        """Gives the record the request's body, if it has one, or returns why that does not fit."""
        if not selection.wanted.HasField("value"):
            return None
        try:
            replacement = self.replace_body(record, selection.wanted.value)
        except RequestRefused as refused:
            return refused
        record.MergeFrom(replacement)
        selection.replacement = replacement.SerializeToString()
        return None

    async def _destination_of(
        self, selection: _Selection, letter: Letter, record: records_pb2.Record
    ) -> _Destination | RequestRefused:
        """Returns where a letter goes, or why it stays. Raises RequestRefused like `_queue_of`."""
        wanted = selection.wanted
        if wanted.discard:
            return _Destination()
        if is_bare(record):
            return _BARE
        source = letter.topic, letter.subscription
        if source not in selection.queues:
            selection.queues[source] = await self._queue_of(letter, wanted)
        queue = selection.queues[source]
        if isinstance(queue, RequestRefused):
            return _without_names(queue, wanted)
        if queue.is_mqtt and not _has_mqtt_topic(record.SerializeToString(), letter):
            return _NO_MQTT_TOPIC
        partition = _partition_of(queue.topic, letter, record)
        to = _Destination(queue.row.subscription_id, queue.topic.topic_id, partition)
        if wanted.dry_run:  # It needs no right on the destination, so it must not reveal a backlog.
            return to
        if len(record.value) > settings_of(queue.topic).limits.record_bytes_max:
            return _TOO_LARGE
        if to not in selection.rooms:
            selection.rooms[to] = await self._room_in(queue, partition, wanted)
        return to if selection.rooms[to].take(record) else _FULL

    async def _queue_of(
        self, letter: Letter, wanted: admin.RedriveRequest
    ) -> _Queue | RequestRefused:
        """Returns the letter's destination, or why it has none. Raises RequestRefused if that is
        not known now."""
        names = (letter.topic, letter.subscription)
        wanted_id = wanted.source_subscription_id
        if wanted.destination_topic:
            names = (wanted.destination_topic, wanted.destination_subscription)
            wanted_id = ""
        elif not letter.topic:
            text = "a record is not a dead letter, so it has no source: name a destination"
            return RequestRefused("BAD_REQUEST", text)
        elif wanted.allowed_topics and letter.topic not in wanted.allowed_topics:
            text = "a dead letter comes from a topic that is not among allowed_topics"
            return RequestRefused("PERMISSION_DENIED", text)
        try:
            within = Deadline(_ASK_TIMEOUT_S)
            topic, row = await self.access.subscription(*names, wanted_id or None, within)
        except RequestRefused as refused:
            if refused.error.retriable:
                raise
            return refused
        if row.kind is not SubscriptionKind.QUEUE:
            text = f"{topic.name} has no queue subscription {row.name}, but one of kind STREAM"
            return RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return _Queue(topic, row, is_mqtt_queue(self.router.catalog, row))

    async def _room_in(self, queue: _Queue, partition: int, wanted: admin.RedriveRequest) -> Room:
        """Returns what fits within a queue's length limits and its topic's `retention_bytes`.

        This precedes the departure. Afterwards the destination could not refuse the letters,
        because an earlier attempt may have stored them. Raises RequestRefused.
        """
        catalog = self.router.catalog
        rules = settings_with_policies(catalog, queue.row).rules or QueueRules()
        retention_bytes = effective_settings(catalog, queue.topic).retention_bytes
        room = Room()
        # A move holds up its source until it is stored, so it first asks if the leader is there.
        if not (rules.has_length_limit or retention_bytes or wanted.moves_backlog):
            return room
        group_id = queue.topic.group_ids[partition]
        request = pb.RedriveBacklogRequest(subscription_id=queue.row.subscription_id)
        backlog = await self.router.ask(group_id, self._backlog, request, Deadline(_ASK_TIMEOUT_S))
        if rules.length_max is not None:
            room.records = rules.length_max - backlog.records
        if rules.length_bytes_max is not None:
            room.size_bytes = rules.length_bytes_max - backlog.stored_bytes
        if retention_bytes:
            room.stored_bytes = retention_bytes - backlog.stored_bytes
        return room

    # --- on the destination's leader -------------------------------------------------------------

    async def _backlog_here(
        self, local: LocalReplica, request: pb.RedriveBacklogRequest
    ) -> pb.RedriveBacklog:
        await local.group.read_index()
        machine = local.store.machine
        queue = machine.queues.get(request.subscription_id)
        records = 0 if queue is None else queue.backlog_records(machine.stable_offset)
        if queue is None or not records:
            return pb.RedriveBacklog()
        # Settled records may lie among the backlog, so it gets its share of the stored size.
        first = queue.done_below
        stored = max(1, machine.count_records(first, machine.stable_offset))
        share_bytes = local.store.stored_bytes(first) * records // stored
        return pb.RedriveBacklog(records=records, stored_bytes=share_bytes)

    async def _store_here(
        self, local: LocalReplica, request: pb.DeadLettersRequest
    ) -> pb.DeadLettersResponse:
        subscription_id = request.subscription_id
        if self.router.catalog.is_deleted(subscription_id):
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{subscription_id} was deleted")
        if local.store.machine.queues.get(subscription_id) is None:
            raise RequestRefused("NO_LEADER", f"{subscription_id} has not begun here yet")
        await depend_on_sender(self.router.catalog, local, request)
        append, _ = await in_turns(ingest_steps(request.batch, LIMITS, has_producer=False))
        columns = command_pb2.Columns.FromString(append.columns)
        kept = command_pb2.Columns(subscription_id=subscription_id, priorities=columns.priorities)
        if request.keeps_times:
            kept.deliver_at_ms.extend(columns.deliver_at_ms)
            kept.expires_at_ms.extend(columns.expires_at_ms)
        else:  # Dead letters are delivered at once, whatever their former delay or time to live.
            append.features &= ~SCHEDULED
        kept.redrive_notes = request.redrive_notes
        append.columns = kept.SerializeToString()
        append.features |= ADDRESSED
        if kept.priorities:
            append.features |= FEATURES["priority"]
        append.origin = DeadLetterOrigin(
            RETURN_PREFIX + request.topic_id,  # a topic may be its own dead-letter topic
            request.partition,
            subscription_id,
            request.first_number,
        )
        append.partition_epoch = request.partition_epoch
        return await store_once(self.router, local, append, self.disk)


async def _read_departing(
    catalog: TopicCatalog, local: LocalReplica, topic: Topic, letters: DepartingLetters
) -> tuple[list[_Original], list[bytes], bytes]:
    """Returns the dead letters, their copies and the notes. A selection may be sparse, so each
    batch is read once."""
    originals = list[_Original]()
    recognizer = LetterRecognizer(catalog, topic, local)
    records = list[bytes]()
    notes = NotesBuilder(topic, local.partition)
    offsets = offsets_of(letters.base_offset, letters.bits)
    done = 0
    fetcher = Fetcher()
    while done < len(offsets):
        batches = await fetcher.read(local.store.read, offsets[done], bytes_max=0)
        if not batches:
            break
        row = batches[0].row
        append = append_of(local, row)
        bodies = records_of(batches[0].batch)
        done = bisect_left(offsets, row.next_offset)
        for offset in offsets[bisect_left(offsets, row.base_offset) : done]:
            body = bodies[offset - row.base_offset]
            record = records_pb2.Record.FromString(body)
            if letters.replacement:
                record.MergeFromString(letters.replacement)
                body = record.SerializeToString()
            letter = recognizer.letter_of(record, row)
            originals.append((letter, record))
            records.append(without_letter(body, is_letter=letter is not None))
            notes.add(offset, body, append)
        await asyncio.sleep(0)
    return originals, records, notes.encode()


async def _read_departing_kept(
    catalog: TopicCatalog, local: LocalReplica, topic: Topic, letters: DepartingLetters
) -> tuple[list[_Original], list[bytes], bytes]:
    """Works like `_read_departing` for kept letters and moves, which have no headers to remove."""
    originals = list[_Original]()
    offsets = list[int]()
    letter = _letter_within(topic, local.partition)
    reader = RecordReader(local)
    for offset in offsets_of(letters.base_offset, letters.bits):
        if (record := await reader.record_at(offset)) is not None:
            record.MergeFromString(letters.replacement)
            if letters.moves_backlog:
                fix_times(record, reader.append_time_ms)
            else:
                record.ClearField("due")
                record.ClearField("expiry")
            originals.append((letter, record))
            offsets.append(offset)
        await pause_if_due()
    notes = b""
    if letters.moves_backlog:
        row = catalog.subscription_by_id(letters.kept_by)
        notes = move_notes(topic, local.partition, row.name if row else "", offsets)
    return originals, [record.SerializeToString() for _, record in originals], notes


def _letter_within(topic: Topic, partition: int) -> Letter:
    """Returns the origin of a record that is still in the topic to which it was sent."""
    return Letter("", topic.name, partition, "", at_ms=topic.created_at_ms)


def _next_candidate(
    local: LocalReplica, selected: Sequence[int] | None, position: int, end: int
) -> int:
    """Returns the first offset from `position` on that is stored and selected, or else the end."""
    live_offset = local.store.machine.live_offset
    position = live_offset(position)
    while selected is not None and position < end:
        at = bisect_left(selected, position)
        if at == len(selected):
            return end
        if selected[at] == position:
            break
        position = live_offset(min(selected[at], end))
    return position


def _pending_records(
    batches: Sequence[StoredBatch], pending: PendingLetters, first: int, end: int
) -> Iterator[tuple[RecordRow, int, bytes | None]]:
    """Yields the pending records of the next batch with their offsets, and then its last offset
    with None."""
    for stored in batches:
        row = stored.row
        begin = max(first, row.base_offset)
        end = min(end, row.next_offset)
        if bits := pending.among(begin, end - begin):
            bodies = records_of(stored.batch)
            for offset in offsets_of(begin, bits):
                yield row, offset, bodies[offset - row.base_offset]
        yield row, end - 1, None


def _is_wanted(wanted: admin.RedriveRequest, letter: Letter, record: records_pb2.Record) -> bool:
    return (
        wanted.source_topic in ("", letter.topic)
        and wanted.source_subscription in ("", letter.subscription)
        and wanted.reason_contains in letter.reason
        and (not wanted.dedup_ids or record.dedup_id in wanted.dedup_ids)
        and not (wanted.selection.HasField("reason") and wanted.selection.reason != letter.reason)
        and (not wanted.HasField("key") or (record.HasField("key") and record.key == wanted.key))
    )


def _has_mqtt_topic(body: bytes, letter: Letter) -> bool:
    """Returns whether an MQTT client can receive the copy. Its queue would discard any other."""
    copy = records_pb2.Record.FromString(without_letter(body, is_letter=bool(letter.topic)))
    try:
        return not name_fault(copy.subject or copy.key.decode())
    except UnicodeDecodeError:
        return False


def _partition_of(topic: Topic, letter: Letter | None, record: records_pb2.Record) -> int:
    """Returns the partition that now owns the record's key. A record returns to its former
    partition if it has no key, or if its producer chose that partition by another rule."""
    former = None if letter is None else letter.partition
    if record.HasField("key"):
        is_return = (
            letter is not None
            and letter.topic == topic.name
            and (letter.at_ms >= topic.created_at_ms or bool(topic.restored_by))
        )
        if former is None or not is_return or has_owned(topic, former, record.key):
            return partition_of_key(topic, record.key)
    return (former or 0) % topic.partitions


def _epoch_of(target: Topic, partition: int, originals: Sequence[_Original]) -> int:
    """Returns an epoch that the partition refuses if a key has moved since the letters left."""
    if target.growths:
        for letter, record in originals:
            if record.HasField("key") and _partition_of(target, letter, record) != partition:
                return _FIRST_EPOCH
    return target.partition_epoch


def _without_names(refused: RequestRefused, wanted: admin.RedriveRequest) -> RequestRefused:
    """Removes the names of sources from the error of a dry run, which needs no right on them."""
    is_named = refused.reason not in ("BAD_REQUEST", "PERMISSION_DENIED")
    if wanted.dry_run and is_named and not wanted.destination_topic:
        text = "the queue that gave them up no longer exists; `quorumq dlq summary` lists sources"
        return RequestRefused(refused.reason, text)
    return refused
