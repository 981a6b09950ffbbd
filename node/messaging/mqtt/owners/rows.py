"""Replicates the state of a client id coordinator (coordinator.py) as rows of its partition.

A row has a key and a number: a client id and an epoch for a claim, or LEASES and a lease id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, RaftRefused
from cluster.tasks import TaskGroup
from node.base.background.timing import QUICK_RETRY_S
from node.base.rpc.errors import RequestRefused
from node.store.metadata.fenced_rows import FencedRowWriter, propose_rows
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupRow, GroupRowsChange
from node.v1.mqtt_owners_pb2 import MqttEpochRow

LEASES = ""  # This key has the leases, and the last epoch as row 0.

_STEPS_PER_WRITE = 1024
_EPOCHS_PER_MS = 1024


class CoordinatorRows(FencedRowWriter):
    """Writes rows in order, for one term. The leader decides in memory, ahead of the log, and a
    failover keeps only a prefix of its writes. Every effect outside the leader must therefore wait
    for them, through `then` or `committed`."""

    def __init__(
        self,
        router: PartitionRouter,
        local: LocalReplica,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
    ) -> None:
        super().__init__(self._send_rows, tasks, steps_max=_STEPS_PER_WRITE)
        self.local = local
        self._router = router
        self._raft_term = local.store.leader_term
        self._wall_ms = wall_ms
        self._last_epoch = 0

    @property
    def is_current(self) -> bool:
        is_led = self._router.led_here(self.local.group_id) is self.local
        return is_led and self.local.store.leader_term == self._raft_term and not self.has_ended

    async def begin(self) -> dict[str, dict[int, bytes]]:
        """Returns the stored rows by key and number. Raises NotLeader."""
        self.term = await self._propose(GroupRowsChange())
        stored = self.local.store.machine.group_rows.groups
        self._last_epoch = MqttEpochRow.FromString(stored.get(LEASES, {}).get(0, b"")).last
        return stored

    def next_epoch(self) -> int:
        """Returns a new epoch. The clock keeps epochs rising if the partition is ever replaced."""
        self._last_epoch = max(self._last_epoch + 1, self._wall_ms() * _EPOCHS_PER_MS)
        return self._last_epoch

    def put(self, key: str, number: int, value: bytes) -> None:
        """An empty value deletes the row."""
        self.add([GroupRow(key=key, number=number, value=value)])

    async def _send_rows(self, change: GroupRowsChange) -> int:
        last = MqttEpochRow(last=self._last_epoch).SerializeToString()
        change.rows.add(key=LEASES, number=0, value=last)
        return await self._propose(change)

    async def _propose(self, change: GroupRowsChange) -> int:
        """Retries while the term lasts. The change's sequence number makes a duplicate harmless."""
        while self.is_current:
            with suppress(RaftRefused, ProposalLost, ProposalOutcomeUnknown, RequestRefused):
                return await propose_rows(self.local, change)
            await asyncio.sleep(QUICK_RETRY_S)
        raise NotLeader("the term has ended")
