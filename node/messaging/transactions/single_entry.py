"""Commits a transaction with one log entry, if all its work is in one Raft group.

The entry opens, writes and commits the transaction in each participant, so nothing is left for a
coordinator to finish. A shared group applies the commands of several queues all or none
(store/replica/atomic_entries.py).

The leader handles only what succeeds. After a refusal, the caller runs the two-phase commit, which
waits where it has to, counts failed attempts, and explains an abort.

An attempt without an answer may have committed, or may yet arrive. The caller then aborts the
transaction in one participant. That either reports the commit, or makes the participant refuse the
late entry, and with it the whole transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, ControllerUnavailable, NotLeader
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, of_reply
from node.base.work.pace import in_turns
from node.log.produce.batch import ProducedBatch
from node.log.produce.group_appends import COPIED_BYTES_MAX, COPIES_MAX
from node.log.produce.send_context import SendContext
from node.messaging.transactions.participants import Participants, inputs_message, staging_command
from node.messaging.transactions.work import StepWork
from node.partition import commands as c
from node.store.metadata.partition_router import SMALL_PARTITION_SHARE, DeletedInDoubt
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.replica import codec
from node.store.replica.atomic_entries import HELD, first_refusal, is_held
from node.store.replica.instance_group import InstanceGroup
from node.store.replica.local import LocalReplica
from node.store.replica.shared_entries import InstanceCommand
from node.v1 import transactions_pb2 as own
from node.v1.shared_pb2 import AtomicEntry

_IDENTIFY_MS = 1_000


class _Addressed(NamedTuple):
    """A command of the entry, with the partition that it changes."""

    local: LocalReplica
    command: c.Append | c.StageInputs


class SingleEntryCommits:
    """Sends whole transactions to the leaders of their Raft groups, and serves them there."""

    def __init__(self, cluster: Cluster, node: SendContext, participants: Participants) -> None:
        self._node = node
        self._router = node.router
        self._catalog = node.router.catalog
        self._participants = participants
        self._clock = cluster.platform.clock
        self._producer_ids = ProducerIds(cluster)
        self._idle_ids: list[int] = []  # Their last transactions have a known outcome.
        self._last_number = 0
        self._operation = node.router.offer("transaction.commit", self._commit_here, changes=True)

    def fits(self, work: StepWork) -> bool:
        """Returns whether one entry can hold the work."""
        catalog = self._catalog
        if len(work.partitions) > COPIES_MAX or work.held_bytes > COPIED_BYTES_MAX:
            return False
        hosts = set(map(catalog.host_of, work.partitions))
        if len(hosts) != 1 or not all(part.fits_one_entry for part in work.partitions.values()):
            return False
        is_shared = hosts.isdisjoint(work.partitions)
        # A standby copies each instance by itself, and could be promoted with half of the entry.
        return work.is_one_command or (is_shared and not catalog.is_mirrored)

    async def commit_alone(self, work: StepWork, deadline: Deadline) -> bool:
        """Commits work that `fits`, as a transaction that no coordinator knows. Returns False if it
        has not committed and never will. Raises RequestRefused OUTCOME_UNKNOWN."""
        try:
            producer_id = self._idle_ids.pop() if self._idle_ids else await self._new_producer_id()
        except ControllerUnavailable, TimeoutError:
            return False
        now_ms = self._clock.wall_ms()
        # Like a coordinator's, the numbers increase even if a recovery has reissued the id.
        self._last_number = max(self._last_number + 1, now_ms)
        ref = c.TransactionRef(producer_id, self._last_number, now_ms)
        try:
            is_committed = await self.commit(ref, work, deadline)
        except RequestRefused:
            is_committed = await self._abort_unless_committed(ref, work, deadline)
        self._idle_ids.append(producer_id)
        if is_committed:
            self._node.counters.transactions_begun += 1
            self._node.counters.transactions_committed += 1
        return is_committed

    async def commit(self, ref: c.TransactionRef, work: StepWork, deadline: Deadline) -> bool:
        """Commits work that `fits`. Returns False if nothing was or will be written. Raises
        RequestRefused OUTCOME_UNKNOWN, after which only a participant can tell the outcome."""
        request = _request(ref, work)
        group_id = request.parts[0].group_id
        try:
            await self._router.ask(group_id, self._operation, request, deadline, keeps_doubt=True)
        except RequestRefused as refused:
            if refused.error.outcome_known and not isinstance(refused, DeletedInDoubt):
                return False
            raise RequestRefused("OUTCOME_UNKNOWN", refused.error.message) from None
        return True

    async def _new_producer_id(self) -> int:
        async with asyncio.timeout(_IDENTIFY_MS / 1000):  # It may wait behind other callers.
            return await self._producer_ids.next(timeout_ms=_IDENTIFY_MS)

    async def _abort_unless_committed(
        self, ref: c.TransactionRef, work: StepWork, deadline: Deadline
    ) -> bool:
        """Returns whether the transaction has committed. Raises RequestRefused OUTCOME_UNKNOWN."""
        with suppress(RequestRefused):
            for group_id in work.partitions:
                is_committed = await self._participants.end(group_id, ref, deadline, commit=False)
                if is_committed or not self._router.is_deleted(group_id):
                    return is_committed
        text = "no partition of the transaction could report its outcome"
        raise RequestRefused("OUTCOME_UNKNOWN", text, retriable=False)

    # --- on the leader ---------------------------------------------------------------------------

    async def _commit_here(self, first: LocalReplica, request: own.CommitEntryRequest) -> Empty:
        begun_at = asyncio.get_running_loop().time()
        ref = codec.decode_transaction(request.transaction)
        appends = {
            part.group_id: await self._validated(self._partition(first, part.group_id), ref, part)
            for part in request.parts
            if part.batch
        }
        # The commands are valid only until the event loop runs again.
        first.raft.propose_deferred()  # They must not overtake earlier acknowledgements.
        commands = list(self._commands(first, request, appends))
        result = await self._propose(commands)
        reply = result[0] if isinstance(result, list) else result
        if isinstance(reply, c.CommandRefused):
            raise of_reply(reply)
        if appends and not (isinstance(reply, c.Appended) and reply.duplicate):
            self._count(list(appends.values()), begun_at)
        return Empty()

    def _partition(self, first: LocalReplica, group_id: int) -> LocalReplica:
        """Returns a participant, which has to be in the Raft group of the first one."""
        if not first.group.is_leader:
            raise NotLeader("leadership was lost meanwhile")
        local = self._router.led_here(group_id)
        if local is None or local.raft is not first.raft or local.opening is not None:
            raise _refusal("a partition is not ready in this Raft group")
        return local

    async def _validated(
        self, local: LocalReplica, ref: c.TransactionRef, part: own.CommitEntryRequest.Part
    ) -> c.Append:
        """Returns the command for a participant's batch. Raises BatchRefused."""
        if (topic := self._catalog.topic(local.topic)) is None:
            raise _refusal("a topic was deleted")
        data = part.batch
        batch = ProducedBatch(
            topic=topic,
            partition=local.partition,
            group_id=local.group_id,
            batch=data,
            size=len(data),
            producer=c.ProducerSequence(ref.producer_id, 1, 0, c.SequenceRules.BATCH_NUMBERS),
            transaction=ref,
            commits=not part.HasField("inputs"),
            answer=lambda _response: None,
            finished=lambda: None,
            begun_at=0.0,
        )
        if not batch.check_at_once():
            await in_turns(batch.check())
        assert batch.append is not None, "the batch of a transaction is never divided"
        batch.append.partition_epoch = part.partition_epoch
        return batch.append

    def _commands(
        self, first: LocalReplica, request: own.CommitEntryRequest, appends: dict[int, c.Append]
    ) -> Iterator[_Addressed]:
        """Yields the entry's commands. A batch precedes the inputs of its partition, because the
        queues expect an append that they have admitted at the next index."""
        for part in request.parts:
            local = self._partition(first, part.group_id)
            if (append := appends.get(part.group_id)) is not None:
                self._admit(local, append)
                yield _Addressed(local, append)
            if part.HasField("inputs"):
                yield _Addressed(local, staging_command(local, part.inputs))

    def _admit(self, local: LocalReplica, append: c.Append) -> None:
        """Completes an append. Raises RequestRefused unless the node and the queues have room."""
        node = self._node
        self._router.refuse_if_full(
            local, disk_full=node.disk.full, reserve_share=SMALL_PARTITION_SHARE
        )
        is_flooded = isinstance(local.group, InstanceGroup) and local.group.is_flooded
        if is_flooded or node.memory_gate.is_closed or node.engine.pressure >= 1.0:
            raise _refusal("the leader is busy")
        append.stamp = local.store.stamp()
        if not node.has_room(local, append):
            raise _refusal("a queue has no room")
        append.grants = local.store.granters.grants(append)  # The queues note appends in flight.

    def _propose(self, commands: Sequence[_Addressed]) -> asyncio.Future[object]:
        """The result is the reply to a lone command, or else a list that begins with a refusal if
        the entry was aborted."""
        first, first_command = commands[0]
        term = first.store.leader_term
        if len(commands) == 1:
            return first.group.propose(codec.encode(first_command), expected_term=term)
        host = self._router.instances.host(first.group_id)
        if host is None or host.group is not first.raft or self._catalog.is_mirrored:
            raise _refusal("the Raft group takes no atomic entries")
        atomic = AtomicEntry(log_time_ms=host.store.stamp().log_time_ms)
        if is_held(host.store.machine, (one.local.topic for one in commands), atomic.log_time_ms):
            raise of_reply(HELD)
        if refused := first_refusal((one.local.store.machine, one.command) for one in commands):
            raise of_reply(refused)
        addressed = list(map(_instance_command, commands))
        return self._router.instances.propose(
            host, addressed, (), expected_term=term, atomic=atomic
        )

    def _count(self, appends: Sequence[c.Append], begun_at: float) -> None:
        """Updates the produce metrics."""
        counters = self._node.counters
        counters.produce_requests += 1
        counters.produce_seconds.observe(asyncio.get_running_loop().time() - begun_at)
        counters.produce_records += sum(append.record_count for append in appends)
        counters.produce_bytes += sum(len(append.batch) for append in appends)


def _request(ref: c.TransactionRef, work: StepWork) -> own.CommitEntryRequest:
    request = own.CommitEntryRequest(transaction=codec.encode_transaction(ref))
    for group_id, partition in work.partitions.items():
        part = request.parts.add(group_id=group_id)
        for batch in partition.batches:
            part.batch = bytes(batch.data)
            part.partition_epoch = batch.partition_epoch
        if partition.acks or partition.positions:
            inputs = inputs_message(ref, partition.acks, partition.positions, commits=True)
            part.inputs.CopyFrom(inputs)
    return request


def _instance_command(addressed: _Addressed) -> InstanceCommand:
    local, command = addressed
    if isinstance(command, c.Append):
        return InstanceCommand(local.topic, command, codec.encode_append(command, omits_batch=True))
    return InstanceCommand(local.topic, command, codec.encode(command))


def _refusal(why: str) -> RequestRefused:
    return RequestRefused("OPERATION_CONFLICT", why)
