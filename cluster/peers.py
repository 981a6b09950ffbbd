"""Soft state about other nodes: their liveness, replicas, leaderships and clocks.

All of it is learned again after a restart, and Raft's safety depends on none of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from enum import Enum

from cluster.interfaces import NO_LOAD, Clock, Leads, Load, NodeBeat, Peer
from cluster.machine_median import OWN, machine_median

RECONNECT_TICKS = 3
_DELETED_GROUP_LEADER = 0, 0  # differs from every real leader and from None
_LEAD_CHANGES_MAX = 1000  # a peer that misses more changes than this gets the complete list


class News(Enum):
    """What receiving a message reveals about the state of its sender."""

    NONE = "none"
    BACK = "it was silent for a while, or never heard of"
    ANOTHER_PROCESS = "it started again, and knows nothing of what it did before"


class PeerState:
    """What is known about one peer.

    `silent_ticks` counts only ticks in which the local event loop ran. `wall_base_ms` is the peer's
    wall clock minus this node's monotonic clock, or None if unknown.
    """

    __slots__ = (
        "alive",
        "avoids_leadership",
        "boot_id",
        "flush_ms",
        "is_last_resort",
        "leads_known",
        "leads_version",
        "leads_version_sent",
        "load",
        "silent_ticks",
        "wall_base_ms",
    )

    def __init__(self) -> None:
        self.alive = False
        self.silent_ticks = 0
        self.boot_id = ""
        self.wall_base_ms: int | None = None
        self.avoids_leadership = False
        self.is_last_resort = False
        self.load = NO_LOAD
        self.flush_ms: int | None = None
        self.leads_known = False  # the local list of its leaderships is complete
        self.leads_version = 0  # the version of that list, or 0 if none was received
        self.leads_version_sent = 0  # the version of our list sent to it; 0 forces a complete one


class Peers:
    def __init__(self, node_id: int, clock: Clock, *, silence_ticks: int) -> None:
        self.node_id = node_id
        self.silence_ticks = silence_ticks
        self._clock = clock
        # The median over all known nodes, including this one. A node that is down still helps
        # decide which of two others is wrong. With only two, the earlier clock wins, because a
        # timestamp that is too late cannot be taken back.
        self._median_base_ms = self._wall_base_ms()
        self.machines: dict[int, int] = {}  # see machine_median
        # The nodes last known to have full disks, including this one, and their `reserve_bytes`.
        self.full: dict[int, int] = {}
        self._nodes: dict[int, PeerState] = {}
        self.replica_nodes: dict[int, int] = {}  # node ids by replica id
        self._replicas: dict[int, dict[int, None]] = {}  # group -> replicas whose nodes are known
        # Group -> (term, node); node 0 means no known leader.
        self._leaders: dict[int, tuple[int, int]] = {}
        self._my_leads: dict[int, int] = {}  # group -> term
        self._leads_version = 1
        self.has_unsent_leads = False  # Some peer has not been sent that version.
        # Group -> version of its last change, in ascending order.
        self._lead_changes: dict[int, int] = {}
        self._watchers: dict[int, list[asyncio.Future[tuple[int, int] | None]]] = {}
        self._leader_watchers: list[Callable[[int], None]] = []
        self._absence_watchers: list[Callable[[], None]] = []

    # --- nodes -----------------------------------------------------------------------------------

    @property
    def nodes(self) -> list[int]:
        return list(self._nodes)

    def set_node(self, node_id: int) -> None:
        if node_id != self.node_id and node_id not in self._nodes:
            self._nodes[node_id] = PeerState()
            self.resend_leads(node_id)
            self._notify_absence()

    def watch_absences(self, absent: Callable[[], None]) -> None:
        """Calls `absent` when a node goes down, or is added before it has been heard."""
        self._absence_watchers.append(absent)

    def _notify_absence(self) -> None:
        for absent in self._absence_watchers:
            absent()

    def forget_node(self, node_id: int) -> None:
        self._nodes.pop(node_id, None)
        self._check_unsent_leads()
        self.full.pop(node_id, None)

    def is_alive(self, node_id: int) -> bool:
        state = self._nodes.get(node_id)
        return state is not None and state.alive

    def may_lead(self, node_id: int) -> bool:
        """Returns whether the node is alive and is not avoiding leadership."""
        state = self._nodes.get(node_id)
        return state is not None and state.alive and not state.avoids_leadership

    def is_last_resort(self, node_id: int) -> bool:
        """Returns whether the node is alive and accepts only what no other node can lead."""
        state = self._nodes.get(node_id)
        return state is not None and state.alive and state.is_last_resort

    def load_of(self, node_id: int) -> Load:
        state = self._nodes.get(node_id)
        return state.load if state is not None and state.alive else NO_LOAD

    def flush_times_ms(self) -> list[int]:
        """Returns the flush times that the live peers have reported."""
        states = self._nodes.values()
        return [one.flush_ms for one in states if one.alive and one.flush_ms is not None]

    def flush_ms_of(self, node_id: int) -> int | None:
        """Returns the flush time that a peer has reported, or None if it is down."""
        state = self._nodes.get(node_id)
        return state.flush_ms if state is not None and state.alive else None

    def majority_flush_ms(self, own_ms: int | None = None) -> int | None:
        """Returns the time in which a majority of all machines flush, or None if too few are alive.
        This one helps only if `own_ms` is given. A machine is as slow as its slowest worker."""
        here = self.machines.get(OWN, self.node_id)
        machines = {here}
        times_ms = {} if own_ms is None else {here: own_ms}
        for node_id, state in self._nodes.items():
            machine = self.machines.get(node_id, node_id)
            machines.add(machine)
            if machine != here and state.alive and state.flush_ms is not None:
                times_ms[machine] = max(state.flush_ms, times_ms.get(machine, 0))
        majority = len(machines) // 2 + 1
        return sorted(times_ms.values())[majority - 1] if len(times_ms) >= majority else None

    def set_full(self, node_id: int, is_full: bool, reserve_bytes: int) -> None:
        if is_full:
            self.full[node_id] = reserve_bytes
        else:
            self.full.pop(node_id, None)

    def has_room(self, node_id: int) -> bool:
        """Returns whether the node, which may be this one, is alive and has disk space."""
        return node_id not in self.full and (node_id == self.node_id or self.is_alive(node_id))

    def need_full_disk(self, voters: Sequence[int]) -> bool:
        """Returns whether `voters` have no quorum without those whose disks are full."""
        if not self.full:
            return False
        nodes = [self.node_of(voter) for voter in voters]
        with_room = sum(map(self.has_room, nodes))
        return 2 * with_room <= len(nodes) and any(node_id in self.full for node_id in nodes)

    def reserve_bytes(self, voters: Sequence[int]) -> int:
        """Returns how much this node and a quorum of `voters` can store, if that takes a full
        disk. The result is 0 otherwise."""
        limits = [self.full[self.node_id]] if self.node_id in self.full else []
        if self.need_full_disk(voters):
            nodes = [self.node_of(voter) for voter in voters]
            lacking = len(nodes) // 2 + 1 - sum(map(self.has_room, nodes))
            alive = (node for node in nodes if node == self.node_id or self.is_alive(node))
            reserves = sorted(self.full[node] for node in alive if node in self.full)
            limits.append(reserves[-lacking] if len(reserves) >= lacking else 0)
        return min(limits, default=0)

    def heard(self, peer: Peer, beat: NodeBeat | None) -> News:
        """Records a message from `peer`, and returns whether it has come back or restarted."""
        state = self._nodes.get(peer.node_id)
        if state is None:
            state = self._nodes[peer.node_id] = PeerState()
            self.resend_leads(peer.node_id)
        news = News.NONE if state.alive else News.BACK
        if state.boot_id != peer.boot_id:
            if state.boot_id:
                news = News.ANOTHER_PROCESS
            state.leads_known, state.leads_version = False, 0
            self.resend_leads(peer.node_id)
        state.alive, state.silent_ticks, state.boot_id = True, 0, peer.boot_id
        if beat is not None:
            state.wall_base_ms = beat.wall_ms - self._clock.monotonic_ms()
            state.avoids_leadership = beat.avoids_leadership
            state.is_last_resort = beat.is_last_resort
            state.load = beat.load
            state.flush_ms = beat.flush_ms
            self.set_full(peer.node_id, beat.disk_full, beat.reserve_bytes)
            if beat.asks_leads:
                self.resend_leads(peer.node_id)
            if beat.leads is not None:
                self._apply_leads(peer.node_id, state, beat.leads)
        return news

    def connection_lost(self, node_id: int) -> None:
        """Makes the node count as down after RECONNECT_TICKS, since its process may have ended.
        After a brief network fault it reconnects sooner than that."""
        state = self._nodes.get(node_id)
        if state is not None and state.alive:
            state.silent_ticks = max(state.silent_ticks, self.silence_ticks - RECONNECT_TICKS)

    def disk_hangs(self, node_id: int) -> None:
        """Makes the node count as down from the next tick on, until it is `heard` again."""
        if (state := self._nodes.get(node_id)) is not None:
            state.silent_ticks = max(state.silent_ticks, self.silence_ticks)

    def tick(self) -> list[int]:
        """Advances the silence counters and returns the nodes that now count as down."""
        lost = []
        for node_id, state in self._nodes.items():
            state.silent_ticks += 1
            if state.alive and state.silent_ticks >= self.silence_ticks:
                state.alive = False
                lost.append(node_id)
                self._notify_absence()
        bases = {n: s.wall_base_ms for n, s in self._nodes.items() if s.wall_base_ms is not None}
        bases[OWN] = self._wall_base_ms()
        self._median_base_ms = machine_median(bases, self.machines)
        return lost

    def silent_ticks(self, node_id: int) -> int:
        """Returns how long the node has been silent, or 0 for this node and unknown ones."""
        state = self._nodes.get(node_id)
        return state.silent_ticks if state is not None else 0

    # --- clocks ----------------------------------------------------------------------------------

    def _wall_base_ms(self) -> int:
        return self._clock.wall_ms() - self._clock.monotonic_ms()

    def clock_ahead_ms(self, node_id: int) -> int:
        """Returns a node's wall clock minus the median of all nodes' clocks, or 0 if unknown. This
        node's clock is read afresh, because it may just have been adjusted."""
        if node_id == self.node_id:
            return self._wall_base_ms() - self._median_base_ms
        state = self._nodes.get(node_id)
        if state is None or state.wall_base_ms is None:
            return 0
        return state.wall_base_ms - self._median_base_ms

    # --- replicas --------------------------------------------------------------------------------

    def set_replica(self, group_id: int, replica_id: int, node_id: int) -> None:
        """Records a replica's node. A replica id is bound to one node permanently."""
        is_there = self.replica_is_on(group_id, replica_id, node_id)
        assert is_there, (
            f"replica {replica_id} is on node {self.node_of(replica_id)}, not {node_id}"
        )

    def replica_is_on(self, group_id: int, replica_id: int, node_id: int) -> bool:
        """Returns False if the replica is known to be on another node. Records it if unknown."""
        known = self.replica_nodes.get(replica_id)
        if known is None:
            self.replica_nodes[replica_id] = known = node_id
            self._replicas.setdefault(group_id, {})[replica_id] = None
        return known == node_id

    def node_of(self, replica_id: int) -> int:
        """Returns the node id of a replica, or 0 if it is unknown."""
        return self.replica_nodes.get(replica_id, 0)

    def is_away(self, replica_id: int) -> bool:
        """Returns whether the replica's node is known and currently silent."""
        node_id = self.replica_nodes.get(replica_id, self.node_id)
        return node_id != self.node_id and not self.is_alive(node_id)

    # --- leaders ---------------------------------------------------------------------------------

    def leader_of(self, group_id: int) -> tuple[int, int] | None:
        """Returns (node id, term) of the group's leader, or None if none is known."""
        term, node_id = self._leaders.get(group_id, (0, 0))
        return (node_id, term) if node_id else None

    def leader_node(self, group_id: int) -> int:
        """Returns the node id of the group's leader, or 0 if none is known."""
        return self._leaders.get(group_id, (0, 0))[1]

    def observe(self, group_id: int, *, term: int, node_id: int, leads_here: bool) -> None:
        """Records the local replica's view of the leader, for routing here and on peers.
        `leads_here` means that it leads and is ready to serve."""
        led_term = term if leads_here else 0
        if self._my_leads.get(group_id, 0) != led_term:
            self._lead_changed(group_id, led_term)
        if node_id == self.node_id and not leads_here:
            node_id = 0  # elected, but not ready to serve yet
        if self._leaders.get(group_id) != (term, node_id):
            self._record_leader(group_id, term, node_id)

    def _record_leader(self, group_id: int, term: int, node_id: int) -> None:
        known = self._leaders.get(group_id, (0, 0))
        if (term, node_id) == known or term < known[0]:
            return
        if not node_id and term == known[0] and known[1] != self.node_id:
            return  # a replica that has not heard from the leader does not invalidate it
        self._leaders[group_id] = (term, node_id)
        self._notify_watchers(group_id)

    def _lead_changed(self, group_id: int, term: int) -> None:
        """Records that this node leads the group in `term`, or no longer does if `term` is 0."""
        if term:
            self._my_leads[group_id] = term
        else:
            del self._my_leads[group_id]
        if len(self._lead_changes) >= _LEAD_CHANGES_MAX:
            self._lead_changes.clear()
            for state in self._nodes.values():
                if state.leads_version_sent != self._leads_version:
                    state.leads_version_sent = 0
        self._leads_version += 1
        self.has_unsent_leads = bool(self._nodes)
        self._lead_changes.pop(group_id, None)
        self._lead_changes[group_id] = self._leads_version

    def _apply_leads(self, node_id: int, state: PeerState, leads: Leads) -> None:
        if not leads.since:
            state.leads_known = True
            now = dict(leads.groups)
            for group_id, (term, leader) in list(self._leaders.items()):
                if leader == node_id and group_id not in now:
                    self._clear_leader(group_id, term)
        elif leads.since != state.leads_version:
            state.leads_known = False  # an earlier delta was lost, so request the complete list
            return
        state.leads_version = leads.version
        for group_id, term in leads.groups:
            if term:
                self._record_leader(group_id, term, node_id)
            elif (known := self._leaders.get(group_id, (0, 0)))[1] == node_id:
                self._clear_leader(group_id, known[0])

    def forget_leads_of(self, node_id: int) -> None:
        """Clears a failed node's leaderships, so that requests wait for the next leaders."""
        for group_id, (term, leader) in list(self._leaders.items()):
            if leader == node_id:
                self.forget_leader(group_id, node_id=leader, term=term)

    def forget_leader(self, group_id: int, *, node_id: int, term: int) -> None:
        """Clears a leader that has denied leading or gone silent, and requests its list again. It
        may only have paused; if it still leads, it has no change to report by itself."""
        if self._leaders.get(group_id) == (term, node_id):
            self._clear_leader(group_id, term)
            if node_id in self._nodes:
                self._nodes[node_id].leads_known = False

    def replica_gone(self, group_id: int) -> None:
        """Records that the local replica has stopped or been removed. Another node may still lead
        the group, and this node still routes requests for it."""
        if group_id in self._my_leads:
            self._lead_changed(group_id, 0)
        term, leader = self._leaders.get(group_id, (0, 0))
        if leader == self.node_id:
            self._clear_leader(group_id, term)

    def _clear_leader(self, group_id: int, term: int) -> None:
        """Records that the group has no known leader.

        A group without replicas is forgotten entirely: it was deleted, and its leader's node had
        not learned that yet.
        """
        if group_id in self._replicas:
            self._leaders[group_id] = (term, 0)
        else:
            self._leaders.pop(group_id, None)
        self._notify_watchers(group_id)

    @property
    def groups(self) -> list[int]:
        """The groups with at least one known replica."""
        return list(self._replicas)

    def group_gone(self, group_id: int) -> None:
        """Forgets a deleted group."""
        for replica_id in self._replicas.pop(group_id, ()):
            del self.replica_nodes[replica_id]
        self._leaders.pop(group_id, None)
        self._notify_watchers(group_id, gone=True)

    def leads_for(self, node_id: int) -> Leads:
        """Returns the leaderships to send in the next heartbeat. Without a change, the list is
        empty, and its version shows the peer whether it has missed the last one."""
        state, version = self._nodes[node_id], self._leads_version
        since, state.leads_version_sent = state.leads_version_sent, version
        if since == version:
            return Leads((), version, since)
        if since:
            leads = Leads(self._changed_since(since), version, since)
        else:
            leads = Leads(tuple(self._my_leads.items()), version)
        self._check_unsent_leads()
        if not self.has_unsent_leads:
            self._lead_changes.clear()
        return leads

    def _changed_since(self, version: int) -> tuple[tuple[int, int], ...]:
        changed = []
        for group_id, changed_in in reversed(self._lead_changes.items()):
            if changed_in <= version:
                break
            changed.append((group_id, self._my_leads.get(group_id, 0)))
        return tuple(changed)

    def asks_leads(self, node_id: int) -> bool:
        """Returns whether the next heartbeat should request the peer's complete list."""
        return not self._nodes[node_id].leads_known

    def _check_unsent_leads(self) -> None:
        self.has_unsent_leads = any(
            state.leads_version_sent != self._leads_version for state in self._nodes.values()
        )

    def resend_leads(self, node_id: int) -> None:
        if node_id in self._nodes:
            self._nodes[node_id].leads_version_sent = 0
            self.has_unsent_leads = True

    async def leader_change(self, group_id: int, seen: tuple[int, int] | None) -> None:
        """Waits until leader_of(group_id) differs from `seen` or the group is deleted.

        It returns immediately if the leader already differs. The leader may equal `seen` again by
        the time it returns, which lets a caller that got NOT_LEADER retry once that leader is
        ready.
        """
        while self.leader_of(group_id) == seen:
            future: asyncio.Future[tuple[int, int] | None]
            future = asyncio.get_running_loop().create_future()
            self._watchers.setdefault(group_id, []).append(future)
            try:
                # The future holds the leader at the time of the change, which may differ by now.
                if await future != seen:
                    return
            finally:
                waiting = self._watchers.get(group_id)
                if waiting and future in waiting:
                    waiting.remove(future)
                    if not waiting:
                        del self._watchers[group_id]

    def watch_leaders(self, changed: Callable[[int], None]) -> None:
        """Calls `changed(group_id)` after each change of `leader_of`."""
        self._leader_watchers.append(changed)

    def _notify_watchers(self, group_id: int, *, gone: bool = False) -> None:
        for changed in self._leader_watchers:
            changed(group_id)
        for future in self._watchers.pop(group_id, ()):
            if not future.done():
                future.set_result(_DELETED_GROUP_LEADER if gone else self.leader_of(group_id))
