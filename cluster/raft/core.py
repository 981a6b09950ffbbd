"""RaftCore: one replica of one group, as a machine that is fed and drained.

    step(message), tick(), propose(...), ...     feed it; it changes only memory
    ready() -> Ready                             drain it: what to write, send, answer
    synced(ready)                                entries and hard state of `ready` are on disk
    take_committed() -> entries                  what to apply now
    applied(index)                               the state machine is that far

The owner gives `ready.entries` to the store before it touches the core again. It may drain many
times before the first `synced`, which comes in the order of the readies. It writes
`ready.entries`, then `ready.hard_state` (rule R2) in one batch, sends `ready.messages` at once and
`ready.after_sync` not before its write and all earlier ones of the group are on disk (rule R1).
The core has no clock, no IO and no randomness of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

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
    """What one drain found. `number` rises by one per Ready of a core; `term` is the core's at that
    moment. `hard_state` is None when nothing has to be on disk: a changed commit_index alone is a
    hint. `reads` are (context, index): answer once applied that far; `failed_reads` are contexts
    whose leader is gone. `install` orders a checkpoint fetch."""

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
    """The replica's state (state.py) with all that may be done to it from outside of this room."""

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
        """`configurations`: (index, configuration) rising, the base first; see LogStore. Everything
        the store holds counts as durable. `is_away` tells whether the node of another replica is
        known to be gone just now (rule R20)."""
        assert replica_id > 0, "replica ids start at 1"
        log = Log(
            store,
            commit_index=min(hard_state.commit_index, store.last_index),
            applied_index=applied_index,
        )
        super().__init__(replica_id, log, hard_state, configurations, options, random, is_away)
        self._handed_hard_state = (hard_state.term, hard_state.voted_for)
        self._handed_committed = applied_index
        self._handed_install: InstallSnapshot | None = None
        self._number = 0

    # --- what it is ------------------------------------------------------------------------------

    @property
    def progress(self) -> dict[int, Progress]:
        """Of every member while leading, else empty."""
        return self.leadership.progress if self.leadership else {}

    def is_in_sync(self, replica_id: int) -> bool:
        """See leader.is_in_sync. False when not leading or not a member."""
        return replica_id in self.progress and leader.is_in_sync(self, replica_id)

    def has_stayed_behind(self, replica_id: int) -> bool:
        """See leader.has_stayed_behind. False when not leading or not a member."""
        return replica_id in self.progress and leader.has_stayed_behind(self, replica_id)

    @property
    def transferee(self) -> int:
        return self.leadership.transferee if self.leadership else 0

    @property
    def has_committed(self) -> bool:
        """Would `take_committed` find something?"""
        log, handed = self.log, self._handed_committed
        return log.commit_index > handed and log.durable_index > handed

    @property
    def has_work(self) -> bool:
        """Is there something for a turn: to say, to store, to confirm or to apply?"""
        if (
            self.outbox
            or self.after_sync
            or self.log.unstable
            or self.failed_reads
            or self.has_committed
            or (self.term, self.voted_for) != self._handed_hard_state
        ):
            return True
        return self.leadership is not None and leader.has_due(self, self.leadership)

    @property
    def leads_since_index(self) -> int:
        """Index of the no-op that opened this leader's term; 0 when not leading."""
        return self.leadership.first_index_of_term if self.leadership else 0

    # --- requests --------------------------------------------------------------------------------

    def propose(self, datas: list[bytes], *, expected_term: int = 0) -> int:
        """Append commands; the index of the first. Raises NotLeader, Transferring, Throttled: then
        nothing was appended."""
        lead = leader.check_leads(self, expected_term=expected_term)
        if lead.uncommitted_bytes >= self.options.uncommitted_bytes_max:
            raise Throttled(
                f"{lead.uncommitted_bytes} bytes wait for a quorum, at most "
                f"{self.options.uncommitted_bytes_max}"
            )
        self.wake()
        return leader.append(self, lead, EntryKind.COMMAND, datas)

    def propose_learners(self, learners: Sequence[int]) -> int:
        """Raises NotLeader, Transferring, ChangeRefused."""
        current = self.configuration
        if any(current.is_voter(r) for r in learners):
            raise ChangeRefused(f"{sorted(learners)}: a voter of {current} can not be a learner")
        return leader.propose_configuration(self, current.with_learners(learners))

    def propose_voters(self, voters: Sequence[int]) -> int:
        """Start the joint change to `voters`; the leader leaves the joint state by itself once that
        is committed. Raises NotLeader, Transferring, ChangeRefused."""
        current = self.configuration
        if current.is_joint or tuple(sorted(set(voters))) == current.voters:
            return leader.propose_configuration(self, current)  # refused, with the reason
        return leader.propose_configuration(self, current.joint_to(voters))

    def read_index(self, context: object) -> None:
        """Ask for a linearizable read; answered in Ready.reads or Ready.failed_reads."""
        if self.leadership is None:
            self.failed_reads.append(context)
        else:
            leader.read_index(self, context)

    def transfer_leadership(self, target: int) -> None:
        """Raises NotLeader, ChangeRefused. Ends by itself after an election timeout."""
        leader.check_leads(self)
        leader.transfer_leadership(self, target)

    def campaign(self) -> None:
        """Start an election (with pre-vote) now, e.g. on the first replica of a new group."""
        if self.role is not Role.LEADER and not self.hears_leader:
            candidate.campaign(self)

    def go_on_alone(self) -> None:
        """The other voters are lost for good, as only a person can know: what they alone had is
        gone. Raises ChangeRefused while there is a leader."""
        if self.hears_leader:
            raise ChangeRefused("the group has a leader")
        candidate.go_on_alone(self)

    def set_avoids_leadership(self, avoids_leadership: bool) -> None:
        """Whether this replica should rather not lead. It still votes, goes on leading if it does,
        and campaigns when the others have let two election timeouts pass."""
        if avoids_leadership != self.avoids_leadership:
            self.avoids_leadership = avoids_leadership
            self.draw_election_timeout()

    # --- events ----------------------------------------------------------------------------------

    def tick(self) -> None:
        if self.quiesced:
            return
        if self.role is Role.LEADER:
            leader.tick(self)
        elif self.role is Role.FOLLOWER:
            follower.tick(self)
        else:
            candidate.tick(self)

    def member_back(self, replica_id: int) -> None:
        """Its node is there again, after a silence. If this leader let the group sleep meanwhile,
        or changed its log, it speaks up."""
        progress = self.progress.get(replica_id)
        if progress is None:
            return
        if not progress.quiesced or progress.match_index < self.log.last_index:
            self.wake()

    def leader_lost(self, *, rank: int = 0, is_crowded: bool = False) -> None:
        """The leader's node is gone: no lease of its counts any more. The voters that are left
        campaign one after the other, in the order of their `rank` (0 is first). A turn is longer
        than the clocks of two nodes are apart, and the first one waits until the others know, too:
        random timeouts would take longer, and two would campaign at once and split the votes.
        `is_crowded`: thousands of groups elect, so it takes longer until the first one has won.
        Whoever knows it already goes on as before."""
        ticks = self.options.election_ticks
        turn = ticks if is_crowded else max(2, ticks // 4)
        self.wake()
        if self.role is Role.FOLLOWER and self.election_elapsed < ticks:
            self.election_elapsed = ticks
            self.election_timeout = ticks + 2 + rank * turn

    def expect_leader(self) -> None:
        """The group is new, and one of the others campaigns as soon as its node has opened its
        replica. Where a thousand are created at once that may take longer than an election timeout,
        and two candidates would split the votes."""
        self.election_timeout += 2 * self.options.election_ticks

    def ask(self, leader_id: int) -> None:
        """This replica was opened, and others know that one as the leader. If it is, it speaks up;
        else an election timeout passes as ever."""
        candidate.ask(self, [leader_id])

    def announce_commit(self) -> None:
        """A leader's next turn tells all followers the commit index."""
        if self.leadership is not None:
            self.leadership.heartbeat_elapsed = self.options.heartbeat_ticks

    def probe_followers(self) -> None:
        """Makes a quiesced leader repeat its heartbeat. A follower in a later term rejects it."""
        if self.role is Role.LEADER and self.quiesced:
            leader.speak_up(self)

    def unreachable(self, replica_id: int) -> None:
        if self.role is Role.LEADER:
            leader.unreachable(self, replica_id)

    def not_sent(self, message: AppendEntries) -> None:
        """The message, which `ready` gave, was not sent; nor were those after it to that replica
        that have entries."""
        if self.role is Role.LEADER:
            leader.not_sent(self, message)

    def step(self, message: Message) -> None:
        assert message.to == self.replica_id, f"{message} is not for replica {self.replica_id}"
        if self.quiesced and not self._may_sleep_over(message):
            self.wake()
        if message.term > self.term:
            if not self._accept_higher_term(message):
                return
        elif message.term < self.term:
            self._answer_lower_term(message)
            return
        _HANDLERS[type(message)](self, message)

    def _may_sleep_over(self, message: Message) -> bool:
        if isinstance(message, Heartbeat):
            return message.quiesce
        if isinstance(message, HeartbeatReply):
            return message.quiesced
        if isinstance(message, PreVote):
            return self.role is Role.LEADER  # it answers that it leads
        return isinstance(message, PreVoteReply)  # the leader's word may have come first

    def _accept_higher_term(self, message: Message) -> bool:
        """Step down if the sender's term is real. False: the message ends here."""
        if isinstance(message, PreVote):
            return True  # asks about a term that nobody is in yet
        if isinstance(message, PreVoteReply) and message.granted:
            return True  # carries the term that the campaign asked for
        if isinstance(message, RequestVote):
            if self.hears_leader and not message.leadership_transfer:
                return False  # a removed or cut-off replica must not disrupt (rule R7)
            self.become_follower(term=message.term, leader_id=0)
            return True
        from_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
        self.become_follower(term=message.term, leader_id=message.sender if from_leader else 0)
        return True

    def _answer_lower_term(self, message: Message) -> None:
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            # Tells a leader of an older term that it is one; frees a replica that is stuck with a
            # higher term behind pre-vote (rule R6).
            self.after_sync.append(
                AppendEntriesReply(self.replica_id, message.sender, self.term, False, 0)
            )
        elif isinstance(message, PreVote):
            self.after_sync.append(PreVoteReply(self.replica_id, message.sender, self.term, False))

    # --- draining --------------------------------------------------------------------------------

    def ready(self) -> Ready:
        """Everything that is due. The store must have `entries` before the next call to the
        core."""
        log = self.log
        self._number += 1
        reads = [] if self.leadership is None else leader.collect(self, self.leadership)
        hard_state = install = None
        hard = (self.term, self.voted_for)
        if hard != self._handed_hard_state or log.unstable:
            # With entries the commit index rides along for free: it spares replay after a restart.
            hard_state = HardState(self.term, self.voted_for, log.commit_index)
            self._handed_hard_state = hard
        if self.install is not self._handed_install:
            install = self._handed_install = self.install
        ready = Ready(
            self._number,
            self.term,
            log.hand_over(self._number),
            hard_state,
            self.outbox,
            self.after_sync,
            reads,
            self.failed_reads,
            install,
        )
        self.outbox, self.after_sync, self.failed_reads = [], [], []
        return ready

    def take_committed(self) -> list[Entry]:
        """Entries to apply: committed, on this replica's own disk, not handed out before."""
        log, options, handed = self.log, self.options, self._handed_committed
        high = min(log.commit_index, log.durable_index)
        if high <= handed:
            return []
        high = min(high, handed + options.entries_max)
        committed = log.entries(handed + 1, high, options.apply_bytes_max)
        self._handed_committed = committed[-1].index
        return committed

    def synced(self, ready: Ready) -> None:
        """`ready` and all before it are on disk. A claim of an older term about entries that were
        overwritten since counts only up to the overwriting (rule R11)."""
        self.log.synced(ready.number)
        if self.role is Role.LEADER:
            leader.synced(self)

    def applied(self, index: int) -> None:
        log = self.log
        assert log.applied_index <= index <= min(log.commit_index, log.durable_index), (
            f"applied {index}, was {log.applied_index}, commit {log.commit_index}, "
            f"durable {log.durable_index}"
        )
        log.applied_index = index

    def wants_checkpoint(self, *, index: int, term: int) -> bool:
        """To be asked right before the store switches to a fetched checkpoint. False when the log
        holds all of it by now: a switch would throw away entries after it, which this replica may
        have acknowledged. Then call `snapshot_refused`."""
        log = self.log
        return index > log.commit_index and not log.matches(index, term)

    def snapshot_installed(self, *, index: int, configuration: Configuration) -> None:
        """The store has switched to a checkpoint of `index` (in the batch of the next `synced`)."""
        assert index > self.log.commit_index, f"checkpoint {index} <= {self.log.commit_index}"
        install, self.install = self.install, None
        self._handed_install = None
        self.log.reset_to(index)
        self._handed_hard_state = (-1, -1)  # the answer must wait for the disk: make a write of it
        self.configurations = [(index, configuration)]
        self._handed_committed = index
        if install is not None:
            self.after_sync.append(
                InstallSnapshotReply(self.replica_id, install.sender, self.term, True, index)
            )

    def snapshot_refused(self) -> None:
        """The checkpoint is not needed any more, or can not be had from that sender."""
        install, self.install = self.install, None
        self._handed_install = None
        if install is not None:
            self.after_sync.append(
                InstallSnapshotReply(
                    self.replica_id, install.sender, self.term, False, self.log.commit_index
                )
            )
