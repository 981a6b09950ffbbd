"""Makes the creation of schedules part of a transaction that an adapter has buffered.

Schedules are catalog rows, which a transaction cannot write. They are therefore stored as pending
before the commit, and activated or deleted once its outcome is known. If this node fails or does
not learn the outcome, the schedule timer asks the transaction's coordinator and does that instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from node.api.access.admission import ApiCall
from node.api.context import RequestContext
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.messaging.schedules.directory import Schedule
from node.messaging.schedules.pending import PENDING_MS_MAX
from node.messaging.schedules.service import ScheduleService
from quorumq.v1.schedules_pb2 import CreateScheduleRequest

# Runs an idempotent call, and retries it with a new context while the cluster is unavailable.
Retrier = Callable[[Callable[[RequestContext], Awaitable[Schedule]]], Awaitable[Schedule]]


class PendingSchedules:
    """Stores the schedules of one transaction as pending, and then activates or deletes them."""

    def __init__(
        self, service: ScheduleService, create: ApiCall[CreateScheduleRequest, Schedule]
    ) -> None:
        self._service = service
        self._create = create
        self._stored: list[Schedule] = []

    @asynccontextmanager
    async def committing(
        self, requests: Sequence[CreateScheduleRequest], retry: Retrier
    ) -> AsyncIterator[None]:
        """Wraps the commit. Raises RequestRefused on entry if a schedule cannot be stored."""
        try:
            await self._store_all(requests, retry)
            yield
        except RequestRefused as refused:
            if refused.error.outcome_known:
                await self._conclude(is_committed=False)
            raise
        await self._conclude(is_committed=True)

    async def _store_all(self, requests: Sequence[CreateScheduleRequest], retry: Retrier) -> None:
        deadline = Deadline(PENDING_MS_MAX / 1000)
        failures: list[RequestRefused] = []

        async def store(request: CreateScheduleRequest) -> None:
            try:
                if not failures and deadline.left_s():
                    self._stored.append(await retry(partial(self._create, request)))
            except RequestRefused as refused:
                failures.append(refused)

        await ask_all(requests, store)
        if failures and failures[0].error.outcome_known:
            raise failures[0]
        # A pending schedule has no effect without the commit, so the outcome is a certain abort.
        if failures or not deadline.left_s():
            why = failures[0].error.message if failures else "it took too long"
            raise RequestRefused("TRANSACTION_ABORTED", f"a schedule was not stored: {why}")

    async def _conclude(self, *, is_committed: bool) -> None:
        """Activates or deletes the schedules. The timer handles those for which this fails."""
        deadline = Deadline(HOLD_S)

        async def conclude(schedule: Schedule) -> None:
            if schedule.is_pending and deadline.left_s():
                await self._service.conclude(schedule, deadline, is_committed=is_committed)

        await ask_all(self._stored, conclude)
