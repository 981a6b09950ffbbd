"""Holds a leader's state for one replica that is catching up. laggards.py explains the protocol.

While the replica's node has a rate limit, the leader does two things for it:

- It *paces* the replica, so that Raft sends it only as many bytes as have been allowed (see
  raft/progress.py). An urgent replica is not paced.
- It *pins* the log, so that a checkpoint does not delete the entries that the replica still needs.
  Otherwise a slow replica would need one checkpoint after another, and never finish.
"""

from __future__ import annotations

from cluster.catch_up_urgency import CommitWatch, is_needed
from cluster.group import Group
from cluster.peers import Peers
from cluster.raft.progress import Progress, ProgressState
from cluster.v1 import calls_pb2 as pb

_PIN_SLACK_BYTES = 64 << 20  # A replica that falls this much further behind loses its pin.


class Laggard:
    """Paces one replica, keeps the log for it and measures what it lacks, during one term."""

    def __init__(self, group: Group, replica_id: int, progress: Progress) -> None:
        assert group.core.leadership is not None, f"group {group.group_id} is not led here"
        self.group = group
        self.replica_id = replica_id
        self.progress = progress
        # How far the replica's node has fetched a checkpoint, according to its latest response.
        self.fetched = pb.Fetched(held_index=progress.next_index - 1)
        self.is_urgent = False
        self._leadership = group.core.leadership
        self._commits = CommitWatch(group)
        self._reported_sent_bytes = progress.sent_bytes
        self._reported_appended_bytes = self._leadership.appended_bytes
        self._backlog_bytes = self._missing_bytes()  # when the copying began
        self._pinned_index: int | None = None  # its element of `group.pinned`

    @property
    def needs_checkpoint(self) -> bool:
        return self.progress.state is ProgressState.SNAPSHOT

    @property
    def needs_grant(self) -> bool:
        if self.needs_checkpoint:
            return False  # Its own node paces the fetch.
        return self.progress.allowance(self._leadership.appended_bytes) <= 0

    @property
    def is_over(self) -> bool:
        """Whether all committed entries have been sent, or this node no longer leads it."""
        if self.group.failure is not None:
            return True
        if self.group.core.progress.get(self.replica_id) is not self.progress:
            return True  # The term has ended, or the replica has left the group.
        is_all_sent = self.progress.next_index > self.group.commit_index
        return is_all_sent and self.progress.state is ProgressState.REPLICATE

    def update_urgency(self, peers: Peers) -> None:
        is_group_stuck = self._commits.check_stuck()
        if is_needed(self.group, self.replica_id, peers):
            self.is_urgent = True
        else:
            self.is_urgent = is_group_stuck and self.group.configuration.is_voter(self.replica_id)

    # --- reports ---------------------------------------------------------------------------------

    def next_report(self, *, is_last: bool) -> pb.Lag:
        """Returns what the replica lacks, and what has happened since the previous report."""
        sent_bytes = self.progress.sent_bytes - self._reported_sent_bytes
        appended_bytes = self._leadership.appended_bytes - self._reported_appended_bytes
        self._reported_sent_bytes = self.progress.sent_bytes
        self._reported_appended_bytes = self._leadership.appended_bytes
        return pb.Lag(
            group_id=self.group.group_id,
            replica_id=self.replica_id,
            missing_bytes=0 if is_last else self._missing_bytes(),
            sent_bytes=sent_bytes,
            appended_bytes=appended_bytes,
            is_urgent=self.is_urgent,
            is_last=is_last,
        )

    def _missing_bytes(self) -> int:
        log = self.group.log
        if not self.needs_checkpoint:
            return log.bytes_between(self.progress.next_index, log.last_index)
        entry_bytes = log.bytes_between(self.fetched.held_index + 1, log.last_index)
        checkpoint_bytes = self.group.snapshots.usage.live_bytes()
        return max(0, entry_bytes) + checkpoint_bytes

    # --- the limit -------------------------------------------------------------------------------

    def apply_limit(self) -> None:
        """Starts or continues the pacing, and moves the pin to what the replica needs now."""
        if self.is_urgent:
            self.progress.unpace()
        elif not self.progress.is_paced or self.needs_checkpoint:  # A fetch uses up the allowance.
            self.progress.pace(self._leadership.appended_bytes)
        self._unpin_log()
        self._pin_log()

    def lift_limit(self) -> None:
        self.progress.unpace()
        self._unpin_log()

    def _pin_log(self) -> None:
        """Keeps the entries that the replica needs. A replica whose fetch has not begun gets a
        later checkpoint instead, and so does one that falls further behind."""
        if self.needs_checkpoint and not self.fetched.checkpoint_index:
            self._backlog_bytes = self._missing_bytes()  # The copying has yet to begin.
            return
        log = self.group.log
        index = self._last_unneeded_index()
        kept_bytes = log.bytes_between(index + 1, log.last_index)
        is_falling_behind = kept_bytes > self._backlog_bytes + _PIN_SLACK_BYTES
        is_compacted = index + 1 < log.first_index
        if is_falling_behind or is_compacted:
            return
        self._pinned_index = index
        self.group.pinned.append(index)

    def _unpin_log(self) -> None:
        if self._pinned_index is not None:
            self.group.pinned.remove(self._pinned_index)
            self._pinned_index = None

    def _last_unneeded_index(self) -> int:
        if self.needs_checkpoint:
            return self.fetched.checkpoint_index
        if self.progress.inflight:
            return self.progress.match_index  # The entries in flight may have to be sent again.
        return self.progress.next_index - 1
