"""Aborts the transactions that are open in a partition but unknown to the coordinators.

A forced recovery can lose a coordinator's row or a participant's marker. The transaction would then
hold back the partition's readers for ever.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from node.base.background.timing import every
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.transactions.inspection import TransactionInspector
from node.messaging.transactions.participants import Participants
from node.partition.commands import TransactionRef
from node.partition.coordinator.rows import transaction_id
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import transactions_pb2 as own

logger = logging.getLogger(__name__)

SWEEP_EVERY_S = 15.0


class OrphanSweeper:
    """Checks the transactions that have stayed open from one sweep to the next.

    A coordinator logs a transaction before any partition opens it, and keeps it until all have
    ended it. If one is missing from a later read, aborting it is either necessary or void.
    """

    def __init__(
        self, router: PartitionRouter, inspector: TransactionInspector, participants: Participants
    ) -> None:
        self._router = router
        self._inspector = inspector
        self._participants = participants

    async def run(self) -> None:
        earlier: dict[tuple[int, TransactionRef], None] = {}
        async for _ in every(SWEEP_EVERY_S):
            present = {
                (local.group_id, one.ref): None
                for local in self._router.led()
                for one in local.store.machine.transactions.open.values()
                if not self._router.catalog.is_filled(local.topic)
            }
            if old := [one for one in present if one in earlier]:
                with suppress(RequestRefused):
                    await self._sweep(old)
            earlier = present

    async def _sweep(self, old: list[tuple[int, TransactionRef]]) -> None:
        found, missing = await self._inspector.find(own.FindRowsRequest(), Deadline(HOLD_S))
        if missing:
            return
        known = {(one.row.transaction.producer_id, one.row.transaction.number) for one in found}
        for group_id, ref in old:
            local = self._router.led_here(group_id)
            is_open = local is not None and local.store.machine.transactions.get(ref) is not None
            if is_open and (ref.producer_id, ref.number) not in known:
                name = transaction_id(ref.producer_id, ref.number)
                logger.warning("group %d: aborting %s, which no coordinator knows", group_id, name)
                await self._participants.end(group_id, ref, Deadline(HOLD_S), commit=False)
