"""Decides when a catch-up is too urgent for the rate limit.

The limit protects clients from the traffic of a catch-up. If the group cannot commit until the
replica has caught up, however, the limit would only make those clients wait longer.
"""

from __future__ import annotations

import asyncio

from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.group import Group
from cluster.peers import Peers
from cluster.raft.configuration import has_quorum
from cluster.raft.progress import ProgressState

_STUCK_S = 1.0  # without a commit, after which a group is taken to need all its voters


def is_needed(group: Group, replica_id: int, peers: Peers) -> bool:
    """Returns whether the limit must not delay a replica of a group that this node leads."""
    if group.group_id == CONTROLLER_GROUP_ID:
        return True
    if not group.core.progress:
        return False  # This node no longer leads.
    configuration = group.configuration
    # A catch-up holds space on this disk, and a move may be what relieves a full one.
    if peers.node_id in peers.full or peers.need_full_disk(configuration.voters):
        return True
    if not configuration.is_voter(replica_id):
        return False
    if group.core.transferee == replica_id:
        return True  # It is to become the leader.
    return not _has_quorum_without(group, replica_id, peers)


def _has_quorum_without(group: Group, replica_id: int, peers: Peers) -> bool:
    """Returns whether enough other replicas can store new entries without delay."""
    others = {}
    for member, progress in group.core.progress.items():
        if member == replica_id:
            continue
        has_room = peers.has_room(peers.node_of(member))
        is_catching_up = progress.state is ProgressState.SNAPSHOT or progress.is_paced
        if has_room and not is_catching_up:
            others[member] = progress
    return has_quorum(group.configuration, others)


class CommitWatch:
    """Notices a group that seems to have a quorum but commits nothing, as when the disk of a live
    voter hangs."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._commit_index = group.commit_index
        self._last_progress_at = asyncio.get_running_loop().time()

    def check_stuck(self) -> bool:
        """Looks at the group again, and returns whether its entries have waited for too long."""
        group = self._group
        now = asyncio.get_running_loop().time()
        is_idle = group.commit_index == group.last_index
        has_advanced = group.commit_index != self._commit_index
        if is_idle or has_advanced:
            self._commit_index = group.commit_index
            self._last_progress_at = now
        return now - self._last_progress_at >= _STUCK_S
