"""Sends the commands of transactions, other than appends, to the partitions that take part.

A participant *stages* its work, and applies or discards it at the transaction's *end*. In a
mirrored cluster, each first *notes* the decision to commit, and the ends name those log entries, so
that a standby commits in all partitions or in none.

A `LogPlace` identifies a partition and an index in its log. Each public method sends a request to
the partition's leader, where the method with the suffix `_here` proposes the command.
"""

from __future__ import annotations

from collections.abc import Sequence

from google.protobuf.empty_pb2 import Empty

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.partition import commands as c
from node.partition.coordinator.rows import is_session
from node.partition.queues.update import QueueAcks
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.v1 import command_pb2 as commands
from node.v1 import transactions_pb2 as own


def ref_of(key: str, transaction: own.CoordinatedTransaction) -> c.TransactionRef:
    """Returns the reference by which partitions know the transaction of a coordinator's row."""
    name = "" if is_session(key) else key.removeprefix("default/")
    return c.TransactionRef(
        transaction.producer_id, transaction.number, transaction.started_ms, name
    )


class Participants:
    """Calls the leaders of participants. All calls are idempotent, and raise RequestRefused."""

    def __init__(self, router: PartitionRouter) -> None:
        self._router = router
        self._stage = router.offer("transaction.stage", self._stage_here, changes=True)
        self._end = router.offer(
            "transaction.end",
            self._end_here,
            changes=True,
            relays=True,
        )
        self._note = router.offer("transaction.note", self._note_here, changes=True, relays=True)
        self._end_after = router.offer(
            "transaction.end_after", self._end_after_here, changes=True, relays=True
        )

    async def stage(
        self,
        group_id: int,
        ref: c.TransactionRef,
        acks: Sequence[QueueAcks],
        positions: Sequence[c.PositionCommit],
        deadline: Deadline,
        *,
        commits: bool,
    ) -> None:
        """Prepares acknowledgements and positions. With `commits`, that also commits them."""
        request = inputs_message(ref, acks, positions, commits=commits)
        await self._router.ask(group_id, self._stage, request, deadline)

    async def note_decision(
        self, group_id: int, ref: c.TransactionRef, places: Sequence[c.LogPlace], deadline: Deadline
    ) -> int:
        """Logs that the transaction will commit in these partitions, and returns the index of that
        entry. It is 0 for a deleted partition."""
        request = commands.NoteDecision(producer_id=ref.producer_id, number=ref.number)
        request.places.extend(codec.place_messages(places))
        try:
            return (await self._router.ask(group_id, self._note, request, deadline)).index
        except RequestRefused as refused:
            if self._has_no_work(group_id, refused):
                return 0
            raise

    async def end(
        self,
        group_id: int,
        ref: c.TransactionRef,
        deadline: Deadline,
        *,
        commit: bool,
        after: Sequence[c.LogPlace] = (),
    ) -> bool:
        """Ends the transaction in a partition, and returns whether it has committed there. For a
        deleted partition it returns `commit`. A standby must first have the entries in `after`."""
        request = commands.EndTransaction(transaction=_encode_ref(ref), commit=commit)
        try:
            if after:
                end_after = commands.EndAfter(end=request)
                end_after.awaited.places.extend(codec.place_messages(after))
                ended = await self._router.ask(group_id, self._end_after, end_after, deadline)
                return ended.is_committed
            return (await self._router.ask(group_id, self._end, request, deadline)).is_committed
        except RequestRefused as refused:
            if self._has_no_work(group_id, refused):
                return commit
            raise

    def _has_no_work(self, group_id: int, refused: RequestRefused) -> bool:
        """Returns whether a refusal can be ignored, because the partition is deleted or is a
        mirror's copy. Only such a copy refuses an end as read-only, and it took no work either."""
        return refused.reason == "READ_ONLY" or self._router.is_deleted(group_id)

    async def _stage_here(self, local: LocalReplica, request: commands.StageInputs) -> Empty:
        await propose(local, staging_command(local, request))
        return Empty()

    async def _note_here(
        self, local: LocalReplica, request: commands.NoteDecision
    ) -> commands.LogPlace:
        places = codec.places_of(request.places)
        await propose(
            local, c.NoteDecision(c.UNSTAMPED, request.producer_id, request.number, places)
        )
        return commands.LogPlace(index=local.group.applied_index)

    async def _end_after_here(
        self, local: LocalReplica, request: commands.EndAfter
    ) -> own.EndParticipantResponse:
        """Logs the entries that a standby must have first, and then ends the transaction."""
        command = c.AwaitPlaces(c.UNSTAMPED, codec.places_of(request.awaited.places))
        proposal = local.group.propose(codec.encode(command), expected_term=local.group.term)
        # Nothing awaits this proposal, so its error is retrieved to prevent asyncio's warning.
        proposal.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await self._end_here(local, request.end)

    async def _end_here(
        self, local: LocalReplica, request: commands.EndTransaction
    ) -> own.EndParticipantResponse:
        command = c.EndTransaction(
            local.store.stamp(), _decode_ref(request.transaction), request.commit
        )
        reply = await propose(local, command)
        assert isinstance(reply, c.TransactionEnded), f"{reply}"
        return own.EndParticipantResponse(is_committed=bool(reply.committed))


def inputs_message(
    ref: c.TransactionRef,
    acks: Sequence[QueueAcks],
    positions: Sequence[c.PositionCommit],
    *,
    commits: bool,
) -> commands.StageInputs:
    return commands.StageInputs(
        transaction=_encode_ref(ref),
        acks=map(codec.acks_message, acks),
        positions=map(codec.position_message, positions),
        commits=commits,
    )


def staging_command(local: LocalReplica, inputs: commands.StageInputs) -> c.StageInputs:
    """Returns the command for these inputs, which the partition's leader must propose at once."""
    acks = tuple(map(codec.acks_of, inputs.acks))
    positions = tuple(map(codec.position_of, inputs.positions))
    done_below = local.store.machine.done_below
    rewinds_subscription = any(
        commit.position < done_below(commit.subscription_id) for commit in positions
    )
    if rewinds_subscription:
        local.moves_back()
    ref = _decode_ref(inputs.transaction)
    return c.StageInputs(local.store.stamp(), ref, acks, positions, inputs.commits)


def _encode_ref(ref: c.TransactionRef) -> commands.TransactionRef:
    return commands.TransactionRef.FromString(codec.encode_transaction(ref))


def _decode_ref(message: commands.TransactionRef) -> c.TransactionRef:
    return codec.decode_transaction(message.SerializeToString())
