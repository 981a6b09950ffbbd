"""Finds the groups that cannot count on this node yet, after a start or an absence.

A rolling restart stops the next node as soon as this one is ready. Each group must then form its
majority with this node's replica, so that has to be a voter with the committed entries. Only the
leader knows this, because a follower is never told of a commit beyond its own log.

Two rules keep a fault or an overload from making all nodes unready. A group that has confirmed its
replica is not asked again, and a group is not awaited while it cannot elect a leader.
"""

from __future__ import annotations

import asyncio

from cluster.calls import peer_method
from cluster.controller.access import ControllerAccess
from cluster.controller.losses import is_lost, names_of
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup, Replica
from cluster.errors import ControllerUnavailable
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.v1 import calls_pb2 as pb

IN_SYNC = peer_method("leader.in_sync", pb.ReplicaList, pb.ReplicaList)

_REFRESH_TIMEOUT_MS = 5000
_CALL_TIMEOUT_S = 2.0
_SLICE_GROUPS = 500  # groups examined before yielding to the event loop
# Replicas can stop on live nodes, so a live majority does not guarantee an election.
_ELECTION_TIMEOUT_S = 10.0


class Readiness:
    """Checks this node's replicas, and answers the checks of others for the groups led here."""

    def __init__(self, host: Host, controller: ControllerAccess) -> None:
        self._host = host
        self._controller = controller
        self._catalog = controller.catalog
        self._unconfirmed: set[int] | None = None  # None until the catalog is up to date
        self._leaderless_since: dict[int, float] = {}
        host.calls.serve(IN_SYNC, self._serve)

    def reset(self) -> None:
        """Discards all confirmations, because this node may have fallen behind."""
        self._unconfirmed = None
        self._leaderless_since.clear()

    async def check(self) -> str:
        """Returns the names of some groups that this node must catch up with, or "" if none."""
        if self._unconfirmed is None:
            try:
                await self._controller.refresh(timeout_ms=_REFRESH_TIMEOUT_MS)
            except ControllerUnavailable:
                return "the controller"
            # Worker 0 thus also covers the workers that its node no longer runs.
            held = self._catalog.groups_on_machine(self._host.node_id)
            self._unconfirmed = {row.group_id for row in held}
        group_ids = sorted(self._unconfirmed)
        for start in range(0, len(group_ids), _SLICE_GROUPS):
            some = group_ids[start : start + _SLICE_GROUPS]
            rows = [row for row in map(self._catalog.group, some) if row and self._is_needed(row)]
            confirmed = await self._confirm(rows)
            rows = [row for row in rows if row.group_id not in confirmed]
            self._unconfirmed -= set(some) - {row.group_id for row in rows}
            if awaited := list(filter(self._expects_leader, rows)):
                return names_of(self._catalog, awaited)
            await asyncio.sleep(0)
        return ""

    def _on_this_machine(self, row: CatalogGroup) -> list[Replica]:
        machine_of = self._catalog.machine_of
        machine_id = machine_of(self._host.node_id)
        return [one for one in row.replicas if machine_of(one.node_id) == machine_id]

    def _is_needed(self, row: CatalogGroup) -> bool:
        """Returns whether this machine has a vote, or is to supply a missing one. The target of an
        ordinary move is not needed, because the source votes until the move ends."""
        here = {one.replica_id for one in self._on_this_machine(row)}
        voters = row.observed.voters
        if not here.isdisjoint(voters):
            return True
        remaining = sum(
            one.replica_id in voters and self._catalog.is_current(one.node_id, one.incarnation)
            for one in row.replicas
        )
        return not here.isdisjoint(row.desired) and 1 < remaining < len(row.desired)

    def _expects_leader(self, row: CatalogGroup) -> bool:
        """Returns whether the group has a leader, or is likely to elect one."""
        peers = self._host.peers
        if peers.leader_node(row.group_id):
            self._leaderless_since.pop(row.group_id, None)
            return True
        now = asyncio.get_running_loop().time()
        if now - self._leaderless_since.setdefault(row.group_id, now) >= _ELECTION_TIMEOUT_S:
            return False
        # Unlike `is_alive`, this allows for the nodes that a starting node has yet to hear from.
        limit = self._host.options.peer_silence_ticks
        silent = (one.node_id for one in row.replicas if peers.silent_ticks(one.node_id) >= limit)
        return not is_lost(self._catalog, row, without=frozenset(silent))

    def _is_running_voter(self, row: CatalogGroup, replica: Replica) -> bool:
        """The leader of an idle group does not notice that a replica is lost or has stopped."""
        is_current = self._catalog.is_current(replica.node_id, replica.incarnation)
        if not is_current or replica.replica_id not in row.observed.voters:
            return False
        if replica.node_id != self._host.node_id:
            return self._host.node_alive(replica.node_id)  # That worker checks the rest.
        group = self._host.groups.get(row.group_id)
        if group is None or group.replica_id != replica.replica_id:
            return False
        return group.failure is None and not group.is_salvaged and group.core.install is None

    async def _confirm(self, rows: list[CatalogGroup]) -> set[int]:
        """Returns the ids of the groups in which this machine has a voter that is in sync."""
        confirmed: set[int] = set()
        requests: dict[int, pb.ReplicaList] = {}
        for row in rows:
            leader = self._host.peers.leader_node(row.group_id)
            for replica in self._on_this_machine(row):
                if not self._is_running_voter(row, replica):
                    continue
                if row.group_id == CONTROLLER_GROUP_ID:
                    confirmed.add(row.group_id)  # The refresh has brought it up to date.
                elif leader:
                    request = requests.setdefault(leader, pb.ReplicaList())
                    request.replicas.add(group_id=row.group_id, replica_id=replica.replica_id)
        for answer in await asyncio.gather(*map(self._ask, requests, requests.values())):
            confirmed.update(one.group_id for one in answer.replicas)
        return confirmed

    async def _ask(self, leader: int, request: pb.ReplicaList) -> pb.ReplicaList:
        try:
            return await self._host.calls.ask_member(leader, IN_SYNC, request, _CALL_TIMEOUT_S)
        except PeerError:
            return pb.ReplicaList()

    async def _serve(self, request: pb.ReplicaList) -> pb.ReplicaList:
        in_sync = pb.ReplicaList()
        for replica in request.replicas:
            group = self._host.groups.get(replica.group_id)
            if group is not None and group.is_leader and group.is_in_sync(replica.replica_id):
                in_sync.replicas.append(replica)
        return in_sync
