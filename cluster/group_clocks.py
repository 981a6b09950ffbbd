"""Tracks which groups have running timers, and wakes quiesced groups.

A quiesced group sends no heartbeats and relies on node liveness instead. It may have to wake when a
node fails, returns or stops leading it. A node can have thousands of replicas, so only the groups
that must act are woken.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.group import Group
from cluster.interfaces import Leads
from cluster.peers import Peers

# A failed node may have led thousands of groups. Electing all at once would block other work for
# seconds.
_ELECTIONS_PER_TICK = 100
_GROUPS_CHECKED_PER_TICK = 2_000  # about 5 ms of work
_PROBES_PER_TICK = 20
_PROBE_INTERVAL_TICKS = 20


class GroupClocks:
    """`awake` holds the groups whose timers are running, by group id."""

    def __init__(self, groups: Mapping[int, Group], peers: Peers) -> None:
        self.awake: dict[int, Group] = {}
        self._groups = groups
        self._peers = peers
        # Group ids for each failed node, the next one last.
        self._unchecked_by_node: dict[int, list[int]] = {}
        self._unprobed: list[int] = []  # groups that remain in this round of probes

    def tick(self, group: Group, write_ticks: int) -> bool:
        """Advances a group's timers and returns whether it now has work for a turn."""
        core = group.core
        before = (core.term, core.leader_id, core.role)
        core.tick(write_ticks)
        if core.has_work or before != (core.term, core.leader_id, core.role):
            return True
        if core.quiesced:
            del self.awake[group.group_id]
        return False

    def opened(self, group: Group) -> None:
        """Makes a reopened replica look for its leader, which may be quiesced.

        It sends a pre-vote to the leader that other nodes report. If none is known, it campaigns
        soon, without waiting for an election timeout. Asking only the leader keeps a node that
        returns with thousands of replicas from flooding every peer.
        """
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
        """Handles a node that has gone silent or restarted.

        The groups that it led hold elections, and local leaders that lost their quorum wake to
        detect that. All nodes process the groups in about the same order: active groups first,
        starting with the controller.
        """
        ordered = sorted(self._groups, key=lambda group_id: (group_id not in self.awake, group_id))
        self._unchecked_by_node[node_id] = ordered[::-1]
        self.process_node_failures()

    def process_node_failures(self) -> None:
        """Checks the next slice of groups that a node failure may affect."""
        for node_id, group_ids in list(self._unchecked_by_node.items()):
            elections_left, end = (
                _ELECTIONS_PER_TICK,
                max(0, len(group_ids) - _GROUPS_CHECKED_PER_TICK),
            )
            while len(group_ids) > end and elections_left:
                elections_left -= self._check_group(group_ids.pop(), node_id)
            if not group_ids:
                del self._unchecked_by_node[node_id]

    def _check_group(self, group_id: int, node_id: int) -> bool:
        """Wakes a group if the node's failure affects it. Returns whether it lost its leader."""
        group = self._groups.get(group_id)
        if group is None or group.failure is not None:
            return False
        if self._peers.node_of(group.core.leader_id) == node_id:
            is_crowded = len(self._groups) > _GROUPS_CHECKED_PER_TICK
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
        end = max(0, len(self._unprobed) - _GROUPS_CHECKED_PER_TICK)
        while len(self._unprobed) > end and len(due) < _PROBES_PER_TICK:
            group = self._groups.get(self._unprobed.pop())
            if group is None or not (group.elected_term and group.is_quiesced):
                continue
            if group.failure is None and any(map(peers.is_away, group.configuration.voters)):
                group.core.probe_followers()
                due.append(group)
        return due

    def node_back(self, node_id: int) -> None:
        """Handles a node that returns from a silence without having restarted. After a restart, its
        replicas look for their leaders as soon as they open."""
        for group in self._groups.values():
            for member in group.core.progress if group.failure is None else ():
                if self._peers.node_of(member) == node_id:
                    self._member_back(group, member)

    def node_restarted(self, node_id: int) -> None:
        """Handles a node that runs a new process. A learner that was added while the node was down
        has no log yet, so it cannot look for its leader, which must wake instead."""
        self.node_gone(node_id)
        for group in self._groups.values():
            for learner in group.configuration.learners if group.failure is None else ():
                if self._peers.node_of(learner) == node_id:
                    self._member_back(group, learner)

    def _member_back(self, group: Group, member: int) -> None:
        group.core.member_back(member)
        if not group.core.quiesced:
            self.awake[group.group_id] = group

    def node_leads(self, node_id: int, leads: Leads) -> None:
        """Starts elections in quiesced groups that a node reports it no longer leads. A leader
        replica that stopped on a live node cannot notify its quiesced followers itself."""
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
        """Returns whether most voters are up. A quiesced group is never in joint consensus."""
        voters = group.configuration.voters
        return 2 * sum(map(self._peers.is_away, voters)) < len(voters)

    def _rank(self, group: Group) -> int:
        """Returns this replica's position in the campaign order of the remaining voters. The group
        id rotates the order, which spreads a failed node's leaderships over the other nodes."""
        left = [v for v in group.configuration.voters if v != group.core.leader_id]
        if group.replica_id not in left:
            return len(left)
        rank = (left.index(group.replica_id) + group.group_id) % len(left)
        return rank + len(left) if group.core.avoids_leadership else rank
