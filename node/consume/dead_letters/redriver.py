"""Dead letters on their way back to the subscription that gave them up: what the leaders of
partitions do. It mirrors dead_letters.py.

That they leave is in the log of the dead-letter topic's partition first, with a number each. Then
they are stored in the partition they came from, which remembers the last number, as records of that
subscription alone. Then they are gone here. So each arrives once, whoever leads by then, and what
is on its way arrives though its operation was cancelled.

Rejected: to lease the record that is still stored at the source once more. Retention may have taken
it, and a dead-letter topic is there to keep what the source does not.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.consume.dead_letters.letters import (
    LIMITS,
    Letter,
    batch_of,
    letter_of,
    numbered_by,
    store_once,
    without_letter,
)
from node.consume.dead_letters.provenance import NotesBuilder, append_of
from node.consume.dead_letters.selection import decode_arguments, is_move, selected_offsets
from node.metadata.catalog import TopicCatalog
from node.metadata.catalog_access import CatalogAccess
from node.metadata.model import SubscriptionKind, Topic
from node.metadata.partition_router import PartitionRouter, propose
from node.observability.counters import NodeCounters
from node.partition.commands import (
    ADDRESSED,
    LEASE_OPTIONS_VERSION,
    UNSTAMPED,
    DeadLetterOrigin,
    EndRedrive,
    Redrive,
    Redriven,
)
from node.partition.offset_bits import offsets_of
from node.partition.redrives import DepartingLetters
from node.records.batches import records_of
from node.records.ingest import BYTES_LIMIT, FEATURES, SCHEDULED, ingest
from node.replica.local import LocalReplica
from node.replica.store import StoredBatch
from node.rpc.call import Deadline
from node.rpc.errors import RequestRefused
from node.storage.disk_watch import DiskRoom
from node.v1 import command_pb2
from node.v1 import consume_pb2 as pb
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import records_pb2

logger = logging.getLogger(__name__)

# What one step moves, one record in any case, and how many it looks at.
_STEP_BYTES, _STEP_RECORDS, _LOOKED_AT_MAX = 256 << 10, 1_000, 10_000
_ASK_S = 2.0  # a step is asked for again after some time: by then it should have answered
_LOOK_S = 1.0

_GONE = RequestRefused("SUBSCRIPTION_NOT_FOUND", "the subscription was deleted meanwhile")
# What a partition says of the records themselves: it would say so again.
_REFUSED_FOR_GOOD = ("MALFORMED_BATCH", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE")


@dataclass(frozen=True, slots=True)
class _Destination:
    subscription_id: str = ""  # none: they are deleted
    topic_id: str = ""
    partition: int = 0


@dataclass(slots=True)
class _Found:
    """What a step moves, by where it goes, and where the next one goes on."""

    next_offset: int
    letters: dict[_Destination, list[int]] = field(default_factory=dict)
    count: int = 0
    size: int = 0
    stuck_records: int = 0
    stuck: RequestRefused | None = None

    def stick(self, count: int, why: RequestRefused) -> None:
        """They have nowhere to go."""
        self.stuck_records += count
        self.stuck = self.stuck or why


class Redriver:
    """One per node. `step` moves the next dead letters of a partition, wherever it is led."""

    def __init__(
        self,
        router: PartitionRouter,
        access: CatalogAccess,
        tasks: TaskGroup,
        disk: DiskRoom,
        counters: NodeCounters,
    ) -> None:
        self._counters = counters
        self._disk = disk
        self._router = router
        self._access = access
        self._tasks = tasks
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by group
        self.step = router.offer(
            "redrive.step",
            pb.RedriveStepRequest,
            pb.RedriveStepResponse,
            self._step_here,
            changes=True,
        )
        # A leader that predates selections lacks this name, so the operation waits and says why.
        self.selective_step = router.offer(
            "redrive.selective_step",
            pb.RedriveStepRequest,
            pb.RedriveStepResponse,
            self._step_here,
            changes=True,
        )
        self._return = router.offer(
            "redrive.return",
            pb.DeadLettersRequest,
            pb.DeadLettersResponse,
            self._store_here,
            changes=True,
        )
        tasks.start(self._watch(), name="redrives")

    # --- where dead letters leave ----------------------------------------------------------------

    async def _watch(self) -> None:
        """What is on its way arrives though nobody asks for more: its operation may have ended."""
        while True:
            await asyncio.sleep(_LOOK_S)
            for local in self._router.consumed():
                if local.store.machine.redrives.departing and local.group_id not in self._locks:
                    name = f"dead letters leave group {local.group_id}"
                    self._tasks.start(self._go_on(local), name=name)

    async def _go_on(self, local: LocalReplica) -> None:
        try:
            async with self._lock(local):
                await self._finish(local)
        except (CorruptRow, CorruptEntry) as error:
            await self._router.repair(local, error)
        except (RequestRefused, RaftRefused, ProposalLost, ProposalOutcomeUnknown) as error:
            logger.info("group %d: its dead letters still wait: %s", local.group_id, error)

    def _lock(self, local: LocalReplica) -> asyncio.Lock:
        """One at a time looks after a partition: a step that takes long is asked for again."""
        return self._locks.setdefault(local.group_id, asyncio.Lock())

    async def _step_here(
        self, local: LocalReplica, request: pb.RedriveStepRequest
    ) -> pb.RedriveStepResponse:
        await self._router.ensure_machine_version(local, 2)
        wanted = decode_arguments(request.wanted)
        if is_move(wanted):
            await self._router.ensure_machine_version(local, LEASE_OPTIONS_VERSION)
        async with self._lock(local):
            await self._finish(local)
            if wanted.dry_run:
                state = Redriven(local.store.machine.next_offset, 0)
            else:
                state = await self._begin(local, request.operation)
            room = request.count_max - state.count
            found = await self._find(local, wanted, request.from_offset, state.end_offset, room)
            if wanted.dry_run:
                state.count = found.count
            else:
                for destination, offsets in found.letters.items():
                    state = await self._move(local, request.operation, destination, offsets, found)
        return pb.RedriveStepResponse(
            next_offset=found.next_offset,
            count=state.count,
            has_ended=found.next_offset >= state.end_offset,
            stuck_records=found.stuck_records,
            stuck_error=found.stuck.error if found.stuck is not None else None,
        )

    async def _begin(self, local: LocalReplica, operation: int) -> Redriven:
        known = local.store.machine.redrives.state_of(operation)
        return known or await self._redrive(local, Redrive(UNSTAMPED, operation))

    async def _move(
        self,
        local: LocalReplica,
        operation: int,
        to: _Destination,
        offsets: Sequence[int],
        found: _Found,
    ) -> Redriven:
        """Returns when they are there, or `found` tells why they stay."""
        bits = 0
        for offset in offsets:
            bits |= 1 << (offset - offsets[0])
        command = Redrive(
            UNSTAMPED,
            operation,
            offsets[0],
            bits,
            to.subscription_id,
            to.topic_id,
            to.partition,
        )
        state = await self._redrive(local, command)
        if local.store.machine.redrives.departing is None:
            return state  # deleted
        why = await self._finish(local)
        if why is not None and why.reason in _REFUSED_FOR_GOOD and len(offsets) > 1:
            # Perhaps because of one of them alone: the others go without it.
            half = len(offsets) // 2
            await self._move(local, operation, to, offsets[:half], found)
            return await self._move(local, operation, to, offsets[half:], found)
        if why is not None:
            found.stick(len(offsets), why)
        return local.store.machine.redrives.state_of(operation) or state

    async def _redrive(self, local: LocalReplica, command: Redrive | EndRedrive) -> Redriven:
        command.stamp = local.store.stamp()
        reply = await propose(local, command)
        assert isinstance(reply, Redriven), f"{reply}"
        return reply

    async def _finish(self, local: LocalReplica) -> RequestRefused | None:
        """What is on its way arrives, or stays: then this tells why."""
        letters = local.store.machine.redrives.departing
        if letters is None:
            return None
        refused = await self._send(local, letters)
        await self._redrive(local, EndRedrive(UNSTAMPED, letters.first_number, refused is None))
        if refused is None:
            self._counters.redriven_records += letters.bits.bit_count()
        return refused

    async def _send(self, local: LocalReplica, letters: DepartingLetters) -> RequestRefused | None:
        """Returns when they are stored where they belong, or why they never will be."""
        deadline, catalog = Deadline(_ASK_S), self._router.catalog
        if catalog.topic_by_id(letters.topic_id) is None:
            await self._access.current(deadline)  # a node that has just started knows little
        target, source = catalog.topic_by_id(letters.topic_id), catalog.topic(local.topic)
        if target is None:
            return _GONE
        if source is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the dead-letter topic was deleted")
        records, notes = await _read_departing(local, source, letters)
        if not records:
            return None  # retention was faster
        request = pb.DeadLettersRequest(
            topic_id=numbered_by(self._router, local, source),
            partition=local.partition,
            subscription_id=letters.subscription_id,
            first_number=letters.first_number,
            batch=batch_of(records),
            redrive_notes=notes,
        )
        try:
            group_id = target.group_ids[letters.partition]
            await self._router.ask(group_id, self._return, request, deadline)
        except RequestRefused as refused:
            if refused.reason == "SUBSCRIPTION_NOT_FOUND":
                return _GONE
            if refused.reason in _REFUSED_FOR_GOOD:
                return refused
            raise
        return None

    # --- which ones ------------------------------------------------------------------------------

    async def _find(
        self,
        local: LocalReplica,
        wanted: admin.RedriveRequest,
        position: int,
        end: int,
        count_max: int,
    ) -> _Found:
        """The next ones, `count_max` at most. Raises CorruptRow, CorruptEntry, RequestRefused."""
        is_present = _presence(local, wanted, self._router.catalog)
        selected = selected_offsets(wanted, local.partition)
        found = _Found(_next_candidate(local, selected, position, end))
        looked_at_max = found.next_offset + _LOOKED_AT_MAX
        destinations: dict[tuple[str, str, int], _Destination | RequestRefused] = {}
        while found.next_offset < min(end, looked_at_max):
            await asyncio.sleep(0)
            for offset, body in _records(local, found.next_offset, end, batches_max=1):
                if found.count >= min(count_max, _STEP_RECORDS) or found.size >= _STEP_BYTES:
                    return found
                found.next_offset = offset + 1
                if not is_present(offset):
                    continue
                if selected is not None and _next_candidate(local, selected, offset, end) != offset:
                    continue
                letter = _wanted_letter(wanted, body, local.partition)
                if letter is None:
                    continue
                place = letter.topic, letter.subscription, letter.partition
                if place not in destinations:
                    destinations[place] = await self._destination(letter, wanted)
                destination = destinations[place]
                if isinstance(destination, RequestRefused):
                    found.stick(1, destination)
                    continue
                found.letters.setdefault(destination, []).append(offset)
                found.count += 1
                found.size += len(body)
            # What left before may be gone: then nothing is read there, up to the end perhaps.
            found.next_offset = _next_candidate(local, selected, found.next_offset, end)
        return found

    async def _destination(
        self, letter: Letter, wanted: admin.RedriveRequest
    ) -> _Destination | RequestRefused:
        """Or why there is none. Raises RequestRefused if that is not known now."""
        if wanted.discard:
            return _Destination()
        names, wanted_id = (letter.topic, letter.subscription), wanted.source_subscription_id
        if wanted.destination_topic:
            names, wanted_id = (wanted.destination_topic, wanted.destination_subscription), ""
        elif not letter.topic:
            text = "a record is not a dead letter, so it has no source: name a destination"
            return RequestRefused("BAD_REQUEST", text)
        elif wanted.allowed_topics and letter.topic not in wanted.allowed_topics:
            text = "a dead letter comes from a topic that is not among allowed_topics"
            return RequestRefused("PERMISSION_DENIED", text)
        try:
            within = Deadline(_ASK_S)
            topic, row = await self._access.subscription(*names, wanted_id or None, within)
        except RequestRefused as refused:
            if refused.error.retriable:
                raise
            return refused
        if row.kind is not SubscriptionKind.QUEUE:
            text = f"{topic.name} has no queue subscription {row.name}, but one of kind STREAM"
            return RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return _Destination(
            row.subscription_id, topic.topic_id, letter.partition % topic.partitions
        )

    # --- where they come back --------------------------------------------------------------------

    async def _store_here(
        self, local: LocalReplica, request: pb.DeadLettersRequest
    ) -> pb.DeadLettersResponse:
        """On the leader of the partition that they came from."""
        subscription_id = request.subscription_id
        if self._router.catalog.is_deleted(subscription_id):
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", f"{subscription_id} was deleted")
        await self._router.ensure_machine_version(local, 2)
        if local.store.machine.queues.get(subscription_id) is None:
            raise RequestRefused("NO_LEADER", f"{subscription_id} has not begun here yet")
        append, _ = ingest(request.batch, LIMITS, has_producer=False)
        # It gets them at once and all, whatever delay or time to live they had.
        columns = command_pb2.Columns.FromString(append.columns)
        kept = command_pb2.Columns(subscription_id=subscription_id, priorities=columns.priorities)
        kept.redrive_notes = request.redrive_notes
        append.columns = kept.SerializeToString()
        append.features = append.features & ~SCHEDULED | ADDRESSED
        if kept.priorities:
            append.features |= FEATURES["priority"]
        append.origin = DeadLetterOrigin(
            f"back from {request.topic_id}",  # a topic may be its own dead-letter topic
            request.partition,
            subscription_id,
            request.first_number,
        )
        return await store_once(self._router, local, append, self._disk)


async def _read_departing(
    local: LocalReplica, topic: Topic, letters: DepartingLetters
) -> tuple[list[bytes], bytes]:
    """Returns the copies and their notes. A selection may be sparse, so each batch is read once."""
    records, notes = list[bytes](), NotesBuilder(topic, local.partition)
    offsets, done = offsets_of(letters.base_offset, letters.bits), 0
    while done < len(offsets) and (found := local.store.read(offsets[done], bytes_max=0)):
        row, append = found[0].row, append_of(local, found[0].row)
        bodies = records_of(found[0].batch, uncompressed_bytes_max=BYTES_LIMIT)
        done = bisect_left(offsets, row.next_offset)
        for offset in offsets[bisect_left(offsets, row.base_offset) : done]:
            body = bodies[offset - row.base_offset]
            records.append(without_letter(body))
            notes.add(offset, body, append)
        await asyncio.sleep(0)
    return records, notes.encode()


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


def _records(
    local: LocalReplica, first: int, end: int, *, batches_max: int | None = None
) -> Iterator[tuple[int, bytes]]:
    """Offset and bytes of the records first <= offset < end. Raises CorruptRow, CorruptEntry."""
    count = 0
    while first < end and (batches_max is None or count < batches_max):
        found: list[StoredBatch] = local.store.read(first, bytes_max=0, end_offset=end)
        if not found:
            return
        (stored,) = found
        row = stored.row
        bodies = records_of(stored.batch, uncompressed_bytes_max=BYTES_LIMIT)
        begin = max(first, row.base_offset)
        count_here = min(end, row.next_offset) - begin
        for offset in offsets_of(begin, local.store.machine.stored_bits(begin, count_here)):
            yield offset, bodies[offset - row.base_offset]
        first, count = row.next_offset, count + 1


def _presence(
    local: LocalReplica, wanted: admin.RedriveRequest, catalog: TopicCatalog
) -> Callable[[int], bool]:
    """Returns a test of whether a record has neither departed nor been settled by the request's
    subscription. If that was deleted, no record passes."""
    machine = local.store.machine
    if not wanted.subscription:
        return lambda offset: bool(machine.redrives.present(offset, 1))
    row = catalog.subscription_by_name(local.topic, wanted.subscription)
    queue = machine.queues.get(row.subscription_id) if row is not None else None
    return lambda offset: (
        queue is not None
        and bool(machine.redrives.present(offset, 1))
        and not (queue.settled.holds_all(offset, 1) or offset in queue.cancelled)
    )


def _wanted_letter(wanted: admin.RedriveRequest, body: bytes, partition: int) -> Letter | None:
    """None: it is no dead letter, or none that was asked for. With a subscription, other records
    count as dead letters without a source."""
    record = records_pb2.Record.FromString(body)
    letter = letter_of(record)
    if letter is None and wanted.subscription:
        letter = Letter("", "", partition, "")
    if letter is None or wanted.source_topic not in ("", letter.topic):
        return None
    if wanted.source_subscription not in ("", letter.subscription):
        return None
    if wanted.reason_contains not in letter.reason:
        return None
    if wanted.selection.HasField("reason") and wanted.selection.reason != letter.reason:
        return None
    if wanted.HasField("key") and (not record.HasField("key") or record.key != wanted.key):
        return None
    return letter
