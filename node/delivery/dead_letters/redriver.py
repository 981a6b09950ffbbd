"""Moves dead letters back to a queue, so that each arrives exactly once. It reverses mover.py.

A letter and its destination are in different Raft groups, and either leader can fail halfway.
Copying and then deleting could repeat the letter. Leasing the original record again is no option
either, because retention may have removed it. A *transfer* therefore takes three log entries:

    the letters' partition                      the destination's partition
    Redrive: offsets 7 and 9 depart, and
      have the numbers 41 and 42
                                                Append: stores both, and remembers the number 42
    EndRedrive: removes offsets 7 and 9

A leader that finds letters departing sends them again, and the destination recognizes their
numbers. It does so even if their operation was cancelled meanwhile. If the destination refuses
them for good, as it does without disk space, EndRedrive leaves them where they were.

The coordinator (redrive_coordinator.py) requests one *step* at a time from the leader of the
letters' partition. A step plans which records go where, and makes a transfer for each destination.

    redrive_sources.py        finds the records: dead letters, or the backlog of a queue
    redrive_plan.py           chooses those that match the request
    redrive_destinations.py   gives each a queue and a partition that has room for it
    redrive_copies.py         reads departing records
    redrive_receiver.py       stores them at their destination
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from weakref import WeakValueDictionary

from cluster import features
from cluster.api import ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.interfaces import CorruptEntry, CorruptRow
from cluster.tasks import TaskGroup
from node.base.background.timing import every
from node.base.consent import counted_ends
from node.base.counters import NodeCounters
from node.base.records.batches import batch_of
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.backlog import Browse
from node.delivery.dead_letters.letters import (
    numbered_by,
)
from node.delivery.dead_letters.redrive_copies import read_copies
from node.delivery.dead_letters.redrive_destinations import (
    ASK_TIMEOUT_S,
    GONE,
    Destinations,
    epoch_of,
)
from node.delivery.dead_letters.redrive_plan import LEASED, ReplaceBody, StepPlan
from node.delivery.dead_letters.redrive_receiver import RedriveReceiver
from node.delivery.dead_letters.redrive_sources import Source, Step, source_of
from node.delivery.dead_letters.selection import (
    decode_arguments,
)
from node.log.dependencies import depend_on
from node.partition.commands import (
    UNSTAMPED,
    EndRedrive,
    Redrive,
    Redriven,
)
from node.partition.queues.redrives import DepartingLetters
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import consume_pb2 as pb
from quorumq.v1 import admin_pb2 as admin

logger = logging.getLogger(__name__)

_POLL_S = 1.0
# These errors concern the records themselves, so a retry would fail too.
_PERMANENT_ERRORS = ("MALFORMED_BATCH", "RECORD_TOO_LARGE", "BATCH_TOO_LARGE")


@dataclass(eq=False)
class Redriver:
    """Serves `step`, which moves the next records of a partition that this node leads."""

    router: PartitionRouter
    access: CatalogAccess
    tasks: TaskGroup
    disk: DiskRoom
    counters: NodeCounters
    browse: Browse
    replace_body: ReplaceBody
    names_of: Callable[[str], tuple[str, str] | None]  # as in DeadLetterMover

    def __post_init__(self) -> None:
        offer = self.router.offer
        self._receiver = RedriveReceiver(self.router, self.disk)
        self._locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()  # by group
        self.step = offer("redrive.step", self._step_here, changes=True)
        offer("redrive.selective_step", self._step_here, changes=True)  # Release 0.9.0 calls it.
        self.tasks.start(self._watch(), name="redrives")

    def _lock(self, local: LocalReplica) -> asyncio.Lock:
        """Serializes the work on a partition, because a slow step is requested again."""
        return self._locks.setdefault(local.group_id, asyncio.Lock())

    # --- steps -----------------------------------------------------------------------------------

    async def _step_here(
        self, local: LocalReplica, request: pb.RedriveStepRequest
    ) -> pb.RedriveStepResponse:
        """Finishes any earlier transfer, and then plans and moves the next records."""
        wanted = decode_arguments(request.wanted)
        async with self._lock(local):
            await self._finish(local)
            if wanted.dry_run:
                state = Redriven(local.store.machine.stable_offset, 0)
            else:
                await self.router.offer_machine_version(local, features.SCATTERED_REMOVALS)
                known = local.store.machine.redrives.state_of(request.operation)
                state = known or await self._propose(local, Redrive(UNSTAMPED, request.operation))
            end = min(state.end_offset, self._consented_end(local, wanted))
            step = Step(local, wanted, end, count_max=request.count_max - state.count)
            source = source_of(self.router, step, self.browse)
            destinations = Destinations(self.router, self.access, self._receiver, wanted)
            plan = StepPlan(wanted, destinations, self.replace_body)
            next_offset = await source.fill(plan, request.from_offset)
            if wanted.dry_run:
                state.count = plan.count
            else:
                state = await self._carry_out(local, request.operation, source, plan) or state
            if wanted.moves_backlog and plan.lacks_disk_space:
                next_offset = end  # Later records must not overtake these when there is space.
        return pb.RedriveStepResponse(
            next_offset=next_offset,
            count=state.count,
            has_ended=next_offset >= end,
            stuck_records=plan.stuck_records,
            stuck_error=plan.stuck.error if plan.stuck is not None else None,
        )

    def _consented_end(self, local: LocalReplica, wanted: admin.RedriveRequest) -> int:
        """Returns the offset up to which the preview of a purge has counted the letters."""
        topic = self.router.catalog.topic(local.topic)
        ends = counted_ends(wanted.consent, topic.topic_id) if topic else None
        return sys.maxsize if ends is None else ends.get(local.partition, 0)

    async def _carry_out(
        self, local: LocalReplica, operation: int, source: Source, plan: StepPlan
    ) -> Redriven | None:
        """Returns the operation's progress, or None if no transfer was needed or possible."""
        if not plan.offsets:
            return None
        removed_from = source.removed_from()
        if isinstance(removed_from, RequestRefused):
            plan.add_stuck(plan.count, removed_from)
            return None
        state = None
        for to, offsets in plan.offsets.items():
            template = Redrive(
                UNSTAMPED,
                operation,
                subscription_id=to.subscription_id,
                topic_id=to.topic_id,
                partition=to.partition,
                kept_by=removed_from.kept_by,
                are_unsettled=removed_from.are_unsettled,
                moves_backlog=removed_from.moves_backlog,
                replacement=plan.replacement,
            )
            state = await self._transfer(local, template, offsets, plan)
        return state

    # --- transfers -------------------------------------------------------------------------------

    async def _transfer(
        self, local: LocalReplica, template: Redrive, offsets: Sequence[int], plan: StepPlan
    ) -> Redriven:
        """Returns when the records have arrived, or `plan` has the reason why they stay.

        `template` is the command for their destination, without offsets.
        """
        bits = sum(1 << (offset - offsets[0]) for offset in offsets)  # bit 0 is the first offset
        command = replace(template, base_offset=offsets[0], bits=bits)
        state = await self._propose(local, command)
        departing = local.store.machine.redrives.departing
        departing_count = departing.bits.bit_count() if departing else 0
        if command.moves_backlog and departing_count < len(offsets):  # A consumer was faster.
            plan.add_stuck(len(offsets) - departing_count, LEASED)
        if departing is None:
            return state  # They were discarded, or none was left to depart.
        refused = await self._finish(local)
        if refused is not None and refused.reason == "STALE_PARTITIONS":
            raise refused  # The step is repeated, and places them by the new slot map.
        if refused is not None and refused.reason in _PERMANENT_ERRORS and len(offsets) > 1:
            # One record may be the cause, so bisection lets the others pass.
            half = len(offsets) // 2
            await self._transfer(local, template, offsets[:half], plan)
            return await self._transfer(local, template, offsets[half:], plan)
        if refused is not None:
            plan.add_stuck(departing_count, refused)
        return local.store.machine.redrives.state_of(command.operation) or state

    async def _finish(self, local: LocalReplica) -> RequestRefused | None:
        """Completes any transfer under way. Returns the error if its letters have to stay."""
        letters = local.store.machine.redrives.departing
        if letters is None:
            return None
        refused = await self._send(local, letters)
        await self._propose(local, EndRedrive(UNSTAMPED, letters.first_number, refused is None))
        if refused is None:
            self.counters.redriven_records += letters.bits.bit_count()
        return refused

    async def _send(self, local: LocalReplica, letters: DepartingLetters) -> RequestRefused | None:
        """Stores the letters at their destination, or returns the error that rules it out."""
        deadline = self.router.write_deadline(ASK_TIMEOUT_S)
        catalog = self.router.catalog
        target = catalog.topic_by_id(letters.topic_id)
        if target is None or target.growths or letters.partition >= target.partitions:
            await self.access.current(deadline)  # The catalog of a restarted node may be behind.
        target = catalog.topic_by_id(letters.topic_id)
        source = catalog.topic(local.topic)
        if target is None:
            return GONE
        if source is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the dead-letter topic was deleted")
        _, name = self.names_of(letters.subscription_id) or ("", "")
        copies = await read_copies(catalog, local, source, letters, name)
        if not copies.records:
            return None  # Retention has removed them.
        request = pb.DeadLettersRequest(
            topic_id=numbered_by(self.router, local, source),
            partition=local.partition,
            subscription_id=letters.subscription_id,
            first_number=letters.first_number,
            batch=batch_of(copies.records),
            redrive_notes=copies.notes,
            keeps_times=letters.moves_backlog,
            sender_group_id=local.group_id,
            sender_index=local.group.applied_index,
            partition_epoch=epoch_of(target, letters.partition, copies.originals),
        )
        try:
            group_id = target.group_ids[letters.partition]
            stored = await self.router.ask(group_id, self._receiver.store, request, deadline)
            await depend_on(catalog, local, group_id, stored.index)
        except RequestRefused as refused:
            if refused.reason == "SUBSCRIPTION_NOT_FOUND":
                return GONE
            if refused.reason in (*_PERMANENT_ERRORS, "STALE_PARTITIONS"):
                return refused
            if refused.reason == "DISK_FULL" and not refused.error.retriable:
                return refused
            raise
        return None

    async def _propose(self, local: LocalReplica, command: Redrive | EndRedrive) -> Redriven:
        command.stamp = local.store.stamp()
        reply = await propose(local, command)
        assert isinstance(reply, Redriven), f"{reply}"
        return reply

    # --- transfers that were interrupted ---------------------------------------------------------

    async def _watch(self) -> None:
        """Finishes transfers that no step will, because their operation may have ended."""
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
