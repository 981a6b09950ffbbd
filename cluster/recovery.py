"""Forced recovery of a group that has permanently lost its majority.

It happens only on an operator's order, because only an operator can know that a silent node will
never return. Entries that only the lost replicas had are gone, even if they were acknowledged.

The group continues with the replica that would win an election among the survivors (Raft §5.4.1),
which has every entry that any of them knows to be committed. All members must therefore be asked,
so a silent node has to come back or be removed from the cluster. Removal also prevents it from
continuing the group separately with other lost replicas. The controller group is the exception: no
node can be removed without it, so the operator names the lost nodes instead.

Salvaged replicas (salvaged.py) do not count towards a majority, but compete as copies.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.calls import PeerMethod, peer_method
from cluster.controller.access import ControllerAccess
from cluster.controller.commands import NoteRecovery
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.errors import ControllerUnavailable
from cluster.group import Group
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.raft.candidate import recovery_term
from cluster.raft.errors import RaftRefused
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_PROBE = peer_method("recovery.look", pb.RecoveryRequest, pb.LogEnd)
_GO_ON = peer_method("recovery.go_on", pb.RecoveryRequest, Empty)
_TIMEOUT_S = 2.0
_NOTE_TIMEOUT_MS = 1_500  # The coordinator must get its answer within _TIMEOUT_S.


class RecoveryRefused(Exception):
    """The group was left unchanged. The message says why, and what to do."""


class Recovery:
    """Coordinates forced recoveries, and serves this node's part in those of other nodes."""

    def __init__(self, host: Host, controller: ControllerAccess) -> None:
        self._host = host
        self._controller = controller
        self._catalog = controller.catalog
        host.calls.serve(_PROBE, self._probe)
        host.calls.serve(_GO_ON, self._serve_go_on)

    async def choose(
        self, group_id: int, *, lost_nodes: Collection[int] = (), accepts_damage: bool = True
    ) -> int:
        """Returns the node with the most up-to-date surviving replica. Raises RecoveryRefused.

        `lost_nodes` lists the nodes that will never return, and applies to the controller group.
        """
        row = self._catalog.group(group_id)
        if row is None:
            raise RecoveryRefused("the topic was deleted meanwhile")
        leader = self._host.peers.leader_of(group_id)
        if leader is not None:
            raise RecoveryRefused(
                f"node {self._catalog.machine_of(leader[0])} leads it, so nothing is lost"
            )
        ends = await self._log_ends(row, lost_nodes)
        stored = {node_id: end for node_id, end in ends.items() if end.index or end.is_salvaged}
        if not stored:
            raise RecoveryRefused("no replica of it is left: delete the topic and create it anew")
        trusted = {node_id: end for node_id, end in stored.items() if not end.is_salvaged}
        voters = sum(
            (end := trusted.get(row.node_of(voter))) is not None and end.replica_id in (0, voter)
            for voter in row.observed.voters
        )
        if 2 * voters > len(row.observed.voters):
            raise RecoveryRefused("a majority of its replicas is there: they will elect a leader")
        is_damaged = any(end.is_salvaged and not end.is_restored for end in stored.values())
        if is_damaged and not accepts_damage:
            raise RecoveryRefused("a replica of it is from a damaged disk")
        if trusted:  # They keep their logs, which a rebuilt replica could not continue.
            stored = {node_id: end for node_id, end in stored.items() if not end.is_rebuilt}
        # Any worker may be the one that has the controller's longest log. It then votes until the
        # desired voters have caught up.
        return max(stored, key=lambda node_id: (_completeness(stored[node_id]), -node_id))

    async def _log_ends(
        self, row: CatalogGroup, lost_nodes: Collection[int]
    ) -> dict[int, pb.LogEnd]:
        """Returns the end of each surviving replica's log, by node id."""
        is_controller = row.group_id == CONTROLLER_GROUP_ID
        request = pb.RecoveryRequest(group_id=row.group_id)
        ends: dict[int, pb.LogEnd] = {}
        if is_controller and self._host.groups[CONTROLLER_GROUP_ID].is_salvaged:
            self._require_known_peers()
        for replica in row.replicas:
            node_id = replica.node_id
            member = self._catalog.member(node_id)
            if member is None or member.incarnation != replica.incarnation:
                continue
            if is_controller and not {node_id, member.machine_id}.isdisjoint(lost_nodes):
                continue
            try:
                end = await self._ask(node_id, _PROBE, request, self._probe)
            except PeerError as error:
                lost = "name it as lost" if is_controller else "force its removal first"
                raise RecoveryRefused(
                    f"{member.label} may have more records, and does not tell ({error}): bring it"
                    f" back; or {lost} if it never comes back"
                ) from error
            ends[node_id] = end
        return ends

    def _require_known_peers(self) -> None:
        """A salvaged catalog may have forgotten members, whose replicas would be passed over."""
        for node_id in filter(self._host.node_alive, self._host.peers.nodes):
            if self._catalog.member(node_id) is None:
                raise RecoveryRefused(
                    f"the salvaged catalog of node {self._host.node_id} lacks node {node_id}: send"
                    " the command to another node"
                )

    async def go_on(self, group_id: int, node_id: int) -> None:
        """Makes the node's replica the group's only member. Raises RecoveryRefused."""
        request = pb.RecoveryRequest(group_id=group_id)
        try:
            await self._ask(node_id, _GO_ON, request, self._go_on)
        except PeerError as error:
            raise RecoveryRefused(f"node {node_id} could not go on alone: {error}") from error

    async def _ask[R](
        self,
        node_id: int,
        method: PeerMethod[pb.RecoveryRequest, R],
        request: pb.RecoveryRequest,
        here: Callable[[pb.RecoveryRequest], Awaitable[R]],
    ) -> R:
        if node_id == self._host.node_id:
            return await here(request)
        return await self._host.calls.ask(node_id, method, request, timeout_s=_TIMEOUT_S)

    async def _probe(self, request: pb.RecoveryRequest) -> pb.LogEnd:
        """Reports the end of the local replica's log."""
        group = self._group(request)
        _discard_staged_catch_up(group)  # it may end up following another survivor
        log = group.core.log
        end = pb.LogEnd(term=log.last_term, index=log.last_index, replica_id=group.replica_id)
        if group.is_salvaged:
            row = self._host.salvage_marks.row(group.replica_id)
            end.is_salvaged, end.is_rebuilt, end.lost_entries = True, *row[1:]
            end.is_restored = self._host.salvage_marks.is_restored
        return end

    async def _serve_go_on(self, request: pb.RecoveryRequest) -> Empty:
        """Recovers the local replica on behalf of another node, the coordinator.

        In the catalog of an old release that is yet to be raised, a command must record a recovery
        of the controller. The coordinator sends one too, but restarts first if it is salvaged.
        """
        await self._go_on(request)
        if request.group_id == CONTROLLER_GROUP_ID and not self._catalog.derives_recoveries:
            note = NoteRecovery(group_id=CONTROLLER_GROUP_ID)
            with suppress(ControllerUnavailable):
                await self._controller.propose(note, timeout_ms=_NOTE_TIMEOUT_MS)
        return Empty()

    async def _go_on(self, request: pb.RecoveryRequest) -> Empty:
        group = self._group(request)
        if group.is_salvaged:
            batch, term = group.engine.new_batch(), recovery_term(group.core)
            self._host.salvage_marks.trust(batch, group.replica_id, from_term=term)
            group.engine.write(batch)
        try:
            group.go_on_alone()
        except RaftRefused as error:
            raise PeerError("BUSY", str(error)) from error
        _discard_staged_catch_up(group)
        logger.critical(
            "group %d: replica %d goes on alone after a recovery. Records that only other"
            " replicas had are gone",
            group.group_id,
            group.replica_id,
        )
        return Empty()

    def _group(self, request: pb.RecoveryRequest) -> Group:
        """Returns the running local replica. Raises PeerError if there is none."""
        group = self._host.groups.get(request.group_id)
        if group is None or group.failure is not None:
            why = "is not open" if group is None else f"stopped: {group.failure}"
            raise PeerError("NOT_FOUND", f"its replica {why}")
        return group


def _completeness(end: pb.LogEnd) -> tuple[int, int, bool]:
    return end.term, end.index - end.lost_entries, not end.is_salvaged


def _discard_staged_catch_up(group: Group) -> None:
    """Deletes what an interrupted catch-up has staged.

    It may include entries that the recovery abandons, whose indexes will be reused. The deletion is
    written before any entry that this replica receives from now on.
    """
    batch = group.engine.new_batch()
    group.log.unstage(batch)
    group.machine.delete_stale_rows(batch)
    group.engine.write(batch)
