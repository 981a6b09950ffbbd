"""Runs the steps of native transactions on the node that receives them.

A *step* is one Transact request, and its *participants* are the partitions that it changes.

The coordinator logs a step's participants and lets one attempt run it. That attempt writes to the
participants in parallel, and reports the result. If one log entry holds the whole transaction, the
commit is *delegated* to that entry, and the coordinator learns the outcome afterwards. If nobody
will ask for the outcome, the coordinator is left out (buffered.py).

Queues in a node's memory are not participants. Their *transient* copies are prepared before the
writes, and released when the outcome is known (transient_copies.py).
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from cluster.tasks import TaskGroup
from node.base.background.timing import QUICK_RETRY_S, retry, wait_at_most
from node.base.counters import NodeCounters
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.base.rpc.fan_out import ask_all
from node.log.events.unroutable import UnroutableMessages
from node.log.produce.budget import Budget
from node.log.produce.group_requests import GroupRequests
from node.log.produce.send_queues import draining, no_room
from node.log.produce.service import ProduceService
from node.messaging.routing.refusals import MayName, name_none
from node.messaging.routing.submission import RoutedMessage
from node.messaging.transactions.coordinators import Caller, Coordinators
from node.messaging.transactions.driver import RunningAttempts
from node.messaging.transactions.participants import Participants, ref_of
from node.messaging.transactions.planner import StepPlanner
from node.messaging.transactions.shared_copies import SharedCopies
from node.messaging.transactions.single_entry import SingleEntryCommits
from node.messaging.transactions.transient_copies import TransientCopies
from node.messaging.transactions.work import PartitionWork, PlannedBatch, StepWork
from node.partition.commands import TransactionRef
from node.partition.coordinator import rows
from node.store.metadata.objects.schedule_sessions import may_be_awaited
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import transactions_pb2 as own
from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import transactions_pb2 as pb

TIMEOUT_MS = 60_000
TIMEOUT_MS_MIN = 1_000
TIMEOUT_MS_MAX = 3_600_000
# The limits of the steps that one node runs at a time.
RUNNING_BYTES_MAX = 256 << 20
RUNNING_STEPS_MAX = 10_000
_DELETED = ("TOPIC_NOT_FOUND", "TOPIC_REPLACED")
_BATCH_NUMBER_BITS = 32  # A batch's number has its step above these bits.


@dataclass(slots=True)
class _Attempt:
    """The state of one attempt to run a step."""

    command: own.CoordinatorCommand  # its BeginStep
    ref: TransactionRef
    deadline: Deadline
    batch_numbers: Iterator[int]  # unique within the transaction
    stale: list[PlannedBatch] = field(default_factory=list)  # Their topics have gained partitions.
    has_committed: bool = False  # by a delegated commit
    failure: RequestRefused | None = None


@dataclass(eq=False)
class StepRunner:
    """Serves one node. A step continues when its caller leaves, so that a repeat finds it done."""

    router: PartitionRouter
    coordinators: Coordinators
    participants: Participants
    single_entry: SingleEntryCommits
    attempts: RunningAttempts
    planner: StepPlanner
    produce: ProduceService
    groups: GroupRequests
    transient: TransientCopies
    unroutable: UnroutableMessages
    counters: NodeCounters
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._budget = Budget(bytes_max=RUNNING_BYTES_MAX, requests_max=RUNNING_STEPS_MAX)
        self._is_stopping = False

    async def transact(
        self,
        caller: Caller,
        step: pb.TransactRequest,
        messages: Sequence[RoutedMessage],
        deadline: Deadline,
        *,
        drops_deleted: bool = False,
        may_name: MayName = name_none,
        planned: Sequence[PlannedBatch] = (),
    ) -> pb.TransactResponse:
        """Runs a valid and authorized step; `StepPlanner.plan` explains the arguments. Raises
        RequestRefused as Transact describes."""
        command = self._command(caller, step)
        if step.end == pb.TRANSACTION_END_ABORT:
            command.abort.message = "its client aborted it"
            return _response((await self.coordinators.ask(command, deadline)).transaction)
        work = await self.accept(
            step,
            messages,
            deadline,
            drops_deleted=drops_deleted,
            may_name=may_name,
            planned=planned,
        )
        self._describe_step(command, step, work, fits_entry=self.single_entry.fits(work))
        task = self.tasks.start(self._run(command, work, deadline), name="transaction step")
        return _response(await self.result_of(task, work, deadline, retriable=True))

    async def accept(
        self,
        step: pb.TransactRequest,
        messages: Sequence[RoutedMessage],
        deadline: Deadline,
        *,
        drops_deleted: bool,
        may_name: MayName,
        planned: Sequence[PlannedBatch],
    ) -> StepWork:
        """Plans and admits a step, whose task the caller must pass to `result_of` at once."""
        work = await self.planner.plan(
            step, messages, deadline, drops_deleted=drops_deleted, may_name=may_name
        )
        for batch in planned:
            work.add(batch)
        self.admit(work)
        self._count_routed(messages)
        return work

    async def result_of[T](
        self,
        task: asyncio.Task[T | errors.Error],
        work: StepWork,
        deadline: Deadline,
        *,
        retriable: bool,
    ) -> T:
        """Counts the work as running until its task ends, and returns the result or raises the
        error. After the deadline it raises OUTCOME_UNKNOWN, which may be `retriable`."""
        size = work.held_bytes
        self._budget.take(size)
        task.add_done_callback(lambda _task: self._budget.give(size))
        await asyncio.wait([task], timeout=deadline.left_s() + 0.005)
        if not task.done() or task.cancelled():
            raise RequestRefused(
                "OUTCOME_UNKNOWN", "the step is not complete yet", retriable=retriable
            )
        result = task.result()
        if isinstance(result, errors.Error):
            raise RequestRefused.from_error(result)
        return result

    async def attempt(
        self,
        caller: Caller,
        step: pb.TransactRequest,
        work: StepWork,
        deadline: Deadline,
        *,
        fits_entry: bool,
    ) -> pb.TransactResponse:
        """Works like `transact` for accepted work, in the caller's own task."""
        command = self._command(caller, step)
        self._describe_step(command, step, work, fits_entry=fits_entry)
        result = await self._run(command, work, deadline)
        if isinstance(result, errors.Error):
            raise RequestRefused.from_error(result)
        return _response(result)

    def _command(self, caller: Caller, step: pb.TransactRequest) -> own.CoordinatorCommand:
        """Returns a command of a new attempt, which names the step's transaction."""
        command = self.coordinators.command(caller)
        command.client.number = step.number
        if step.HasField("producer"):
            command.client.producer.producer_id = step.producer.producer_id
            command.client.producer.epoch = step.producer.epoch
        return command

    def _describe_step(
        self,
        command: own.CoordinatorCommand,
        step: pb.TransactRequest,
        work: StepWork,
        *,
        fits_entry: bool,
    ) -> None:
        """Makes the command the BeginStep of this work."""
        commits = step.end == pb.TRANSACTION_END_COMMIT
        # A backup reads schedules from the catalog, so even one command must wait for its hold.
        has_schedules = may_be_awaited(command.key)
        command.always_obeys_holds = has_schedules
        may_delegate = commits and not step.step and not has_schedules
        begin = own.BeginStep(
            step=step.step,
            timeout_ms=step.timeout_ms or TIMEOUT_MS,
            participants=work.partitions,
            step_bytes=work.size,
            commits=commits,
            is_empty=not (work.partitions or work.transient),
            is_delegated=may_delegate and (fits_entry or work.is_one_command),
            node_id=self.router.node_id,
            inputs=work.input_groups,
        )
        command.begin_step.CopyFrom(begin)

    async def stop(self, *, within_s: float) -> None:
        """Accepts no more steps, and lets the running ones finish."""
        self._is_stopping = True
        await wait_at_most(within_s, self._budget.empty())

    def admit(self, work: StepWork) -> None:
        """Raises RequestRefused unless the node can run the work now."""
        if self._is_stopping:
            raise draining()
        if not self._budget.fits(work.held_bytes):
            raise no_room("this node runs as many steps of transactions as it may")
        self.transient.check_room(work.transient)

    def _count_routed(self, messages: Sequence[RoutedMessage]) -> None:
        for route, _, _ in messages:
            if not route.is_routed:
                if not route.has_subscribers:
                    self.unroutable.at_exchange(route.exchange, route.key)
            elif (
                not route.transient_queues
            ):  # A message for an exclusive queue counts when it is sent.
                self.counters.routed_messages += 1

    async def _run(
        self, command: own.CoordinatorCommand, work: StepWork, deadline: Deadline
    ) -> own.CoordinatedTransaction | errors.Error:
        """Runs the step if the coordinator lets this attempt, or else returns the known outcome."""
        try:
            with self.attempts.running(command.attempt):
                reply = await self.coordinators.ask(command, deadline)
                if reply.verdict == rows.RUN:
                    patience = Deadline(max(HOLD_S, deadline.left_s()))
                    return await self._execute(command, reply.transaction, work, patience)
            await self._release_transient(command, reply.transaction)
            return _result(reply.transaction)
        except Exception as error:  # The caller may have left, and `refused_of` logs any bug.
            return refused_of(error).error

    async def _execute(
        self,
        command: own.CoordinatorCommand,
        transaction: own.CoordinatedTransaction,
        work: StepWork,
        deadline: Deadline,
    ) -> own.CoordinatedTransaction | errors.Error:
        """Writes the step's work, and reports its success or failure to the coordinator."""
        numbers = itertools.count(command.begin_step.step << _BATCH_NUMBER_BITS)
        attempt = _Attempt(command, ref_of(command.key, transaction), deadline, numbers)
        try:
            await self.transient.prepare(command, work.transient, deadline)
            if command.begin_step.is_delegated and not work.is_one_command:
                await self._write_entry(attempt, work)
            if not attempt.has_committed:
                await self._write_all(attempt, work)
        except Exception as error:
            attempt.failure = attempt.failure or refused_of(error)
        report = own.CoordinatorCommand(
            key=command.key,
            attempt=command.attempt,
            client=command.client,
            always_obeys_holds=command.always_obeys_holds,
        )
        try:
            if attempt.has_committed:
                report.finish.number = transaction.number
                report.finish.is_committed = True
                self.tasks.start(self._report_commit(report), name="report commit")
                transaction.state = rows.COMMITTED
            else:
                if attempt.failure is None:
                    report.complete_step.commits = command.begin_step.commits
                else:
                    report.abort.cause = _cause(attempt.failure.error)
                    report.abort.message = attempt.failure.error.message
                # A backup can delay a commit. Giving up would abort it before its timeout.
                timeout_s = command.begin_step.timeout_ms / 1000
                outcome = await self._report(report, Deadline(HOLD_S + timeout_s))
                transaction.state = outcome.state
                transaction.abort_cause = outcome.abort_cause
                transaction.abort_message = outcome.abort_message
            await self._release_transient(command, transaction)
        finally:
            self.transient.watch(command)
        return _result(transaction, attempt.failure)

    async def _release_transient(
        self, command: own.CoordinatorCommand, transaction: own.CoordinatedTransaction
    ) -> None:
        if transaction.state != rows.OPEN:
            is_committed = transaction.state in rows.COMMITS
            await self.transient.release(command, is_committed=is_committed)

    async def _report(
        self, report: own.CoordinatorCommand, deadline: Deadline
    ) -> own.CoordinatedTransaction:
        """Sends a report, with retries. The step has had effects, so it fails only with
        OUTCOME_UNKNOWN."""
        ask = partial(self.coordinators.ask, report, deadline)
        try:
            reply = await retry(
                ask, deadline, on=RequestRefused, when=_is_retriable, pause_s=QUICK_RETRY_S
            )
        except RequestRefused as refused:
            error = refused.error
            raise RequestRefused(
                "OUTCOME_UNKNOWN", error.message, retriable=error.retriable
            ) from None
        return reply.transaction

    async def _report_commit(self, report: own.CoordinatorCommand) -> None:
        """Reports a delegated commit. If that fails, the coordinator asks the participant."""
        with suppress(RequestRefused):
            await self._report(report, Deadline(HOLD_S))

    async def _write_entry(self, attempt: _Attempt, work: StepWork) -> None:
        """Tries a delegated commit of several commands. If that is refused, they will be written
        separately, so none of them may commit."""
        attempt.has_committed = await self.single_entry.commit(attempt.ref, work, attempt.deadline)
        attempt.command.begin_step.is_delegated = attempt.has_committed

    async def _write_all(self, attempt: _Attempt, work: StepWork) -> None:
        """Writes to all participants. If a topic has gained partitions meanwhile, it divides the
        refused batches again, tells the coordinator the new participants, and repeats."""

        async def write(phase: dict[int, PartitionWork], group_id: int) -> None:
            try:
                await self._write(attempt, group_id, phase[group_id])
            except RequestRefused as refused:
                # The others now stop early, and their errors would hide this one.
                attempt.failure = attempt.failure or refused

        shared = SharedCopies(self.groups, attempt.ref, attempt.batch_numbers, attempt.deadline)
        while True:
            for phase in work.phases():
                if len(phase) > 1 and attempt.failure is None:
                    await shared.write(phase)
                await ask_all(
                    list(phase), partial(write, phase), comes_last=self.router.is_leaderless
                )
            if attempt.failure is not None or not attempt.stale:
                return
            work = await self.planner.replan(attempt.stale, attempt.deadline)
            attempt.stale = []
            begin = attempt.command.begin_step
            begin.participants[:] = work.partitions
            begin.is_delegated = False
            reply = await self.coordinators.ask(attempt.command, attempt.deadline)
            if reply.verdict != rows.RUN:
                return  # The transaction has been aborted, as the report will find.

    async def _write(self, attempt: _Attempt, group_id: int, work: PartitionWork) -> None:
        """Writes one participant's acks and positions, and then its batches. It skips a routed
        copy whose queue has been deleted, and stops once any participant has failed."""
        commits = attempt.command.begin_step.is_delegated
        for acks, positions in work.inputs():
            if attempt.failure is not None:
                return
            await self.participants.stage(
                group_id, attempt.ref, acks, positions, attempt.deadline, commits=commits
            )
            attempt.has_committed = commits
        for batch in work.batches:
            if attempt.failure is not None:
                return
            try:
                await self._append(attempt, batch, commits=commits)
            except RequestRefused as refused:
                if refused.reason == "STALE_PARTITIONS" and batch.is_keyed:
                    attempt.stale.append(batch)
                elif not (batch.is_copy and refused.reason in _DELETED):
                    raise
            else:
                attempt.has_committed = commits

    async def _append(self, attempt: _Attempt, batch: PlannedBatch, *, commits: bool) -> None:
        if batch.write is not None:
            await batch.write(attempt.ref, next(attempt.batch_numbers), attempt.deadline, commits)
            return
        await self.produce.append_transactional(
            batch.topic,
            batch.partition,
            batch.data,
            attempt.ref,
            next(attempt.batch_numbers),
            attempt.deadline,
            partition_epoch=batch.partition_epoch,
            commits=commits,
        )


