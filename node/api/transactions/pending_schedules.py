"""Makes the creation of schedules part of a transaction that an adapter has buffered."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from node.api.context import RequestContext
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.messaging.schedules.directory import Schedule
from node.messaging.schedules.pending import PENDING_MS_MAX
from node.messaging.schedules.service import ScheduleService
from quorumq.v1.schedules_pb2 import CreateScheduleRequest

# Makes an idempotent call with a new context, and may repeat it.
Calling = Callable[[Callable[[RequestContext], Awaitable[object]]], Awaitable[object]]


class PendingSchedules:
    """Serves one transaction. `create` stores a pending schedule and appends it to `created`."""

    def __init__(
        self,
        service: ScheduleService,
        create: Callable[[CreateScheduleRequest, RequestContext], Awaitable[object]],
        created: list[Schedule],
    ) -> None:
        self._service = service
        self._create = create
        self._created = created

    @asynccontextmanager
    async def committing(
        self, requests: Sequence[CreateScheduleRequest], calling: Calling
    ) -> AsyncIterator[None]:
        """Surrounds the commit. Raises RequestRefused before it if a schedule cannot be stored."""
        try:
            await self._store_all(requests, calling)
            yield
        except RequestRefused as refused:
            if refused.error.outcome_known:
                await self._conclude(is_committed=False)
            raise
        await self._conclude(is_committed=True)

    async def _store_all(self, requests: Sequence[CreateScheduleRequest], calling: Calling) -> None:
        deadline = Deadline(PENDING_MS_MAX / 1000)
        failures: list[RequestRefused] = []

        async def store(request: CreateScheduleRequest) -> None:
            try:
                if not failures and deadline.left_s():
                    await calling(partial(self._create, request))
            except RequestRefused as refused:
                failures.append(refused)

        await ask_all(requests, store)
        if failures and failures[0].error.outcome_known:
            raise failures[0]
        # Whatever has been stored, it cannot take effect without the commit.
        if failures or not deadline.left_s():
            why = failures[0].error.message if failures else "it took too long"
            raise RequestRefused("TRANSACTION_ABORTED", f"a schedule was not stored: {why}")

    async def _conclude(self, *, is_committed: bool) -> None:
        """Failures are ignored, because the timer concludes the schedules that remain pending."""
        deadline = Deadline(HOLD_S)

        async def conclude(schedule: Schedule) -> None:
            if deadline.left_s():
                await self._service.conclude(schedule, deadline, is_committed=is_committed)

        await ask_all(self._created, conclude)
