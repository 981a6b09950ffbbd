"""Does the work that follows from the state of the coordinators that this node leads.

It tells participants the decisions, aborts late and abandoned transactions, and removes idle rows.
Nothing here is stored, so a new leader continues wherever its predecessor stopped.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TypeVar

from google.protobuf.wrappers_pb2 import BoolValue, UInt64Value

from cluster.api import Cluster, ProposalLost, ProposalOutcomeUnknown, RaftRefused, peer_method
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import RETRY_S, every
from node.base.counters import NodeCounters
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.log.dependencies import log_places
from node.messaging.transactions.participants import Participants, ref_of
from node.partition.commands import Coordinate, Coordinated, LogPlace
from node.partition.coordinator import rows
from node.partition.coordinator.table import BUCKETS
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.schedule_sessions import (
    awaited_sessions,
    may_be_awaited,
    serves_schedule,
)
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.v1 import transactions_pb2 as own
from quorumq.v1.errors_pb2 import REASON_NO_LEADER

R = TypeVar("R")

TICK_S = 0.25
_MARKER_S = 3.0
_PROBE_MS = 1_000  # A step is checked when it has run this long, and then at this interval.
_NOT_LED = (RaftRefused, ProposalLost, ProposalOutcomeUnknown)

_IS_RUNNING = peer_method("transaction.is_running", UInt64Value, BoolValue)
_ANSWER_S = 3.0


class RunningAttempts:
    """Tells a coordinator whether the node that began a step is still running it.

    Without it, the death of a node would hold back readers until its transactions time out.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._attempts: dict[int, None] = {}
        cluster.calls.serve(_IS_RUNNING, self._serve)

    @contextmanager
    def running(self, attempt: int) -> Iterator[None]:
        self._attempts[attempt] = None
        try:
            yield
        finally:
            del self._attempts[attempt]

    async def is_running(self, node_id: int, attempt: int) -> bool:
        """A node that does not answer counts as dead, which can only cause an abort."""
        request = UInt64Value(value=attempt)
        answer = await self._cluster.calls.try_ask(node_id, _IS_RUNNING, request, _ANSWER_S)
        return answer is not None and answer.value

    async def _serve(self, request: UInt64Value) -> BoolValue:
        return BoolValue(value=request.value in self._attempts)


