"""RaftCore: one replica of one Raft group, as a state machine without I/O.

    step(message), tick(), propose(...), ...     inputs; they change only memory
    ready() -> Ready                             returns what to write, send and answer
    synced(ready)                                reports that the writes of `ready` are durable
    take_committed() -> entries                  returns the entries to apply
    applied(index)                               reports the progress of the state machine

The owner of a core must follow these rules for each Ready:

- Pass `ready.entries` to the log store before calling the core again.
- Write `ready.entries`, then `ready.hard_state`, in one batch, so that a crash cannot separate
  entries from the term that they belong to.
- Send `ready.messages` immediately. Send `ready.after_sync` only when this write and all earlier
  writes of the group are durable, because a vote or an acknowledgement must survive a crash.
- Call `synced` in the order of the Ready objects. Any number of them may be outstanding.

The core has no clock and no randomness of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from cluster.buffers import Encoded
from cluster.raft import candidate, follower, leader
from cluster.raft.configuration import Configuration
from cluster.raft.errors import ChangeRefused, Throttled
from cluster.raft.log import Log, LogReader
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from cluster.raft.progress import Progress
from cluster.raft.state import RaftOptions, RaftState, RandomSource, Role

_HANDLERS: dict[type[Message], Callable[[RaftState, Any], None]] = {
    AppendEntries: follower.on_append_entries,
    AppendEntriesReply: leader.on_append_reply,
    Heartbeat: follower.on_heartbeat,
    HeartbeatReply: leader.on_heartbeat_reply,
    PreVote: follower.on_pre_vote,
    PreVoteReply: candidate.on_pre_vote_reply,
    RequestVote: follower.on_request_vote,
    RequestVoteReply: candidate.on_request_vote_reply,
    InstallSnapshot: follower.on_install_snapshot,
    InstallSnapshotReply: leader.on_install_reply,
    TimeoutNow: follower.on_timeout_now,
}


@dataclass(slots=True)
class Ready:
    """The output that a core has accumulated since the previous call of `ready`.

    `number` increases by one with each Ready of a core, and `term` is the core's term at that
    moment. `hard_state` is None when nothing has to be written; the commit index is only a hint, so
    a change to it alone causes no write. `reads` holds (context, index) pairs, each to be answered
    once that index is applied. `failed_reads` holds the contexts of reads that have lost their
    leader. `install` asks the owner to fetch a checkpoint.
    """

    number: int
    term: int
    entries: list[Entry]
    hard_state: HardState | None
    messages: list[Message]
    after_sync: list[Message]
    reads: list[tuple[object, int]]
    failed_reads: list[object]
    install: InstallSnapshot | None


class RaftCore(RaftState):
    """The public interface of this package: a replica's state (state.py) and its operations."""

    def __init__(
        self,
        *,
        replica_id: int,
        store: LogReader,
        hard_state: HardState,
        configurations: Sequence[tuple[int, Configuration]],
        applied_index: int,
        options: RaftOptions,
        random: RandomSource,
        is_away: Callable[[int], bool] = lambda _: False,
    ) -> None:
        """Everything that `store` holds counts as durable.

        `configurations` holds (index, configuration) pairs in ascending order, starting with the
        base configuration; see LogStore. `is_away` reports whether the node of another replica is
        currently known to be down. A quiesced group has no heartbeats and relies on it instead.
        """
        assert replica_id > 0, "replica ids start at 1"
        log = Log(
            store,
            commit_index=min(hard_state.commit_index, store.last_index),
            applied_index=applied_index,
        )
        super().__init__(replica_id, log, hard_state, configurations, options, random, is_away)
        self._emitted_hard_state = (hard_state.term, hard_state.voted_for)
        self._emitted_commit_index = applied_index
        self._emitted_install: InstallSnapshot | None = None
        self._ready_number = 0

    # --- status ----------------------------------------------------------------------------------

    @property
    def progress(self) -> dict[int, Progress]:
        """The replication progress of every member. It is empty unless this replica leads."""
        return self.leadership.progress if self.leadership else {}

    def is_in_sync(self, replica_id: int) -> bool:
        """See leader.is_in_sync. Returns False on a follower, and for a non-member."""
        return replica_id in self.progress and leader.is_in_sync(self, replica_id)

    def has_stayed_behind(self, replica_id: int) -> bool:
        """See leader.has_stayed_behind. Returns False on a follower, and for a non-member."""
        return replica_id in self.progress and leader.has_stayed_behind(self, replica_id)

    @property
    def has_waiting_followers(self) -> bool:
        """Whether a follower of this leader needs to learn of commits soon."""
        for member, progress in self.progress.items():
            if not progress.may_lag and member != self.replica_id:
                return True
        return False

    @property
    def transferee(self) -> int:
        return self.leadership.transferee if self.leadership else 0

    @property
    def has_committed(self) -> bool:
        """Whether `take_committed` would return any entries."""
        log, handed = self.log, self._emitted_commit_index
        return log.commit_index > handed and log.durable_index > handed

    @property
    def has_output(self) -> bool:
        """Whether `ready` may return anything to send, write, confirm or fetch."""
        if (
            self.log.unstable
            or self.outbox
            or self.after_sync
            or self.failed_reads
            or self.install is not self._emitted_install
            or (self.term, self.voted_for) != self._emitted_hard_state
        ):
            return True
        return self.leadership is not None and leader.has_pending_work(self, self.leadership)

    @property
    def has_work(self) -> bool:
        """Whether there is any output, or anything to apply."""
        return self.has_committed or self.has_output

    @property
    def leads_since_index(self) -> int:
        """The index of the no-op that began this leader's term, or 0 on a non-leader."""
        return self.leadership.first_index_of_term if self.leadership else 0

    # --- requests --------------------------------------------------------------------------------

    def propose(self, datas: Sequence[Encoded], *, expected_term: int = 0) -> int:
        """Appends commands and returns the index of the first.

        Raises NotLeader, Transferring or Throttled, in which case nothing was appended.
        """
        self.check_proposal(expected_term)
        return self.append_checked(datas)

    def check_proposal(self, expected_term: int) -> None:
        """Raises NotLeader, Transferring or Throttled unless commands are accepted now."""
        lead = leader.require_leader(self, expected_term=expected_term)
        if lead.uncommitted_bytes >= self.options.uncommitted_bytes_max:
            raise Throttled(
                f"{lead.uncommitted_bytes} bytes wait for a quorum, at most "
                f"{self.options.uncommitted_bytes_max}"
            )

    def append_checked(self, datas: Sequence[Encoded]) -> int:
        """Appends commands that have passed `check_proposal` in this term, and returns the index
        of the first."""
        assert self.leadership is not None, "only a leader appends commands"
        if self.quiesced:
            self.wake()
        return leader.append(self, self.leadership, EntryKind.COMMAND, datas)

    def propose_learners(self, learners: Sequence[int]) -> int:
        """Replaces the set of learners. Raises NotLeader, Transferring or ChangeRefused."""
        current = self.configuration
        if any(current.is_voter(r) for r in learners):
            raise ChangeRefused(f"{sorted(learners)}: a voter of {current} can not be a learner")
        return leader.propose_configuration(self, current.with_learners(learners))

    def propose_voters(self, voters: Sequence[int]) -> int:
        """Starts a joint-consensus change to `voters`.

        The leader leaves the joint configuration automatically once it is committed. Raises
        NotLeader, Transferring or ChangeRefused.
        """
        current = self.configuration
        if current.is_joint or tuple(sorted(set(voters))) == current.voters:
            return leader.propose_configuration(self, current)  # raises, with the reason
        return leader.propose_configuration(self, current.joint_to(voters))

    def read_index(self, context: object) -> None:
        """Requests a linearizable read. The result appears in Ready.reads or Ready.failed_reads."""
        if self.leadership is None:
            self.failed_reads.append(context)
        else:
            leader.read_index(self, context)

    def transfer_leadership(self, target: int) -> None:
        """Starts a leadership transfer, which is abandoned after an election timeout.

        Raises NotLeader or ChangeRefused.
        """
        leader.require_leader(self)
        leader.transfer_leadership(self, target)

    def campaign(self) -> None:
        """Starts an election with a pre-vote now, as the first replica of a new group does."""
        if self.role is not Role.LEADER and not self.hears_leader:
            candidate.campaign(self)

    def go_on_alone(self) -> None:
        """Makes this replica the only voter, discarding entries that only the others had.

        Only an operator can know that the other voters are permanently lost. Raises ChangeRefused
        while the group has a leader.
        """
        if self.hears_leader:
            raise ChangeRefused("the group has a leader")
        candidate.go_on_alone(self)

    def set_avoids_leadership(self, avoids_leadership: bool) -> None:
        """Sets whether this replica should avoid becoming leader.

        If so, it still votes and keeps a leadership that it has, but campaigns only after the other
        voters have let two election timeouts pass.
        """
        if avoids_leadership != self.avoids_leadership:
            self.avoids_leadership = avoids_leadership
            self.draw_election_timeout()

    def set_may_lag(self, may_lag: bool) -> None:
        """Sets whether a follower can learn of commits from the next append or heartbeat."""
        has_ended = self.may_lag and not may_lag
        self.may_lag = may_lag
        if has_ended:
            follower.request_commit(self)

    # --- events ----------------------------------------------------------------------------------

    def tick(self, write_ticks: int = 0) -> None:
        """`write_ticks` is how long this replica and a quorum currently need to make a write
        durable. It lengthens only the timeouts that wait for writes, and so not a leader's lease.
        """
        if self.quiesced:
            return
        self.write_ticks = write_ticks
        if self.role is Role.LEADER:
            leader.tick(self)
        elif self.role is Role.FOLLOWER:
            follower.tick(self)
        else:
            candidate.tick(self)

    def member_back(self, replica_id: int) -> None:
        """Reports that a replica's node is reachable again after a silence.

        The leader wakes the group if that replica missed the quiesce request or any entries.
        """
        progress = self.progress.get(replica_id)
        if progress is None:
            return
        if not progress.quiesced or progress.match_index < self.log.last_index:
            self.wake()

    def leader_lost(self, *, rank: int = 0, is_crowded: bool = False) -> None:
        """Reports that the leader's node is down, which ends the leader's lease on this replica.

        The remaining voters campaign one after another, in order of `rank` (0 is first). The
        interval exceeds the offset between two nodes' ticks, and the first voter waits until the
        others have detected the failure too. Random timeouts would take longer, and could let two
        voters campaign at once and split the vote.

        `is_crowded` lengthens the interval, because an election takes longer when thousands of
        groups hold one. The call does not affect a replica whose lease has already ended.
        """
        ticks = self.options.election_ticks
        interval_ticks = ticks if is_crowded else max(2, ticks // 4)
        self.wake()
        if self.role is Role.FOLLOWER and self.election_elapsed < ticks:
            self.election_elapsed = ticks
            self.election_timeout = ticks + 2 + rank * interval_ticks

    def expect_leader(self) -> None:
        """Delays the first campaign in a new group whose first leader is another replica.

        That replica campaigns as soon as its node has opened it. When a thousand groups are created
        at once this can take longer than an election timeout, and a second candidate would split
        the vote.
        """
        self.election_timeout += 2 * self.options.election_ticks

    def ask(self, leader_id: int) -> None:
        """Sends a pre-vote from a newly opened replica to the leader that other nodes report.

        If that replica leads, it responds with a heartbeat. Otherwise the election timeout expires
        as usual.
        """
        candidate.ask(self, [leader_id])

    def announce_commit(self) -> None:
        """Makes a leader send its commit index to all followers in the next turn."""
        if self.leadership is not None:
            self.leadership.heartbeat_elapsed = self.options.heartbeat_ticks

    def probe_followers(self) -> None:
        """Makes a quiesced leader repeat its heartbeat. A follower in a later term rejects it."""
        if self.role is Role.LEADER and self.quiesced:
            leader.assert_leadership(self)

    def unreachable(self, replica_id: int) -> None:
        """Reports that the transport may have lost messages to a replica."""
        if self.role is Role.LEADER:
            leader.unreachable(self, replica_id)

    def not_sent(self, message: AppendEntries) -> None:
        """Reports that the owner dropped `message`, which came from `ready`, along with all later
        messages with entries for the same replica."""
        if self.role is Role.LEADER:
            leader.not_sent(self, message)

    def step(self, message: Message) -> None:
        """Processes a message from a replica of this group."""
        assert message.to == self.replica_id, f"{message} is not for replica {self.replica_id}"
        if self.quiesced and not self._keeps_quiescence(message):
            self.wake()
        if message.term > self.term:
            if not self._accept_higher_term(message):
                return
        elif message.term < self.term:
            self._answer_lower_term(message)
            return
        _HANDLERS[type(message)](self, message)

    def _keeps_quiescence(self, message: Message) -> bool:
        if isinstance(message, Heartbeat):
            return message.quiesce
        if isinstance(message, HeartbeatReply):
            return message.quiesced
        if isinstance(message, PreVote):
            return self.role is Role.LEADER  # it answers with a heartbeat
        return isinstance(message, PreVoteReply)  # the leader's heartbeat may have arrived first

    def _accept_higher_term(self, message: Message) -> bool:
        """Steps down if the sender really is in a higher term. Returns False if the message must be
        ignored."""
        if isinstance(message, PreVote):
            return True  # its term is only proposed
        if isinstance(message, PreVoteReply) and message.granted:
            return True  # it echoes the proposed term
        if isinstance(message, RequestVote):
            if self.hears_leader and not message.leadership_transfer:
                return False  # a removed or partitioned replica must not depose a live leader
            self.become_follower(term=message.term, leader_id=0)
            return True
        from_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
        self.become_follower(term=message.term, leader_id=message.sender if from_leader else 0)
        return True

    def _answer_lower_term(self, message: Message) -> None:
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            # The reply makes a stale leader step down. Without it, a replica with a higher term
            # could never rejoin: it ignores that leader, and its own pre-votes are rejected.
            self.after_sync.append(
                AppendEntriesReply(self.replica_id, message.sender, self.term, False, 0)
            )
        elif isinstance(message, PreVote):
            self.after_sync.append(PreVoteReply(self.replica_id, message.sender, self.term, False))

    # --- output ----------------------------------------------------------------------------------

    def ready(self, may_write: bool = True) -> Ready:
        """Returns and clears the pending output. The store must receive its `entries` before the
        core is called again.

        Without `may_write`, the writes and the messages that wait for them stay for a later Ready.
        """
        log = self.log
        self._ready_number += 1
        reads = [] if self.leadership is None else leader.collect(self, self.leadership)
        hard_state = install = None
        hard = (self.term, self.voted_for)
        entries: list[Entry] = []
        after_sync: list[Message] = []
        must_write = hard != self._emitted_hard_state or log.unstable
        if may_write or not must_write:
            after_sync, self.after_sync = self.after_sync, []
        if may_write and must_write:
            entries = log.hand_over(self._ready_number)
            # Writing the commit index with entries costs nothing and speeds up a restart.
            hard_state = HardState(self.term, self.voted_for, log.commit_index)
            self._emitted_hard_state = hard
        if self.install is not self._emitted_install:
            install = self._emitted_install = self.install
        ready = Ready(
            self._ready_number,
            self.term,
            entries,
            hard_state,
            self.outbox,
            after_sync,
            reads,
            self.failed_reads,
            install,
        )
        self.outbox, self.failed_reads = [], []
        return ready

    def take_appends(self) -> list[Message]:
        """Returns the messages that carry a leader's new entries, ahead of the Ready that stores
        them. A leader may replicate an entry before it has it on disk (Raft thesis, §10.2.1)."""
        if self.leadership is None or not self.log.unstable:
            return []
        leader.replicate(self, self.leadership)
        messages, self.outbox = self.outbox, []
        return messages

    def take_committed(self) -> list[Entry]:
        """Returns the next entries to apply: committed, locally durable and not yet returned."""
        log, options, handed = self.log, self.options, self._emitted_commit_index
        high = min(log.commit_index, log.durable_index)
        if high <= handed:
            return []
        high = min(high, handed + options.entries_max)
        committed = log.entries(handed + 1, high, options.apply_bytes_max)
        self._emitted_commit_index = committed[-1].index
        return committed

    def put_back_committed(self, index: int) -> None:
        """Makes `take_committed` return the entries above `index` again."""
        assert self.log.applied_index <= index <= self._emitted_commit_index, f"{index} is not out"
        self._emitted_commit_index = index

    def synced(self, ready: Ready) -> None:
        """Reports that `ready` and all earlier ones are durable.

        If entries of that write have been overwritten since, it counts only up to the first of
        them, because their replacements may not be durable yet.
        """
        self.log.synced(ready.number)
        if self.leadership is not None:
            leader.synced(self, self.leadership)

    def applied(self, index: int) -> None:
        """Reports that the state machine has applied all entries up to `index`."""
        log = self.log
        assert log.applied_index <= index <= min(log.commit_index, log.durable_index), (
            f"applied {index}, was {log.applied_index}, commit {log.commit_index}, "
            f"durable {log.durable_index}"
        )
        log.applied_index = index

    def wants_checkpoint(self, *, index: int, term: int) -> bool:
        """Returns whether a fetched checkpoint is still needed. Call it just before installing.

        The result is False if the log now covers the checkpoint. Installing it would then discard
        later entries, which this replica may have acknowledged; call `snapshot_refused` instead.
        """
        log = self.log
        return index > log.commit_index and not log.matches(index, term)

    def snapshot_installed(self, *, index: int, configuration: Configuration) -> None:
        """Reports that the store has switched to a checkpoint at `index`. The next `synced` must
        cover that write."""
        assert index > self.log.commit_index, f"checkpoint {index} <= {self.log.commit_index}"
        install, self.install = self.install, None
        self._emitted_install = None
        self.log.reset_to(index)
        self._emitted_hard_state = (-1, -1)  # forces a write, so that the reply waits for the fsync
        self.set_configurations([(index, configuration)])
        self._emitted_commit_index = index
        if install is not None:
            self.after_sync.append(
                InstallSnapshotReply(self.replica_id, install.sender, self.term, True, index)
            )

    def snapshot_refused(self) -> None:
        """Reports that the checkpoint is no longer needed, or unavailable from that sender."""
        install, self.install = self.install, None
        self._emitted_install = None
        if install is not None:
            self.after_sync.append(
                InstallSnapshotReply(
                    self.replica_id, install.sender, self.term, False, self.log.commit_index
                )
            )
