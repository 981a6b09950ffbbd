"""Delays commits, so that a backup captures every transaction either whole or still open."""

from __future__ import annotations

import asyncio

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, check_within
from node.base.rpc.fan_out import ask_each
from node.messaging.transactions.coordinators import Coordinators
from node.messaging.transactions.inspection import TransactionInspector
from node.partition.coordinator import rows
from node.store.metadata.catalog_access import CatalogAccess
from node.v1 import transactions_pb2 as own

HOLD_MS_MAX = 30_000
_POLL_S = 0.02


class CommitHolds:
    """Sets and releases holds. A hold is in the logs of the coordinators and of the shared groups,
    which also decide commits. It therefore survives a failover. It expires unless it is released.

    `holder` identifies it by a random number of 1 to 2^64-1. The methods raise RequestRefused.
    """

    def __init__(
        self, coordinators: Coordinators, inspector: TransactionInspector, access: CatalogAccess
    ) -> None:
        self._access = access
        self._coordinators = coordinators
        self._inspector = inspector

    async def hold(self, holder: int, duration_ms: int, deadline: Deadline) -> bool:
        """Holds new commits, and waits for those in progress to reach all their partitions. Returns
        whether there were any groups to hold, which `release` needs as `was_held`."""
        check_within("duration_ms", duration_ms, 1, HOLD_MS_MAX)
        if not await self._tell_all(holder, duration_ms, deadline):
            return False
        while True:
            unfinished, errors = await self._inspector.find(own.FindRowsRequest(), deadline)
            if errors:
                raise errors[0]
            if all(one.row.transaction.state != rows.COMMITTING for one in unfinished):
                return True
            if not deadline.left_s():
                raise RequestRefused("NO_LEADER", "a commit waits for an unavailable partition")
            await asyncio.sleep(_POLL_S)

    async def release(self, holder: int, deadline: Deadline, *, was_held: bool) -> None:
        """Ends a hold. Raises OPERATION_CONFLICT unless it has certainly lasted until now."""
        if was_held:
            await self._tell_all(holder, 0, deadline)
        elif await self._deciding_groups(deadline):
            raise RequestRefused("OPERATION_CONFLICT", "the first transaction has begun meanwhile")

    async def _tell_all(self, holder: int, duration_ms: int, deadline: Deadline) -> bool:
        hold = own.HoldCommits(duration_ms=duration_ms)
        command = own.CoordinatorCommand(attempt=holder, hold=hold)
        group_ids = await self._deciding_groups(deadline)
        await ask_each(group_ids, lambda one: self._coordinators.ask(command, deadline, one))
        return bool(group_ids)

    async def _deciding_groups(self, deadline: Deadline) -> tuple[int, ...]:
        """Returns all Raft groups that can commit a transaction of several partitions. One that is
        created during a hold lacks it, and so fails the release."""
        await self._access.current(deadline)
        catalog = self._access.catalog
        topics = [catalog.transactions_topic(), catalog.shared_groups()]
        return tuple(group_id for topic in topics if topic for group_id in topic.group_ids)