def _cause(error: errors.Error) -> errors.Reason:
    """Returns the cause of an abort. It is never OUTCOME_UNKNOWN, since the outcome is known."""
    return (
        errors.REASON_NO_LEADER if error.reason == errors.REASON_OUTCOME_UNKNOWN else error.reason
    )


def _result(
    transaction: own.CoordinatedTransaction, failure: RequestRefused | None = None
) -> own.CoordinatedTransaction | errors.Error:
    if transaction.state not in rows.ABORTS:
        return transaction
    error = RequestRefused("TRANSACTION_ABORTED", rows.aborted(transaction).message).error
    error.cause = transaction.abort_cause
    if failure is not None and failure.error.HasField("limit"):
        error.limit.CopyFrom(failure.error.limit)
    return error


async def commit_with_retries[T](
    attempt: Callable[[], Awaitable[T]], deadline: Deadline, pause_s: float
) -> T:
    """Repeats a step that holds a whole transaction. Raises RequestRefused, with OUTCOME_UNKNOWN
    if any attempt may have committed."""
    is_in_doubt = False

    def may_retry(refused: RequestRefused) -> bool:
        nonlocal is_in_doubt
        is_in_doubt |= not refused.error.outcome_known
        is_final = refused.reason in ("TRANSACTION_ABORTED", "NODE_DRAINING")
        return refused.error.retriable and not is_final

    try:
        return await retry(attempt, deadline, on=RequestRefused, when=may_retry, pause_s=pause_s)
    except RequestRefused as refused:
        if is_in_doubt and refused.reason != "TRANSACTION_ABORTED":
            raise RequestRefused("OUTCOME_UNKNOWN", refused.error.message) from None
        raise


def _is_retriable(refused: RequestRefused) -> bool:
    return refused.error.retriable


def _response(transaction: own.CoordinatedTransaction) -> pb.TransactResponse:
    name = rows.transaction_id(transaction.producer_id, transaction.number)
    return pb.TransactResponse(state=transaction.state, transaction_id=name)
