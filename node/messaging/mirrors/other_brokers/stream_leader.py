"""Changes the copy of a Redis stream, on the leader of its partition.

The driver describes a part of the source by ids. The leader compares it with the copy, and logs the
difference by offsets, in one command that the machine accepts only at the expected step.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import NamedTuple
from zlib import crc32

from cluster import features
from cluster.api import Throttled
from node.base.records.ingest import Ingested, ingest_steps
from node.base.rpc.errors import RequestRefused
from node.base.work.runners import WorkPace
from node.base.work.steps import reporting
from node.log.redis_streams import index
from node.log.redis_streams.pages import fill_between
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.other_brokers.stream_changes import Diverged, group_change, id_removals
from node.partition.commands import (
    ChangeEntries,
    Command,
    EntriesChanged,
    MirroredStamp,
    SetMachineVersion,
)
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bits_at, runs
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.copying import COPY_WRITER
from node.partition.redis_streams.ids import ID_MAX, IdMode, id_text, pack_id, unpack_id, unpack_ids
from node.store.metadata.partition_router import LeaderNotReady, propose
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.store.replica.store import PartitionStore
from node.v1 import stream_copy_pb2 as pb
from node.v1.entries_pb2 import EntryChange, EntryPage

_Outcome = pb.CopiedStream


class _Plan(NamedTuple):
    """`copy` is None if nothing has to be logged."""

    copy: pb.StreamCopy | None
    outcome: pb.CopiedStream.Outcome = _Outcome.OUTCOME_CHANGED


_EQUAL = _Plan(None, _Outcome.OUTCOME_UNSPECIFIED)


class StreamCopyLeader:
    """Offers the partition operation `copy`, which may be repeated."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self.copy = context.router.offer("mirror.stream", self._copy, changes=True)

    async def _copy(self, local: LocalReplica, request: pb.CopyStreamRequest) -> pb.CopiedStream:
        topic, machine = self._topic(local, request), local.store.machine
        await local.group.read_index()
        if machine.machine_version < features.MIRRORS:  # The leader of a copy does no maintenance.
            await _propose(local, SetMachineVersion(_stamp(local), features.MIRRORS))
        if not request.HasField("part") or request.step != _step(machine):
            return _state(machine, _Outcome.OUTCOME_STALE)
        divergence = ""
        try:
            copy, outcome = await _plan(local.store, request)
        except Diverged as sign:
            copy, outcome, divergence = None, _Outcome.OUTCOME_DIVERGED, str(sign)
        if request.step != _step(machine):
            outcome = _Outcome.OUTCOME_STALE
        elif copy is not None:
            reply = await _propose(local, await self._command(local, topic, request, copy))
            if not isinstance(reply, EntriesChanged) or reply.is_repeat:
                outcome = _Outcome.OUTCOME_STALE
        (state := _state(machine, outcome)).divergence = divergence
        return state

    def _topic(self, local: LocalReplica, request: pb.CopyStreamRequest) -> Topic:
        catalog = self._context.catalog
        row, topic = catalog.mirrors.get(request.mirror), catalog.topic(local.topic)
        if row is None or topic is None or row.revision < request.revision:
            raise LeaderNotReady("the leader is catching up with the catalog")
        if row.revision > request.revision or topic.mirror != row.number:
            raise RequestRefused("OPERATION_CONFLICT", "the mirror has changed meanwhile")
        return topic

    async def _command(
        self, local: LocalReplica, topic: Topic, request: pb.CopyStreamRequest, copy: pb.StreamCopy
    ) -> Command:
        context, entries = self._context, request.entries
        change = EntryChange(writer=COPY_WRITER, number=request.step + 1, copy=copy)
        if not entries.batch:
            return ChangeEntries(_stamp(local), change.SerializeToString())
        context.router.refuse_if_full(local, disk_full=context.disk.full)
        if context.cluster.platform.engine.pressure >= 1.0:
            raise LeaderNotReady("the disk is behind")
        ingested: asyncio.Future[Ingested] = asyncio.get_running_loop().create_future()
        steps = ingest_steps(entries.batch, settings_of(topic).limits, has_producer=False)
        pace = WorkPace()
        for cost_us in reporting(steps, ingested):
            await pace.spend(cost_us)
        append, _ = await ingested
        change.add.modes = bytes([IdMode.EXPLICIT]) * append.record_count
        change.add.operands = entries.ids
        return replace(append, stamp=_stamp(local), entries=change.SerializeToString())


async def _plan(store: PartitionStore, request: pb.CopyStreamRequest) -> _Plan:
    """Raises Diverged."""
    match request.WhichOneof("part"):
        case "entries":
            return await _plan_entries(store, request.entries)
        case "ids":
            if not (removed := await id_removals(store, request.ids)):
                return _EQUAL
            return _Plan(pb.StreamCopy(removed=removed), _Outcome.OUTCOME_PARTIAL)
        case "group":
            group, outcome = await group_change(store, request.group)
            return _Plan(None if group is None else pb.StreamCopy(group=group), outcome)
    kept = set(request.group_ids.subscription_ids)
    dropped = [q.subscription_id for q in store.machine.queues if q.subscription_id not in kept]
    return _Plan(pb.StreamCopy(dropped_subscription_ids=dropped)) if dropped else _EQUAL


async def _plan_entries(store: PartitionStore, entries: pb.SourceEntries) -> _Plan:
    machine = store.machine
    for known, checksum in zip(unpack_ids(entries.known_ids), entries.known_checksums, strict=True):
        await fill_between(page := EntryPage(), store, known, known, 1)
        if not page.records or crc32(page.records[0]) != checksum:
            raise Diverged(f"entry {id_text(known)} is not the one that was copied")
    copy = pb.StreamCopy(head=entries.head, missed_entries=entries.missed_entries)
    below = unpack_id(entries.first_id) - 1 if entries.first_id else ID_MAX
    if (first := index.offset_after(store, below)) > machine.live_offset(0):
        copy.removed.extend((0, first))
    if vacant := entries.vacant_places[:]:
        for begin, last in runs(machine.next_offset, bits_at(vacant, vacant[-1] + 1)):
            copy.removed.extend((begin, last + 1))
    is_same = _step(machine) and entries.head == _head(machine)
    return _EQUAL if is_same and not (entries.batch or copy.removed) else _Plan(copy)


def _step(machine: PartitionMachine) -> int:
    latest = machine.entries.writers.get(COPY_WRITER)
    return 0 if latest is None else latest.number


def _head(machine: PartitionMachine) -> pb.StreamHead:
    return pb.StreamHead(
        last_id=pack_id(machine.entries.last_id),
        entries_added=entries_added(machine),
        max_deleted_id=pack_id(machine.entries.max_deleted_id),
        deadline_ms=machine.entries.expiry.deadline_ms,
        idempotence_duration_s=machine.idempotence.duration_s,
        idempotence_size_max=machine.idempotence.size_max,
    )


def _state(machine: PartitionMachine, outcome: pb.CopiedStream.Outcome) -> pb.CopiedStream:
    return pb.CopiedStream(
        outcome=outcome,
        step=_step(machine),
        head=_head(machine),
        length=machine.count_records(),
        next_offset=machine.next_offset,
        missed_entries=machine.mirror.missed_records,
        groups=len(machine.queues),
    )


def _stamp(local: LocalReplica) -> MirroredStamp:
    now = local.store.stamp()
    return MirroredStamp(now.log_time_ms, now.wall_time_ms)


async def _propose(local: LocalReplica, command: Command) -> object:
    try:
        return await propose(local, command)
    except Throttled as error:
        raise LeaderNotReady(str(error)) from error
