"""Updates the copy of a Redis stream, on the leader of its partition.

Redis has no log of changes. The mirror's driver therefore sends one part of the stream as it is
now: new entries, the ids that remain in a range, a page of a consumer group, or the list of groups.
The leader compares that part with the copy, and logs the difference as one command.

These commands are numbered, and the number of the last one is the copy's *step*. A request names
the step that its driver has seen, so a late or repeated request changes nothing. The outcome in the
response tells the driver how to continue.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import features
from cluster.api import Throttled
from node.base.records.ingest import ingest_steps
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.messaging.mirrors.context import MirrorContext
from node.messaging.mirrors.other_brokers import stream_changes
from node.partition.commands import (
    ChangeEntries,
    Command,
    EntriesChanged,
    MirroredStamp,
    SetMachineVersion,
)
from node.partition.machine import PartitionMachine
from node.partition.redis_streams.copying import COPY_WRITER
from node.partition.redis_streams.ids import IdMode
from node.store.metadata.partition_router import LeaderNotReady, propose
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.v1 import stream_copy_pb2 as pb
from node.v1.entries_pb2 import EntryChange

# The copy is not at the step of the request, so the driver has to compare again.
_STALE = pb.CopiedStream.OUTCOME_STALE


class StreamCopyLeader:
    """Offers the partition operation `copy`, which may be repeated."""

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self.copy = context.router.offer("mirror.stream", self._copy, changes=True)

    async def _copy(self, local: LocalReplica, request: pb.CopyStreamRequest) -> pb.CopiedStream:
        """Applies the request, and describes the copy as it is afterwards."""
        topic = self._topic(local, request)
        machine = local.store.machine
        await local.group.read_index()
        # Maintenance raises the version of other partitions, but does not run on a copy.
        if machine.machine_version < features.SERVED_VERSION_MIN:
            await _propose(local, SetMachineVersion(_stamp(local), features.SERVED_VERSION_MIN))
        if not request.HasField("part") or request.step != stream_changes.step_of(machine):
            return _response(machine, _STALE)
        difference = await stream_changes.compare(local.store, request)
        if request.step != stream_changes.step_of(machine):  # The comparison lets other tasks run.
            return _response(machine, _STALE)
        if difference.change is not None:
            command = await self._command(local, topic, request, difference.change)
            reply = await _propose(local, command)
            if not isinstance(reply, EntriesChanged) or reply.is_repeat:
                return _response(machine, _STALE)  # Another request has taken this step.
        response = _response(machine, difference.outcome)
        response.divergence = difference.divergence
        return response

    def _topic(self, local: LocalReplica, request: pb.CopyStreamRequest) -> Topic:
        """Returns the partition's topic, if the request is from the mirror's current revision."""
        catalog = self._context.catalog
        row = catalog.mirrors.get(request.mirror)
        topic = catalog.topic(local.topic)
        if row is None or topic is None or row.revision < request.revision:
            raise LeaderNotReady("the leader is catching up with the catalog")
        if row.revision > request.revision or topic.mirror != row.number:
            raise RequestRefused("OPERATION_CONFLICT", "the mirror has changed meanwhile")
        return topic

    async def _command(
        self, local: LocalReplica, topic: Topic, request: pb.CopyStreamRequest, copy: pb.StreamCopy
    ) -> Command:
        """Returns the command for the next step, which is an Append if there are new entries."""
        context = self._context
        entries = request.entries
        change = EntryChange(writer=COPY_WRITER, number=request.step + 1, copy=copy)
        if not entries.batch:
            return ChangeEntries(_stamp(local), change.SerializeToString())
        context.router.refuse_if_full(local, disk_full=context.disk.full)
        if context.cluster.platform.engine.pressure >= 1.0:
            raise LeaderNotReady("the disk is behind")
        steps = ingest_steps(entries.batch, settings_of(topic).limits, has_producer=False)
        append, _ = await in_turns(steps)
        # Each entry keeps the id that it has in Redis.
        change.add.modes = bytes([IdMode.EXPLICIT]) * append.record_count
        change.add.operands = entries.ids
        return replace(append, stamp=_stamp(local), entries=change.SerializeToString())


def _response(machine: PartitionMachine, outcome: pb.CopiedStream.Outcome) -> pb.CopiedStream:
    return pb.CopiedStream(
        outcome=outcome,
        step=stream_changes.step_of(machine),
        head=stream_changes.head_of(machine),
        length=machine.count_records(),
        next_offset=machine.next_offset,
        missed_entries=machine.mirror.missed_records,
        groups=len(machine.queues),
    )


def _stamp(local: LocalReplica) -> MirroredStamp:
    """Returns the present time in a mirror's stamp, without which a copy refuses commands."""
    now = local.store.stamp()
    return MirroredStamp(now.log_time_ms, now.wall_time_ms, ahead_ms=now.ahead_ms)


async def _propose(local: LocalReplica, command: Command) -> object:
    """Proposes a command. If the log is full, the router repeats the whole request."""
    try:
        return await propose(local, command)
    except Throttled as error:
        raise LeaderNotReady(str(error)) from error
