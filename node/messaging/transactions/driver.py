"""Does the background work of the transaction coordinators that this node leads.

A coordinator has a *row*, named by a *key*, for each transactional id or session. The driver sends
each decision to the *participants*, the partitions that the transaction has changed. It also aborts
late and abandoned transactions, and removes idle rows.
A transaction is *delegated* if one log entry commits it in all its participants. The coordinator
then learns the outcome from them.

Nothing here is stored, so a new leader continues wherever its predecessor stopped.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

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
from node.store.replica import codec
from node.store.replica.local import LocalReplica
from node.v1 import transactions_pb2 as own
from quorumq.v1.errors_pb2 import REASON_NO_LEADER

TICK_S = 0.25
_REQUEST_TIMEOUT_S = 3.0
_PROBE_MS = 1_000  # A step is checked when it has run this long, and then at this interval.
_LEADERSHIP_ERRORS = (RaftRefused, ProposalLost, ProposalOutcomeUnknown)

_IS_RUNNING = peer_method("transaction.is_running", UInt64Value, BoolValue)
_PROBE_TIMEOUT_S = 3.0


class RunningAttempts:
    """Tells a coordinator whether a node is still running its attempt at a step (steps.py).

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
        """Asks the node. If it does not answer it counts as dead, which can only cause an abort."""
        request = UInt64Value(value=attempt)
        answer = await self._cluster.calls.try_ask(node_id, _IS_RUNNING, request, _PROBE_TIMEOUT_S)
        return answer is not None and answer.value

    async def _serve(self, request: UInt64Value) -> BoolValue:
        return BoolValue(value=request.value in self._attempts)


