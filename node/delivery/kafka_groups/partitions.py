"""Serves the rows of the internal partitions to their coordinators, which may be other nodes."""

from __future__ import annotations

import asyncio

from cluster import features
from cluster.api import NotLeader, ProposalLost, ProposalOutcomeUnknown, Throttled, Transferring
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.locator import CoordinatorLocator
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.partition.commands import ChangeGroupRows, GroupRowsChanged
from node.store.metadata.partition_router import PartitionOperation, PartitionRouter, propose
from node.store.replica.local import LocalReplica
from node.v1.group_rows_pb2 import GroupRows, GroupRowsChange, ReadGroupRows
from quorumq.channel import Q

PAGE_BYTES = 1 << 20  # of one read or write, unless a single group has more
_NOT_LED = (NotLeader, ProposalLost, ProposalOutcomeUnknown, Throttled, Transferring)


class GroupPartitions:
    """Exists on every node, and runs the operations of the partitions that are led there."""

    def __init__(self, router: PartitionRouter, locator: CoordinatorLocator) -> None:
        self.router = router
        self.change = router.offer("group.change_rows", self._change_here, changes=True)
        self.read = router.offer("group.read_rows", self._read_here)
        self._locator = locator

    async def _change_here(self, local: LocalReplica, change: GroupRowsChange) -> GroupRows:
        # Nodes may disagree about who is reachable, and must not take a partition from each other.
        if not change.epoch and change.node_id != self._locator.node_at(local.group_id):
            return GroupRows()
        await self.router.ensure_machine_version(local, features.GROUP_COORDINATORS)
        command = ChangeGroupRows(local.store.stamp(), change.SerializeToString())
        reply = await propose(local, command)
        assert isinstance(reply, GroupRowsChanged), f"{reply}"
        return GroupRows(epoch=reply.epoch)

    async def _read_here(self, local: LocalReplica, request: ReadGroupRows) -> GroupRows:
        await local.group.read_index()
        table = local.store.machine.group_rows
        page, size = GroupRows(epoch=table.epoch), 0
        keys = table.groups if request.HasField("after") else ()
        for key in sorted(key for key in keys if key > request.after):
            if size >= PAGE_BYTES:
                page.has_more = True
                break
            for number, value in sorted(table.groups[key].items()):
                size += page.rows.add(key=key, number=number, value=value).ByteSize()
        return page


class PartitionLink:
    """Reaches a partition while it has its present leader. Raises GroupRefused NOT_COORDINATOR."""

    def __init__(self, partitions: GroupPartitions, group_id: int) -> None:
        self._partitions = partitions
        self._router = router = partitions.router
        self._group_id = group_id
        self._leadership = router.leadership(group_id)
        self._own_term = router.elected_term(group_id)

    @property
    def is_local(self) -> bool:
        return bool(self._own_term)

    @property
    def is_intact(self) -> bool:
        if self._own_term:
            return self._router.elected_term(self._group_id) == self._own_term
        return self._router.leadership(self._group_id) == self._leadership

    async def change(self, change: GroupRowsChange, deadline: Deadline) -> int:
        """Returns the partition's latest epoch."""
        change.node_id = self._router.node_id
        return (await self._ask(self._partitions.change, change, deadline)).epoch

    async def read(self, request: ReadGroupRows, deadline: Deadline) -> GroupRows:
        return await self._ask(self._partitions.read, request, deadline)

    async def _ask(
        self, operation: PartitionOperation[Q, GroupRows], request: Q, deadline: Deadline
    ) -> GroupRows:
        try:
            if not self._own_term:
                return await self._router.ask(self._group_id, operation, request, deadline)
            # The router would wait for the next leader, and the clients with it.
            if self.is_intact and (local := self._router.led_here(self._group_id)) is not None:
                async with asyncio.timeout_at(deadline.at):
                    return await operation.run(local, request)
        except (RequestRefused, TimeoutError, *_NOT_LED) as error:
            raise GroupRefused(GroupError.NOT_COORDINATOR, str(error)) from error
        raise GroupRefused(GroupError.NOT_COORDINATOR)
