"""Sends commands to the coordinators from any node, and serves them on their leaders.

A *coordinator* is a partition of an internal topic. It has a *row* for each transactional id or
session, and decides whether that row's transaction commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from cluster.api import ControllerUnavailable, NotLeader, RandomSource
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.transactions.driver import CoordinatorDriver
from node.partition.coordinator import rows
from node.store.metadata.coordinator_placement import CoordinatorPlacement, group_among
from node.store.metadata.partition_router import LeaderNotReady, PartitionRouter
from node.store.metadata.topics.producer_ids import ProducerIds
from node.store.replica.local import LocalReplica
from node.v1 import transactions_pb2 as own
from quorumq.v1.errors_pb2 import REASON_TOPIC_NOT_FOUND

# The leader holds a command this long. The router then sends it again, until its deadline.
_WAIT_S = 1.0
_POLL_S = 0.02
_FINAL_STATE_OF = {rows.COMMITTING: rows.COMMITTED, rows.ABORTING: rows.ABORTED}


class Caller(NamedTuple):
    """A row's key, and the client that uses it. Without a `principal`, the owner is not checked."""

    key: str
    principal: str = ""
    overrides_owner: bool = False


@dataclass(eq=False)
class Coordinators:
    """The calls to coordinators. Every command is idempotent, so a failover only delays it."""

    router: PartitionRouter
    placement: CoordinatorPlacement
    driver: CoordinatorDriver
    producer_ids: ProducerIds
    random: RandomSource

    def __post_init__(self) -> None:
        self._operation = self.router.offer(
            "transaction.coordinate",
            self._serve,
            changes=True,
            relays=True,
            edits_request=True,
        )

    def choose_session(self, sessions: Iterable[str], key_of: Callable[[str], str]) -> str | None:
        """Returns the first session that belongs to this node's own coordinator, if there is one.

        That is the first coordinator that the node leads. Its commands are not forwarded, and those
        of concurrent transactions share Raft messages.
        """
        if (topic := self.placement.known) is None:
            return None
        group_ids = topic.group_ids
        if (own_id := next(filter(self.router.elected_term, group_ids), None)) is None:
            return None
        for session in sessions:
            if group_among(group_ids, key_of(session)) == own_id:
                return session
        return None

    def command(self, caller: Caller) -> own.CoordinatorCommand:
        """Returns a command of a new attempt, for the caller to complete."""
        return own.CoordinatorCommand(
            key=caller.key,
            principal=caller.principal,
            overrides_owner=caller.overrides_owner,
            attempt=self.random.randrange(1, 1 << 64),
        )

    async def ask(
        self, command: own.CoordinatorCommand, deadline: Deadline, group_id: int = 0
    ) -> own.CoordinatorReply:
        """Asks the key's coordinator, or the given one. Raises RequestRefused."""
        group_id = group_id or await self.placement.group_of(command.key, deadline)
        reply = await self.router.ask(group_id, self._operation, command, deadline)
        if reply.HasField("error"):
            raise RequestRefused.from_error(reply.error)
        return reply

    async def _serve(
        self, local: LocalReplica, command: own.CoordinatorCommand
    ) -> own.CoordinatorReply:
        """Applies a command, and repeats it while it has to wait or needs a producer id."""
        deadline = Deadline(_WAIT_S)
        while True:
            if command.begin_step.commits or command.decide.commit:
                await self._abort_if_output_is_deleted(local, command)
            reply = await self._apply(local, command)
            ending = self.driver.ending(local, command.key)
            if reply.verdict == rows.NEEDS_ID:
                command.spare_producer_id = await self._new_producer_id()
            elif reply.verdict != rows.WAIT:
                break
            elif not deadline.left_s():
                raise LeaderNotReady(_waiting_reason(reply.transaction))
            elif self.router.led_here(local.group_id) is not local:
                raise NotLeader("leadership was lost")  # Each `ending` would fail at once.
            elif ending is None or ending.done():
                await asyncio.sleep(_POLL_S)
            else:
                await asyncio.wait([ending], timeout=deadline.left_s())
        transaction = reply.transaction
        # The reply waits briefly for the participants. Kafka's `decide` does not, because its
        # clients do not expect to read their records as soon as the commit returns.
        waits = transaction.state in _FINAL_STATE_OF and not command.HasField("decide")
        if waits and ending is not None:
            await asyncio.wait([ending], timeout=_WAIT_S)
            if ending.done() and ending.result():
                transaction.state = _FINAL_STATE_OF[transaction.state]
        return reply

    async def _abort_if_output_is_deleted(
        self, local: LocalReplica, commit: own.CoordinatorCommand
    ) -> None:
        """Keeps a commit from consuming inputs whose output has gone with its topic."""
        transaction = local.store.machine.coordinator.row(commit.key).transaction
        inputs = {*transaction.inputs, *commit.begin_step.inputs}
        if transaction.state != rows.OPEN or transaction.running_attempt or not inputs:
            return
        outputs = (group_id for group_id in transaction.participants if group_id not in inputs)
        if any(map(self.router.is_deleted, outputs)):
            abort = self.command(Caller(commit.key))
            abort.abort.number = transaction.number
            abort.abort.cause = REASON_TOPIC_NOT_FOUND
            abort.abort.message = "a topic or queue with its output was deleted before the commit"
            await self._apply(local, abort)

    async def _apply(
        self, local: LocalReplica, command: own.CoordinatorCommand
    ) -> own.CoordinatorReply:
        """Returns the command's reply, and writes to the log only if it changes something."""
        reply = self._preview(local, command)
        # A deposed leader may answer a join with an ended transaction, whose records partitions
        # refuse. Any other final answer must be current.
        if reply is not None and reply.verdict == rows.DONE:
            may_be_stale = command.HasField("join") and not reply.HasField("error")
            if not may_be_stale:
                await local.group.read_index()
                reply = self._preview(local, command)
        if reply is None:
            return await self.driver.propose(local, command)
        return reply

    def _preview(
        self, local: LocalReplica, command: own.CoordinatorCommand
    ) -> own.CoordinatorReply | None:
        """Returns the reply if the command would change nothing, or None if it must be proposed."""
        if self.driver.is_changing(command.key):
            return None
        stamp = local.store.stamp()
        table = local.store.machine.coordinator
        return table.preview(command, stamp.log_time_ms, stamp.wall_time_ms)

    async def _new_producer_id(self) -> int:
        timeout_s = self.router.write_deadline(_WAIT_S).left_s()
        try:
            return await self.producer_ids.next(timeout_ms=round(timeout_s * 1000))
        except ControllerUnavailable as error:
            raise LeaderNotReady(str(error)) from error


def _waiting_reason(transaction: own.CoordinatedTransaction) -> str:
    name = rows.transaction_id(transaction.producer_id, transaction.number)
    if transaction.state in rows.ENDING:
        return f"transaction {name} is still ending, because one of its partitions is unavailable"
    return f"transaction {name} waits for a running step or for a backup"