@dataclass(eq=False, repr=False)
class CoordinatorDriver:
    """Serves one node. Each key belongs to one coordinator, so keys identify its work."""

    router: PartitionRouter
    access: CatalogAccess
    participants: Participants
    attempts: RunningAttempts
    counters: NodeCounters
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._probes = KeyedTasks(self.tasks, "transaction probe")
        self._proposing: Counter[str] = Counter()
        # By key and number. A future tells whether all participants know the decision.
        self._endings: dict[tuple[str, int], asyncio.Future[bool]] = {}
        self._exists = asyncio.Event()
        self.router.watch_catalog(self._catalog_changed)
        self._catalog_changed()
        self.tasks.start(self._run(), name="transaction coordinators")

    def is_changing(self, key: str) -> bool:
        """Returns whether a command for this row has been proposed but not applied."""
        return key in self._proposing

    async def propose(
        self, local: LocalReplica, command: own.CoordinatorCommand
    ) -> own.CoordinatorReply:
        """Raises the errors of `partition_router.propose`."""
        self._proposing[command.key] += 1
        try:
            reply = await propose(
                local, Coordinate(local.store.stamp(), command.SerializeToString())
            )
        finally:
            self._proposing[command.key] -= 1
            if not self._proposing[command.key]:
                del self._proposing[command.key]
        assert isinstance(reply, Coordinated), f"{reply}"
        assert isinstance(reply.result, own.CoordinatorReply), f"{reply}"
        self._count(local)
        return reply.result

    def _count(self, local: LocalReplica) -> None:
        """Only the leader counts, so that sums over the nodes are right."""
        counts = local.store.machine.coordinator.take_counts()
        counters = self.counters
        if local.store.leader_term:
            counters.transactions_begun += counts.pop("begun", 0)
            counters.transactions_committed += counts.pop("committed", 0)
            aborted = counters.aborted_transactions
            for reason, count in counts.items():
                aborted[reason] = aborted.get(reason, 0) + count

    def ending(self, local: LocalReplica, key: str) -> asyncio.Future[bool] | None:
        """Returns the progress of ending the row's transaction, which this starts if it is due."""
        table = local.store.machine.coordinator
        if table.due_ms.get(key) != 0:
            return None
        transaction = table.row(key).transaction
        if (ended := self._endings.get((key, transaction.number))) is None:
            ended = asyncio.get_running_loop().create_future()
            self.tasks.start(self._end(local, key, transaction, ended), name="end transaction")
            self._endings[key, transaction.number] = ended
        return ended

    async def _end(
        self,
        local: LocalReplica,
        key: str,
        transaction: own.CoordinatedTransaction,
        ended: asyncio.Future[bool],
    ) -> None:
        try:
            is_committed = await self._tell_participants(local, key, transaction)
            if is_committed is None:
                return
            # Waiters continue after the proposal below, so their next commands follow it in the
            # log. They need not wait for it, unless only the participant knew the outcome.
            if not transaction.is_delegated:
                ended.set_result(True)
            finish = own.FinishTransaction(number=transaction.number, is_committed=is_committed)
            with suppress(*_NOT_LED):
                await self.propose(local, own.CoordinatorCommand(key=key, finish=finish))
        finally:
            del self._endings[key, transaction.number]
            if not ended.done():
                ended.set_result(False)

    async def _tell_participants(
        self, local: LocalReplica, key: str, transaction: own.CoordinatedTransaction
    ) -> bool | None:
        """Returns whether any has committed, or None if another node has to continue."""
        ref = ref_of(key, transaction)
        commit = transaction.state == rows.COMMITTING
        group_ids = list(transaction.participants)
        catalog = self.router.catalog
        places: tuple[LogPlace, ...] = ()

        async def note(group_id: int) -> int:
            return await self.participants.note_decision(group_id, ref, places, Deadline(_MARKER_S))

        async def tell(group_id: int) -> bool:
            deadline = Deadline(_MARKER_S)
            return await self.participants.end(group_id, ref, deadline, commit=commit, after=places)

        # A standby commits nowhere until it has the decision everywhere.
        if commit and len(group_ids) > 1 and catalog.is_mirrored:
            if not all(map(catalog.place_of, group_ids)):
                await self.access.fresh(Deadline(_MARKER_S))
            places = log_places(catalog, ((group_id, 0) for group_id in group_ids))
            if (indexes := await self._ask_until_done(local, group_ids, note)) is None:
                return None
            places = log_places(catalog, indexes.items())
        answers = await self._ask_until_done(local, group_ids, tell)
        return None if answers is None else any(answers.values())

    async def _ask_until_done(
        self, local: LocalReplica, group_ids: list[int], ask: Callable[[int], Awaitable[R]]
    ) -> dict[int, R] | None:
        """Returns the answer of each partition, or None if another node has to continue."""
        answered: dict[int, R] = {}
        while self.router.led_here(local.group_id) is local:
            answers = await ask_all(group_ids, ask, comes_last=self.router.is_leaderless)
            for group_id, answer in zip(group_ids, answers, strict=True):
                if not isinstance(answer, RequestRefused):
                    answered[group_id] = answer
            if not (group_ids := [one for one in group_ids if one not in answered]):
                return answered
            await asyncio.sleep(RETRY_S)
        return None

    def _catalog_changed(self) -> None:
        if self.router.catalog.transactions_topic() is not None:
            self._exists.set()

    async def _run(self) -> None:
        await self._exists.wait()
        bucket = 0
        async for _ in every(TICK_S):
            topic = self.router.catalog.transactions_topic()
            bucket = (bucket + 1) % BUCKETS
            for group_id in topic.group_ids if topic else ():
                if (local := self.router.local(group_id)) is not None:
                    self._count(local)
                if (local := self.router.led_here(group_id)) is not None:
                    self._resume(local)
                    self._expire(local, bucket)

    def _resume(self, local: LocalReplica) -> None:
        table = local.store.machine.coordinator
        now_ms = local.store.stamp().log_time_ms if table.due_ms else 0
        for key, due_ms in table.due_ms.items():
            if not due_ms:
                self.ending(local, key)
            elif due_ms <= now_ms and not self.is_changing(key):
                # Every command for a row first aborts its transaction if that is late.
                check = own.CoordinatorCommand(key=key, await_outcome=own.AwaitOutcome())
                self.tasks.start(self._attempt(local, check), name="transaction timeout")
        for key, since_ms in table.running_ms.items():
            if now_ms - since_ms >= _PROBE_MS:
                self._probes.start(key, self._probe, local, key)

    async def _probe(self, local: LocalReplica, key: str) -> None:
        transaction = local.store.machine.coordinator.row(key).transaction
        attempt = transaction.running_attempt
        if not attempt or await self.attempts.is_running(transaction.running_node_id, attempt):
            await asyncio.sleep(_PROBE_MS / 1000)
            return
        abort = own.AbortOpenTransaction(
            number=transaction.number,
            running_attempt=attempt,
            cause=REASON_NO_LEADER,
            message=f"its step {transaction.steps} was interrupted",
        )
        await self._attempt(local, own.CoordinatorCommand(key=key, abort=abort))

    def _expire(self, local: LocalReplica, bucket: int) -> None:
        table = local.store.machine.coordinator
        if not (found := list(table.rows_in(bucket))) or self.is_changing(""):
            return
        stamp = local.store.stamp()
        now = table.circumstances("", stamp.log_time_ms, stamp.wall_time_ms)
        idle = (row.key for row in found if rows.is_idle(row, now))
        if keys := [key for key in idle if not serves_schedule(self.router.catalog, key)]:
            self.tasks.start(self._forget(local, keys), name="transaction expiry")

    async def _forget(self, local: LocalReplica, keys: list[str]) -> None:
        """Spares the sessions that pending schedules name, which a stale catalog may not show."""
        if spared := {key for key in keys if may_be_awaited(key)}:
            if await self.access.fresh(Deadline(_MARKER_S)):
                spared &= awaited_sessions(self.router.catalog)
            keys = [key for key in keys if key not in spared]
        if keys:
            await self._attempt(local, own.CoordinatorCommand(expire=own.ExpireRows(keys=keys)))

    async def _attempt(self, local: LocalReplica, command: own.CoordinatorCommand) -> None:
        """If the command is lost, it is due again at a later tick."""
        with suppress(*_NOT_LED):
            await self.propose(local, command)
            self.ending(local, command.key)
