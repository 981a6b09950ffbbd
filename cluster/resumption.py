"""Returns a node with salvaged replicas (salvaged.py) to normal service.

A group that has a leader provides a new copy. A group whose replicas are all on this machine has no
better copy to wait for, and is recovered. The same holds after a restore of several nodes, once all
replicas of the group have reported their logs. Any other group waits for an operator.

A replica that has diverged from its leader (divergence.py) is replaced in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.calls import peer_method
from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.divergence import Conflict
from cluster.errors import ControllerUnavailable
from cluster.group import Group
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.raft.errors import NotLeader
from cluster.recovery import Recovery, RecoveryRefused
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

_CONFIRM = peer_method("resumption.confirm", pb.RecoveryRequest, Empty)
_TAKE_OVER = peer_method("resumption.take_over", pb.RecoveryRequest, Empty)
_CONFIRM_TIMEOUT_S = 3.0
_INTERVAL_S = 0.1
_AT_ONCE = 64
_RETRIED = (ControllerUnavailable, PeerError, RecoveryRefused)


class ControllerReplaced(Exception):
    """The node has a new controller replica, and must restart to discard its catalog."""


class Resumption:
    """Resumes this node's replicas, and confirms leaderships for those of other nodes."""

    def __init__(
        self, me: c.Announcement, host: Host, controller: ControllerAccess, recovery: Recovery
    ) -> None:
        self._me = me
        self._host = host
        self._controller = controller
        self._catalog = controller.catalog
        self._recovery = recovery
        self._taking_over: set[int] = set()  # group ids
        host.calls.serve(_CONFIRM, self._confirm_leadership)
        host.calls.serve(_TAKE_OVER, self._take_over)

    async def resume_controller(self, *, has_peers: bool) -> int:
        """Returns 0 when the catalog is current, or the id of the replica to restart with.

        `has_peers` says whether the settings name another node, which a damaged catalog may not.
        """
        group = self._host.groups[CONTROLLER_GROUP_ID]
        while group.is_salvaged or not self._controller.has_refreshed:
            with suppress(*_RETRIED):
                if not group.is_salvaged:
                    await self._controller.refresh()
                    continue
                if self._controller.leader_node:
                    return await self._replace_controller_replica()
                if not (has_peers or self._me.parent_id):
                    await self._recover_if_local(CONTROLLER_GROUP_ID)
                await self._recover_if_restored(CONTROLLER_GROUP_ID)
            await asyncio.sleep(_INTERVAL_S)
        return 0

    async def resume_partitions(self) -> None:
        """Returns when no replica counts as salvaged. The catalog must be current."""
        host, me = self._host, self._me
        if host.salvage_marks.covers_every_id:
            host.salvage_marks.limit(self._catalog.counters.next_replica_id)
        assigned = self._catalog.replicas_on(me.node_id, me.incarnation)
        waiting = [
            (row.group_id, replica.replica_id)
            for row, replica in assigned
            if row.group_id != CONTROLLER_GROUP_ID and replica.replica_id < host.salvage_marks.below
        ]
        await self._resume(waiting)

    async def withdraw_diverged(self) -> list[Conflict]:
        """Waits for replicas whose opponents lead a majority, and makes them count as salvaged.

        The mark is not stored, because a restarted replica finds the same conflict again.
        """
        withdrawn: list[Conflict] = []

        async def withdraw_if_led(conflict: Conflict) -> None:
            group = conflict.group
            with suppress(PeerError):
                await self._require_leader(conflict.node_id, group)
                if group.failure is None and not group.is_salvaged:
                    group.withdraw()
                    withdrawn.append(conflict)

        while not withdrawn:
            conflicts = await self._host.divergences.take_pending()
            for first in range(0, len(conflicts), _AT_ONCE):
                async with TaskGroup("divergence") as tasks:
                    for conflict in conflicts[first : first + _AT_ONCE]:
                        tasks.start(withdraw_if_led(conflict), name="confirm")
        return withdrawn

    async def replace(self, withdrawn: Iterable[Group]) -> None:
        """Returns when these replicas of partitions have been replaced, which deletes them."""
        await self._resume([(group.group_id, group.replica_id) for group in withdrawn])

    async def _resume(self, waiting: list[tuple[int, int]]) -> None:
        """Takes pairs of a group id and a replica id."""
        host = self._host
        while waiting := [pair for pair in waiting if self._may_be_salvaged(*pair)]:
            opened = filter(None, (host.groups.get(group_id) for group_id, _ in waiting))
            due = [group for group in opened if self._is_due(group)][:_AT_ONCE]
            async with TaskGroup("resumption") as tasks:
                for group in due:
                    tasks.start(self._attempt(group), name=f"group-{group.group_id}")
            await asyncio.sleep(_INTERVAL_S if due else 10 * _INTERVAL_S)

    def _may_be_salvaged(self, group_id: int, replica_id: int) -> bool:
        row, group = self._catalog.group(group_id), self._host.groups.get(group_id)
        if row is None or replica_id not in row.desired:
            return False
        return group is None or group.replica_id != replica_id or group.is_salvaged

    def _is_due(self, group: Group) -> bool:
        row = self._catalog.group(group.group_id)
        is_led = self._host.peers.leader_of(group.group_id) is not None
        if not group.is_salvaged or row is None:
            return False
        return is_led or self._is_local(row) or self._is_restored_and_complete(row)

    def _is_restored_and_complete(self, row: CatalogGroup) -> bool:
        are_alive = (self._host.node_alive(replica.node_id) for replica in row.replicas)
        return self._host.salvage_marks.is_restored and all(are_alive)

    def _is_local(self, row: CatalogGroup) -> bool:
        machines = {self._catalog.machine_of(replica.node_id) for replica in row.replicas}
        return len(machines) == 1

    async def _attempt(self, group: Group) -> None:
        with suppress(*_RETRIED):
            if leader := self._host.peers.leader_node(group.group_id):
                await self._require_leader(leader, group)
                command = c.ReplaceReplica(group_id=group.group_id, replica_id=group.replica_id)
                await self._controller.propose(command)
            else:
                await self._recover_if_local(group.group_id)
                await self._recover_if_restored(group.group_id)

    async def _require_leader(self, node_id: int, group: Group) -> None:
        """Raises PeerError unless a majority of the group follows that node."""
        request = pb.RecoveryRequest(group_id=group.group_id)
        await self._host.calls.ask(node_id, _CONFIRM, request, timeout_s=_CONFIRM_TIMEOUT_S)

    async def _replace_controller_replica(self) -> int:
        """The local catalog no longer advances, and may even have the wrong id for the replica."""
        old = await self._controller_replica_id()
        command = c.ReplaceReplica(group_id=CONTROLLER_GROUP_ID, replica_id=old)
        await self._controller.ask_leader(command)
        if (new := await self._controller_replica_id()) == old:
            raise RecoveryRefused("the controller has kept the replica")
        return new

    async def _controller_replica_id(self) -> int:
        reply = await self._controller.ask_leader(c.RegisterMember(member=self._me))
        if not isinstance(reply, c.MemberRegistered):
            raise RecoveryRefused("this node is no longer a member")
        return reply.controller_replica_id

    async def _confirm_leadership(self, request: pb.RecoveryRequest) -> Empty:
        """A quiesced leader does not notice that its majority now consists of salvaged replicas.
        A read makes it step down, before they are deleted in its favour. Raises PeerError."""
        try:
            if (group := self._host.groups.get(request.group_id)) is None:
                raise NotLeader("the group has no replica here")
            await group.read_index()
        except NotLeader as error:
            raise PeerError("NOT_LEADER", str(error)) from error
        return Empty()

    async def _recover_if_local(self, group_id: int) -> None:
        row = self._catalog.group(group_id)
        if row is not None and self._is_local(row):
            await self._recover(group_id, await self._recovery.choose(group_id))

    async def _recover_if_restored(self, group_id: int) -> None:
        row = self._catalog.group(group_id)
        if row is None or self._is_local(row) or not self._is_restored_and_complete(row):
            return
        node_id = await self._recovery.choose(group_id, accepts_damage=False)
        request = pb.RecoveryRequest(group_id=group_id)
        await self._host.calls.ask_member(node_id, _TAKE_OVER, request, _CONFIRM_TIMEOUT_S)

    async def _take_over(self, request: pb.RecoveryRequest) -> Empty:
        """Recovers the local replica if this node chooses it too. Raises PeerError.

        The caller's catalog is from an old copy, and may lack replicas that have more entries.
        """
        group_id = request.group_id
        if group_id in self._taking_over:
            return Empty()
        self._taking_over.add(group_id)
        try:
            if await self._recovery.choose(group_id, accepts_damage=False) == self._me.node_id:
                await self._recover(group_id, self._me.node_id)
        except (ControllerUnavailable, RecoveryRefused) as error:
            raise PeerError("BUSY", str(error)) from error
        finally:
            self._taking_over.remove(group_id)
        return Empty()

    async def _recover(self, group_id: int, node_id: int) -> None:
        if group_id != CONTROLLER_GROUP_ID:
            await self._controller.propose(c.NoteRecovery(group_id=group_id))
        await self._recovery.go_on(group_id, node_id)