@dataclass(eq=False, repr=False)
class CoordinatorDriver:
    """Drives all coordinators that one node leads. A key is unique across them."""

    router: PartitionRouter
    access: CatalogAccess
    participants: Participants
    attempts: RunningAttempts
    counters: NodeCounters
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._probes = KeyedTasks(self.tasks, "transaction probe")
        self._proposing: Counter[str] = Counter()  # the commands in flight, by key
        # By key and number. A future tells whether all participants know the decision.
        self._endings: dict[tuple[str, int], asyncio.Future[bool]] = {}
        # Set once the coordinators' topic exists.
        self._exists = asyncio.Event()
        self.router.watch_catalog(self._catalog_changed)
        self._catalog_changed()
        self.tasks.start(self._run(), name="transaction coordinators")

    def is_changing(self, key: str) -> bool:
        """Returns whether a command for this row has been proposed or deferred, but not applied."""
        return key in self._proposing

    async def propose(
        self, local: LocalReplica, command: own.CoordinatorCommand
    ) -> own.CoordinatorReply:
        """Logs a command and returns its reply. Raises the errors of `partition_router.propose`."""
        with self._changing(command.key):
            reply = await propose(local, _stamped(local, command))
        assert isinstance(reply, Coordinated), f"{reply}"
        assert isinstance(reply.result, own.CoordinatorReply), f"{reply}"
        self._update_counters(local)
        return reply.result

    @contextmanager
    def _changing(self, key: str) -> Iterator[None]:
        self._proposing[key] += 1
        try:
            yield
        finally:
            self._proposing[key] -= 1
            if not self._proposing[key]:
                del self._proposing[key]

    async def _propose_deferred(self, local: LocalReplica, command: own.CoordinatorCommand) -> None:
        """Logs a command when the node has to flush anyway, and at the latest ahead of the
        coordinator's next command or read. If it is lost, it is due again at a later tick."""
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def end(proposal: asyncio.Future[object] | None = None) -> None:
            if proposal is not None:
                proposal.exception()  # Retrieving it prevents asyncio's warning.
            if not ended.done():
                ended.set_result(None)

        def propose_now() -> None:
            if ended.done() or self.router.led_here(local.group_id) is not local:
                end()
                return
            data = codec.encode(_stamped(local, command))
            try:
                local.group.propose(data, expected_term=local.group.term).add_done_callback(end)
            except RaftRefused:
                end()

        with self._changing(command.key):
            local.raft.defer(propose_now, ended)
            await ended

    def _update_counters(self, local: LocalReplica) -> None:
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
        """Starts to tell the participants of a decided transaction, unless that is under way.
        Returns its future in `_endings`, or None if the row has no such transaction."""
        table = local.store.machine.coordinator
        if table.due_ms.get(key) != 0:  # A decided transaction is due at once.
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
            finish = own.FinishTransaction(number=transaction.number, is_committed=is_committed)
            command = own.CoordinatorCommand(key=key, finish=finish)
            if transaction.is_delegated:  # Waiters learn the outcome from the row.
                with suppress(*_LEADERSHIP_ERRORS):
                    await self.propose(local, command)
            else:
                ended.set_result(True)  # The waiters' next commands follow this one in the log.
                await self._propose_deferred(local, command)
        finally:
            del self._endings[key, transaction.number]
            if not ended.done():
                ended.set_result(False)

    async def _tell_participants(
        self, local: LocalReplica, key: str, transaction: own.CoordinatedTransaction
    ) -> bool | None:
        """Returns whether any participant has committed, or None if this node no longer leads.

        In a mirrored cluster, a commit in several partitions takes two rounds. `note` logs the
        decision in each of them. `tell` then ends the transaction, and passes the positions of
        those entries, the `places`, for which a standby waits.
        """
        ref = ref_of(key, transaction)
        commit = transaction.state == rows.COMMITTING
        group_ids = list(transaction.participants)
        catalog = self.router.catalog
        places: tuple[LogPlace, ...] = ()

        async def note(group_id: int) -> int:
            return await self.participants.note_decision(
                group_id, ref, places, self.router.write_deadline(_REQUEST_TIMEOUT_S)
            )

        async def tell(group_id: int) -> bool:
            deadline = self.router.write_deadline(_REQUEST_TIMEOUT_S)
            return await self.participants.end(group_id, ref, deadline, commit=commit, after=places)

        # A standby commits nowhere until it has the decision everywhere.
        if commit and len(group_ids) > 1 and catalog.is_mirrored:
            if not all(map(catalog.place_of, group_ids)):
                await self.access.fresh(Deadline(_REQUEST_TIMEOUT_S))
            places = log_places(catalog, ((group_id, 0) for group_id in group_ids))
            if (indexes := await self._ask_until_done(local, group_ids, note)) is None:
                return None
            places = log_places(catalog, indexes.items())
        answers = await self._ask_until_done(local, group_ids, tell)
        return None if answers is None else any(answers.values())

    async def _ask_until_done[R](
        self, local: LocalReplica, group_ids: list[int], ask: Callable[[int], Awaitable[R]]
    ) -> dict[int, R] | None:
        """Returns the answer of each partition, or None if another node has to continue."""
        answered: dict[int, R] = {}
        while self.router.led_here(local.group_id) is local:
            answers = await ask_all(group_ids, ask, comes_last=self.router.is_leaderless)
            for group_id, answer in zip(group_ids, answers, strict=True):
                if not isinstance(answer, RequestRefused):
                    answered[group_id] = answer
            group_ids = [group_id for group_id in group_ids if group_id not in answered]
            if not group_ids:
                return answered
            await asyncio.sleep(RETRY_S)
        return None

    def _catalog_changed(self) -> None:
        if self.router.catalog.transactions_topic() is not None:
            self._exists.set()

    async def _run(self) -> None:
        """Each tick starts all due work, but searches only one bucket of rows for idle ones."""
        await self._exists.wait()
        bucket = 0
        async for _ in every(TICK_S):
            topic = self.router.catalog.transactions_topic()
            bucket = (bucket + 1) % BUCKETS
            for group_id in topic.group_ids if topic else ():
                if (local := self.router.local(group_id)) is not None:
                    self._update_counters(local)
                if (local := self.router.led_here(group_id)) is not None:
                    self._start_due_work(local)
                    self._expire_idle_rows(local, bucket)

    def _start_due_work(self, local: LocalReplica) -> None:
        table = local.store.machine.coordinator
        now_ms = local.store.stamp().log_time_ms if table.due_ms else 0
        for key, due_ms in table.due_ms.items():
            if not due_ms:
                self.ending(local, key)
            elif due_ms <= now_ms and not self.is_changing(key):
                # Every command for a row first aborts its transaction if that is late.
                check = own.CoordinatorCommand(key=key, await_outcome=own.AwaitOutcome())
                self.tasks.start(self._try_propose(local, check), name="transaction timeout")
        for key, since_ms in table.running_ms.items():
            if now_ms - since_ms >= _PROBE_MS:
                self._probes.start(key, self._probe, local, key)

    async def _probe(self, local: LocalReplica, key: str) -> None:
        """Aborts the row's transaction if the attempt that ran its current step is gone."""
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
        await self._try_propose(local, own.CoordinatorCommand(key=key, abort=abort))

    def _expire_idle_rows(self, local: LocalReplica, bucket: int) -> None:
        table = local.store.machine.coordinator
        candidates = list(table.rows_in(bucket))
        if not candidates or self.is_changing(""):  # The command that expires rows has no key.
            return
        stamp = local.store.stamp()
        now = table.circumstances("", stamp.log_time_ms, stamp.wall_time_ms)
        idle = (row.key for row in candidates if rows.is_idle(row, now))
        if keys := [key for key in idle if not serves_schedule(self.router.catalog, key)]:
            self.tasks.start(self._delete_rows(local, keys), name="transaction expiry")

    async def _delete_rows(self, local: LocalReplica, keys: list[str]) -> None:
        """Deletes idle rows, except for the sessions whose outcome a pending schedule awaits. A
        stale catalog may not show those."""
        if spared := {key for key in keys if may_be_awaited(key)}:
            if await self.access.fresh(Deadline(_REQUEST_TIMEOUT_S)):
                spared &= awaited_sessions(self.router.catalog)
            keys = [key for key in keys if key not in spared]
        if keys:
            await self._try_propose(local, own.CoordinatorCommand(expire=own.ExpireRows(keys=keys)))

    async def _try_propose(self, local: LocalReplica, command: own.CoordinatorCommand) -> None:
        """If the command is lost, it is due again at a later tick."""
        with suppress(*_LEADERSHIP_ERRORS):
            await self.propose(local, command)
            self.ending(local, command.key)


def _stamped(local: LocalReplica, command: own.CoordinatorCommand) -> Coordinate:
    return Coordinate(local.store.stamp(), command.SerializeToString())
