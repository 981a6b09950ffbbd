"""Which groups' clocks run. While a group's stand still, the liveness of nodes stands in for its
heartbeats (rule R20): a node that is gone, came back, or leads the group no more starts them. It
starts only those that have something to do then: a node may have replicas of thousands.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.group import Group
from cluster.interfaces import Leads
from cluster.peers import Peers

# A node may have led thousands: all at once would take seconds, in which nothing else is done.
_ELECTIONS_A_TICK = 100
_LOOKED_AT_A_TICK = 2_000  # groups: about 5 ms
_PROBES_A_TICK = 20
_PROBE_INTERVAL_TICKS = 20


class GroupClocks:
    """`awake`: the groups whose clocks run, by id."""

    def __init__(self, groups: Mapping[int, Group], peers: Peers) -> None:
        self.awake: dict[int, Group] = {}
        self._groups = groups
        self._peers = peers
        self._gone: dict[int, list[int]] = {}  # by node: groups to be looked at, the next one last
        self._unprobed: list[int] = []  # groups that remain in this round of probes

    def tick(self, group: Group) -> bool:
        """Whether the group has something for a turn now."""
        core = group.core
        before = (core.term, core.leader_id, core.role)
        core.tick()
        if core.has_work or before != (core.term, core.leader_id, core.role):
            return True
        if core.quiesced:
            del self.awake[group.group_id]
        return False

    def opened(self, group: Group) -> None:
        """If it was here before, somebody may lead it who sleeps. It asks the one that others know
        to lead, else soon everybody, before an election timeout has passed: of a node that comes
        back with thousands of replicas all others would hear thousands of times."""
        if not group.last_index:
            return
        node_id, _ = self._peers.leader_of(group.group_id) or (0, 0)
        others = [member for member in group.configuration.members() if member != group.replica_id]
        leader = next((m for m in others if node_id and self._peers.node_of(m) == node_id), 0)
        if leader:
            group.core.ask(leader)
        else:
            group.core.leader_lost(rank=self._rank(group))

    def node_gone(self, node_id: int) -> None:
        """It is silent, or another process now: groups that it led elect a new leader, and a leader
        here that has no quorum any more finds out. All nodes go through them in about the same
        order: those in use first, the controller before all others."""
        in_turn = sorted(self._groups, key=lambda group_id: (group_id not in self.awake, group_id))
        self._gone[node_id] = in_turn[::-1]
        self.look_on()

    def look_on(self) -> None:
        """At the next groups that a node which is gone has to do with."""
        for node_id, group_ids in list(self._gone.items()):
            elections_left, end = _ELECTIONS_A_TICK, max(0, len(group_ids) - _LOOKED_AT_A_TICK)
            while len(group_ids) > end and elections_left:
                elections_left -= self._look_at(group_ids.pop(), node_id)
            if not group_ids:
                del self._gone[node_id]

    def _look_at(self, group_id: int, node_id: int) -> bool:
        """Whether the group has lost its leader with the node."""
        group = self._groups.get(group_id)
        if group is None or group.failure is not None:
            return False
        if self._peers.node_of(group.core.leader_id) == node_id:
            is_crowded = len(self._groups) > _LOOKED_AT_A_TICK
            group.core.leader_lost(rank=self._rank(group), is_crowded=is_crowded)
            self.awake[group_id] = group
            return True
        if group.core.quiesced and group.elected_term and not self._has_quorum(group):
            group.core.wake()
            self.awake[group_id] = group
        return False

    def probe(self, ticks: int) -> list[Group]:
        """Makes the next quiesced leaders repeat a heartbeat, and returns their groups.

        A voter that is silent here may still reach the others and win an election. Nothing else
        would inform the old leader, which would keep serving its readers and consumers.
        """
        peers = self._peers
        is_new_round = not self._unprobed and ticks % _PROBE_INTERVAL_TICKS == 0
        if is_new_round and not all(map(peers.is_alive, peers.nodes)):
            self._unprobed = list(self._groups)[::-1]
        due: list[Group] = []
        end = max(0, len(self._unprobed) - _LOOKED_AT_A_TICK)
        while len(self._unprobed) > end and len(due) < _PROBES_A_TICK:
            group = self._groups.get(self._unprobed.pop())
            if group is None or not (group.elected_term and group.is_quiesced):
                continue
            if group.failure is None and any(map(peers.is_away, group.configuration.voters)):
                group.core.probe_followers()
                due.append(group)
        return due

    def node_back(self, node_id: int) -> None:
        """The same process, after a silence. (Replicas of another one ask who leads as soon as they
        are open.)"""
        for group in self._groups.values():
            for member in group.core.progress if group.failure is None else ():
                if self._peers.node_of(member) == node_id:
                    group.core.member_back(member)
                    if not group.core.quiesced:
                        self.awake[group.group_id] = group

    def node_leads(self, node_id: int, leads: Leads) -> None:
        """The node says what it leads. A leader that stopped alone, while all other replicas had
        stopped their clocks, could tell them nothing any more."""
        if leads.since:
            lost = [self._groups.get(group_id) for group_id, term in leads.groups if not term]
        else:
            led = dict(leads.groups)
            lost = [group for group_id, group in self._groups.items() if group_id not in led]
        for group in lost:
            if group is None or not group.core.quiesced or group.failure is not None:
                continue
            if self._peers.node_of(group.core.leader_id) == node_id:
                group.core.leader_lost(rank=self._rank(group))
                self.awake[group.group_id] = group

    def _has_quorum(self, group: Group) -> bool:
        """Of one that sleeps: its configuration is not joint."""
        voters = group.configuration.voters
        return 2 * sum(map(self._peers.is_away, voters)) < len(voters)

    def _rank(self, group: Group) -> int:
        """This voter's turn among those that are left when the leader is gone. The group's number
        turns the order, so that what one node led is spread over all others."""
        left = [v for v in group.configuration.voters if v != group.core.leader_id]
        if group.replica_id not in left:
            return len(left)
        turn = (left.index(group.replica_id) + group.group_id) % len(left)
        return turn + len(left) if group.core.avoids_leadership else turn
