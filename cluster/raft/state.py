"""The state of one replica and the transitions between its roles.

    FOLLOWER -> PRE_CANDIDATE -> CANDIDATE -> LEADER         (timeouts and votes)
        ^___________|_______________|__________|             (higher term, lost election, no quorum)
    FOLLOWER -> CANDIDATE                                    (TimeoutNow: leadership transfer)

follower.py, candidate.py and leader.py implement the roles, and core.py dispatches to them.
Outgoing messages collect in two lists. Those in `outbox` may be sent immediately. Those in
`after_sync` make promises that must survive a crash, so they wait until all changes so far are
durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from cluster.raft.configuration import Configuration
from cluster.raft.log import Log
from cluster.raft.messages import Entry, EntryKind, HardState, InstallSnapshot, Message
from cluster.raft.progress import Progress


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


TRANSITIONS: dict[Role, tuple[Role, ...]] = {
    Role.FOLLOWER: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE),
    Role.PRE_CANDIDATE: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE),
    Role.CANDIDATE: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER),
    Role.LEADER: (Role.FOLLOWER,),
}


class RandomSource(Protocol):
    """The part of random.Random that a core uses. It is injected so that a seed replays a run."""

    def randrange(self, start: int, stop: int) -> int: ...


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """The limits and timeouts of one group.

    A tick lasts the host's `tick_ms`. Byte limits count the data of entries.

    election_ticks          minimum election timeout; the actual timeout is drawn from
                            [election_ticks, 2 * election_ticks) for each campaign
    heartbeat_ticks         interval between a leader's heartbeats
    inflight_*_max          unacknowledged AppendEntries per replica
    append_bytes_max        size of one AppendEntries
    turn_appends_max        AppendEntries built for one replica in one turn; more follow when it has
                            answered the first
    apply_bytes_max         committed entries returned for applying in one turn
    entries_max             entries in one AppendEntries, and entries applied in one turn
    uncommitted_bytes_max   uncommitted proposals; beyond this, `propose` raises Throttled
    quiesce_ticks           idle time after which a group whose replicas all agree stops its timers;
                            0 disables quiescence
    announce_commit         send each new commit index immediately instead of with the next message;
                            used by the controller group, whose followers act on what they apply
    """

    election_ticks: int = 10
    heartbeat_ticks: int = 2
    inflight_messages_max: int = 64
    inflight_bytes_max: int = 4 << 20
    append_bytes_max: int = 1 << 20
    turn_appends_max: int = 4
    apply_bytes_max: int = 256 << 10
    entries_max: int = 512
    uncommitted_bytes_max: int = 32 << 20
    quiesce_ticks: int = 4
    announce_commit: bool = False


class LeaderState:
    """The state that only a leader has. It is discarded when the leader steps down."""

    def __init__(self, first_index_of_term: int) -> None:
        self.first_index_of_term = first_index_of_term  # the no-op, which must commit first
        self.progress: dict[int, Progress] = {}
        # The commit index at the last two calls of `leader._sample`. A replica below the older
        # sample is not in sync. Initially that means a replica without the no-op.
        self.commit_sample = self.previous_commit_sample = first_index_of_term
        # The same over a much longer interval. A replica below the older sample has stayed behind.
        self.lag_sample = self.previous_lag_sample = 0
        self.ticks = 0
        self.sampled_at_tick = 0
        self.uncommitted: deque[tuple[int, int]] = deque()  # (index, data bytes)
        self.uncommitted_bytes = 0
        self.appended_bytes = 0  # the data of all entries of this term
        self.heartbeat_elapsed = 0
        self.idle_ticks = 0
        self.transferee = 0
        self.transfer_elapsed = 0
        self.new_reads: list[object] = []  # contexts waiting for a heartbeat round to start
        self.reads: deque[tuple[int, int, object]] = deque()  # (round, read index, context)
        self.read_round = 0

    def postpone_quiescence(self, *, heartbeat_elapsed: int) -> None:
        """Restarts the idle period and sets the heartbeat timer. Callers use it to send a heartbeat
        in this turn when a replica has not heard from the leader."""
        self.heartbeat_elapsed = heartbeat_elapsed
        self.idle_ticks = 0

    def abandon_reads(self) -> list[object]:
        return [context for _, _, context in self.reads] + self.new_reads


class RaftState:
    """The state of one replica, shared by the role modules. `leader_id` is 0 when unknown."""

    def __init__(
        self,
        replica_id: int,
        log: Log,
        hard_state: HardState,
        configurations: Sequence[tuple[int, Configuration]],
        options: RaftOptions,
        random: RandomSource,
        is_away: Callable[[int], bool],
    ) -> None:
        self.replica_id = replica_id
        self.log = log
        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self.set_configurations(list(configurations))
        self.options = options
        self.random = random
        self.is_away = is_away
        self.role = Role.FOLLOWER
        self.leader_id = 0
        self.election_elapsed = 0
        self.election_timeout = 0
        self.write_ticks = 0  # how long a quorum's disks need for a write, as of the latest tick
        self.has_just_voted = False  # It has granted a vote, and has not changed its role since.
        self.quiesced = False
        self.avoids_leadership = False  # if set, it campaigns after all other voters
        self.may_lag = False  # see AppendEntriesReply
        self.is_salvaged = False  # It may have forgotten entries and votes, so it never campaigns.
        # A learner that a candidate with an older log counts as a voter.
        self.is_needed_as_voter = False
        self.votes: dict[int, bool] = {}
        self.leadership: LeaderState | None = None
        self.install: InstallSnapshot | None = None  # the request for the checkpoint being fetched
        self.outbox: list[Message] = []
        self.after_sync: list[Message] = []
        self.failed_reads: list[object] = []
        self.draw_election_timeout()

    def set_configurations(self, configurations: list[tuple[int, Configuration]]) -> None:
        """Makes the latest of them the `configuration`, committed or not (dissertation §4.1)."""
        self.configurations = configurations
        latest = configurations[-1] if configurations else (0, Configuration())
        self.configuration_index, self.configuration = latest

    @property
    def is_promotable(self) -> bool:
        """Whether this replica may campaign. It may not while it waits for a checkpoint.

        Two kinds of non-voter may campaign, although their votes for themselves do not count:

        - A replica removed by an uncommitted configuration. It may be the only live replica with
          that entry, in which case no other can win (dissertation §4.2.2).
        - A learner that is a voter in the log of another replica, if that log is older than its
          own.
        """
        if self.install is not None or self.is_salvaged:
            return False
        if self.is_needed_as_voter:
            return True
        for index, configuration in reversed(self.configurations):
            if configuration.is_voter(self.replica_id):
                return True
            if index <= self.log.commit_index:
                return False
        return False

    @property
    def hears_leader(self) -> bool:
        """Whether this replica is in contact with a leader. During this lease it grants no
        pre-votes or votes, so that a disruptive candidate cannot depose the leader."""
        if self.role is Role.LEADER:
            return True  # check-quorum deposes a leader that has lost its majority
        if self.leader_id == 0 or self.is_away(self.leader_id):
            return False
        return self.quiesced or self.election_elapsed < self.options.election_ticks

    def draw_election_timeout(self) -> None:
        ticks = self.options.election_ticks
        shortest = 3 * ticks if self.avoids_leadership else ticks
        self.election_timeout = self.random.randrange(shortest, shortest + ticks)

    def allowing_for_votes(self, ticks: int) -> int:
        """Lengthens a timeout within which a candidate and then its voters must store their votes.

        It is multiplied, so that the random timeouts of two candidates also differ by more.
        """
        return ticks * (1 + 3 * self.write_ticks // self.options.election_ticks)

    def wake(self) -> None:
        """Restarts the timers of a quiesced group, on activity or when a node may have failed."""
        if self.quiesced:
            self.quiesced = False
            self.election_elapsed = 0
            if self.leadership is not None:
                self.leadership.postpone_quiescence(heartbeat_elapsed=self.options.heartbeat_ticks)

    def change_role(self, role: Role) -> None:
        assert role in TRANSITIONS[self.role], f"{self.role.value} may not become {role.value}"
        if self.role is Role.LEADER and self.leadership is not None:
            self.failed_reads.extend(self.leadership.abandon_reads())
            self.leadership = None
        self.role = role
        self.election_elapsed = 0
        self.quiesced = False
        self.votes = {}
        self.has_just_voted = False
        self.draw_election_timeout()

    def become_follower(self, *, term: int, leader_id: int) -> None:
        assert term >= self.term, f"term going back from {self.term} to {term}"
        if term > self.term:
            self.term = term
            self.voted_for = 0
        self.change_role(Role.FOLLOWER)
        self.leader_id = leader_id

    def append(self, entries: list[Entry]) -> None:
        """Appends entries to the log, replacing any from the same index on.

        Configurations among the entries take effect immediately, and truncated ones are rolled
        back. The base configuration, from the compaction point or the group's creation, is
        committed and therefore never truncated.
        """
        while self.configuration_index >= entries[0].index:
            self.set_configurations(self.configurations[:-1])
        self.log.append(entries)
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                added = entry.index, Configuration.decode(entry.data)
                self.set_configurations([*self.configurations, added])
