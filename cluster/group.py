"""One running replica: its Raft core, stored log and checkpoint, state machine and waiting callers.

The host (cluster/host.py) calls these methods synchronously within a turn. Only the callers of
`propose` and `read_index` suspend, on futures.

    collect(batch) -> messages     moves the core's output into the turn's batch
    synced()                       releases the replies that waited for the fsync
    apply(batch)                   applies committed entries and resolves futures
"""

from __future__ import annotations

import asyncio
import logging
import struct
from collections import deque
from collections.abc import Callable
from typing import Any

from cluster.buffers import Buffers, Encoded
from cluster.deferred import DeferredProposals
from cluster.interfaces import (
    CheckpointMeta,
    CorruptEntry,
    CorruptRow,
    Engine,
    FrozenState,
    LogStore,
    Machine,
    SnapshotStore,
    WriteBatch,
)
from cluster.proposals import Merge, Proposals
from cluster.raft.configuration import Configuration
from cluster.raft.core import RaftCore, Ready
from cluster.raft.errors import NotLeader
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
)
from cluster.raft.state import RaftOptions, RandomSource, Role

logger = logging.getLogger(__name__)

# Replaying this many bytes takes as long as one more entry. Measured: 35 us per entry, and 3.5 ms
# per MiB.
_REPLAY_BYTES_PER_ENTRY = 10 << 10

# The entries that a follower may receive before it applies them; see `_may_postpone`. Each entry
# counts with a fixed cost in addition to its data.
_POSTPONED_BYTES_MAX = 64 << 10
_POSTPONED_ENTRY_BYTES = 2 << 10

# Errors that stop only the replica in which they occur: bugs, and corruption of its data.
OF_ONE_GROUP = (
    AssertionError,
    ArithmeticError,
    AttributeError,
    LookupError,
    TypeError,
    ValueError,
    struct.error,
    CorruptEntry,
    CorruptRow,
)


class Group:
    """One replica, created by the host. It calls `wanted` whenever it has work for a turn."""

    def __init__(
        self,
        *,
        group_id: int,
        replica_id: int,
        engine: Engine,
        log: LogStore,
        snapshots: SnapshotStore,
        machine: Machine,
        founding: Configuration | None,
        options: RaftOptions,
        random: RandomSource,
        is_away: Callable[[int], bool],
        wanted: Callable[[Group], None],
        deferred: DeferredProposals,
    ) -> None:
        """Restores the replica from its checkpoint and log. Raises StorageError.

        `founding` is the group's initial configuration if this replica is an initial member. It is
        None for a replica added later, which learns the configuration from the log.
        """
        self.group_id = group_id
        self.engine = engine
        self.log = log
        self.snapshots = snapshots
        self.machine = machine
        self._request_turn = wanted
        self._deferred = deferred
        self._deferred_results: deque[asyncio.Future[Any]] = deque()
        applied = self._restore(founding)
        self.core = RaftCore(
            replica_id=replica_id,
            store=log,
            hard_state=log.hard_state,
            configurations=log.configurations,
            applied_index=applied,
            options=options,
            random=random,
            is_away=is_away,
        )
        self.checkpoint_index = applied
        self.entries_since_checkpoint = self.bytes_since_checkpoint = 0
        self.checkpointing = False  # a checkpoint is being built or fetched
        self.fetches_difference = False  # see interfaces.Differences
        self.gate: Callable[[bytes], None] | None = None  # may refuse a proposal by raising
        self.pinned: list[int] = []  # indexes from which outgoing catch-ups need the log
        self.refused_index = 0  # the last entry rejected because of this node's disk
        # In a new group, this replica campaigns as soon as none of these nodes may lead.
        self.preferred_nodes: tuple[int, ...] | None = None
        self.failure: BaseException | None = None
        self._proposals = Proposals(self.core)
        self._readers: dict[asyncio.Future[int], None] = {}  # all waiting reads, confirmed or not
        self._reads: list[tuple[int, asyncio.Future[int]]] = []  # (index to apply first, waiter)
        self._unsynced: list[Ready] = []
        self.postpones_apply = False  # It leaves its committed entries for a later turn.
        self._postponable_bytes = 0  # what remains of _POSTPONED_BYTES_MAX
        self._deferred_hint: HardState | None = None  # see `tick`
        self._notified_leader_term = 0  # the term in which the machine was told that it leads

    def _restore(self, founding: Configuration | None) -> int:
        """Starts the log of a new group, loads any checkpoint, and returns the applied index."""
        log = self.log
        if founding is not None and log.last_index == 0 and not log.configurations[0][1].voters:
            batch = self.engine.new_batch()
            log.found(batch, founding)
            self.engine.write(batch)
        meta = self.snapshots.meta()
        self.machine.restore(meta, self.snapshots.segments() if meta else ())
        return meta.index if meta else 0

    # --- status ----------------------------------------------------------------------------------

    @property
    def replica_id(self) -> int:
        return self.core.replica_id

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def leader_replica(self) -> int:
        """The replica id of the known leader, or 0 if there is none."""
        return self.core.leader_id

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads and has applied the first entry of its term, so that its state
        includes everything committed earlier."""
        core = self.core
        return core.role is Role.LEADER and self._notified_leader_term == core.term

    @property
    def elected_term(self) -> int:
        """The term in which this replica leads, even before `is_leader` holds, or 0. A replica that
        has stepped down never leads again in the same term."""
        return self.core.term if self.core.role is Role.LEADER else 0

    @property
    def is_salvaged(self) -> bool:
        """Whether this replica stays out of its group; see salvaged.py."""
        return self.core.is_salvaged

    @property
    def is_quiesced(self) -> bool:
        """Whether the group is idle and has stopped its timers."""
        return self.core.quiesced

    @property
    def is_awaited(self) -> bool:
        """Whether a client is waiting for a reply, a command's write or the first election."""
        log = self.core.log
        has_command = log.unstable and log.unstable[-1].kind is EntryKind.COMMAND
        has_callers = self._proposals.pending or self._proposals.unmerged or self._readers
        return bool(has_command or has_callers or not log.commit_index)

    @property
    def configuration(self) -> Configuration:
        return self.core.configuration

    @property
    def configuration_index(self) -> int:
        return self.core.configuration_index

    @property
    def last_index(self) -> int:
        return self.core.log.last_index

    @property
    def commit_index(self) -> int:
        return self.core.log.commit_index

    @property
    def applied_index(self) -> int:
        return self.core.log.applied_index

    def match_index(self, replica_id: int) -> int:
        """Returns a replica's match index, or 0 if it is no member or this replica does not
        lead."""
        progress = self.core.progress.get(replica_id)
        return progress.match_index if progress else 0

    def is_in_sync(self, replica_id: int) -> bool:
        """Returns whether a member is keeping up. Only the leader knows; others return False."""
        return self.core.is_in_sync(replica_id)

    def has_stayed_behind(self, replica_id: int) -> bool:
        """Returns whether a member has lagged for seconds. Non-leaders return False."""
        return self.core.has_stayed_behind(replica_id)

    # --- requests --------------------------------------------------------------------------------

    def propose(
        self, data: Encoded, command: object = None, *, expected_term: int = 0
    ) -> asyncio.Future[object]:
        """Replicates one command. `command` is the decoded form of `data`, which saves the local
        state machine from decoding it.

        Raises NotLeader, Transferring or Throttled immediately, in which case nothing is stored.
        The future yields the machine's reply, or raises ProposalLost or ProposalOutcomeUnknown.
        """
        if not self.is_leader:
            raise NotLeader("this replica does not lead")
        if self.gate is not None:
            self.gate(data.head if isinstance(data, Buffers) else data)
        future = self._proposals.add(data, command, expected_term)
        self._deferred.is_due = True
        self._request_turn(self)
        return future

    def propose_mergeable(
        self, command: object, merge: Merge, *, expected_term: int = 0, is_alone: bool = False
    ) -> asyncio.Future[object]:
        """Works like `propose`, but the commands of one turn share an entry, unless a command
        `is_alone`. The caller must have checked `is_leader` and the gate."""
        proposals = self._proposals
        if is_alone:
            proposals.append_merged()
        is_first = not proposals.unmerged
        future = proposals.add_mergeable(command, merge, expected_term)
        if is_alone:
            proposals.append_merged()
        self._deferred.is_due = True
        if is_first:
            self._request_turn(self)
        return future

    def defer(self, propose: Callable[[], None], result: asyncio.Future[Any]) -> None:
        """Calls `propose` when its proposal can share a flush, or has waited long enough.

        A read hurries it, and waits for `result`, which must end when the proposal does.
        """
        results = self._deferred_results
        while results and results[0].done():
            results.popleft()
        results.append(result)
        self._deferred.add(propose)

    def propose_deferred(self) -> list[asyncio.Future[Any]]:
        """Makes the deferred proposals now, and returns the results that are outstanding."""
        results = [one for one in self._deferred_results if not one.done()]
        if results:
            self._deferred.release()
        return results

    async def read_index(self) -> int:
        """Waits until everything committed or deferred before this call is applied locally, which
        makes a subsequent read linearizable. Returns the read index. Raises NotLeader."""
        deferred = self.propose_deferred()
        index = await self.confirm_read()
        if all(result.done() for result in deferred):
            return self.applied_index if deferred else index
        await asyncio.wait(deferred)
        return await self.confirm_read()

    async def confirm_read(self) -> int:
        """Works like `read_index`, but neither hurries nor awaits what is deferred."""
        if self.failure is not None:
            raise NotLeader(f"the replica stopped: {self.failure}")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._readers[future] = None
        try:
            self.core.read_index(future)
            self._request_turn(self)
            return await future
        finally:
            del self._readers[future]

    def change_learners(self, learners: list[int]) -> int:
        """Replaces the learners and returns the index of the configuration entry. Raises NotLeader,
        Transferring or ChangeRefused."""
        index = self.core.propose_learners(learners)
        self._request_turn(self)
        return index

    def change_voters(self, voters: list[int]) -> int:
        """Starts a joint change to `voters` and returns the index of its first entry. Raises
        NotLeader, Transferring or ChangeRefused."""
        index = self.core.propose_voters(voters)
        self._request_turn(self)
        return index

    def transfer_leadership(self, replica_id: int) -> None:
        """Starts a transfer without waiting for the result. Raises NotLeader or ChangeRefused."""
        self.propose_deferred()
        self._proposals.append_merged()
        self.core.transfer_leadership(replica_id)
        self._request_turn(self)

    def announce_commit(self) -> None:
        """Sends the commit index to the followers, if this replica leads."""
        self.core.announce_commit()
        self._request_turn(self)

    def set_may_lag(self, may_lag: bool) -> None:
        """Sets whether this replica, while it follows, can do without announcements of commits."""
        self.core.set_may_lag(may_lag)
        if not may_lag and self.core.has_work:
            self.apply_soon()
            self._request_turn(self)

    def campaign(self) -> None:
        self.core.campaign()
        self._request_turn(self)

    def go_on_alone(self) -> None:
        """Becomes the only voter, on an operator's order (recovery.py). Raises ChangeRefused."""
        self.core.go_on_alone()
        self._request_turn(self)

    def withdraw(self) -> None:
        """Keeps this replica out of its group from now on, like a salvaged one."""
        self.core.become_follower(term=self.core.term, leader_id=0)
        self.core.is_salvaged = True
        self._request_turn(self)

    def tick(self) -> bool:
        """Catches up on deferred work. Returns whether it has added to the engine's open batch.

        The stored commit index is only a hint for a restart, so a partition writes it once per
        tick. The controller does not wait, because a node acts on its catalog without a leader.
        """
        self.apply_soon()
        hint, self._deferred_hint = self._deferred_hint, None
        if hint is not None:
            self.log.put_hard_state(self.engine.open_batch(), hint)
        return hint is not None

    def apply_soon(self) -> None:
        """Ends `postpones_apply` until entries have been applied."""
        self.postpones_apply = False
        self._postponable_bytes = 0

    def step(self, message: Message) -> None:
        core, kind = self.core, type(message)
        is_from_known_leader = message.sender == core.leader_id and message.term == core.term
        core.step(message)
        self.postpones_apply = (
            is_from_known_leader and type(message) is AppendEntries and self._may_postpone(message)
        )
        if kind is Heartbeat:
            self._postponable_bytes = 0
        # Replies that arrive after the majority's usually need no turn.
        is_reply = kind is AppendEntriesReply or kind is HeartbeatReply
        if not is_reply or core.has_committed or core.has_output:
            self._request_turn(self)

    def _may_postpone(self, received: AppendEntries) -> bool:
        """Counts the received entries, and returns whether applying can wait.

        A follower for which nothing waits applies the entries of a busy group in batches. It does
        so only while its last entry is uncommitted, because the leader then sends another message.
        Any other message or a tick ends the delay.
        """
        for entry in received.entries:
            self._postponable_bytes -= entry.size + _POSTPONED_ENTRY_BYTES
        core = self.core
        return (
            self._postponable_bytes > 0
            and core.role is Role.FOLLOWER
            and core.log.commit_index < core.log.last_index
            and not (self._proposals.pending or self._reads or self.machine.is_watched)
        )

    # --- one turn --------------------------------------------------------------------------------

    def collect(
        self, batch: WriteBatch, may_write: bool = True
    ) -> tuple[list[Message], bool, InstallSnapshot | None]:
        """Adds the core's pending writes to `batch`, or without `may_write` leaves them pending.

        Returns the messages that may be sent immediately, whether this group needs an fsync of the
        batch, and the checkpoint to fetch, if any.
        """
        if self._notified_leader_term and self.core.role is not Role.LEADER:
            self._notify_leadership()  # `notice_lost_leadership`, without the cost of a call
        if self._proposals.unmerged:
            self._proposals.append_merged()
        if not self.core.has_output:
            return [], False, None
        ready = self.core.ready(may_write)
        if ready.entries:
            self.log.append(batch, ready.entries)
        if (hard := ready.hard_state) is not None:
            stored = self.log.hard_state
            is_hint = (hard.term, hard.voted_for) == (stored.term, stored.voted_for)
            if is_hint and not self.core.options.announce_commit:
                self._deferred_hint = hard
            else:
                self._deferred_hint = None  # It may have an older term or vote.
                self.log.put_hard_state(batch, hard)
        for context, index in ready.reads:
            assert isinstance(context, asyncio.Future)
            self._reads.append((index, context))
        for context in ready.failed_reads:
            assert isinstance(context, asyncio.Future)
            if not context.done():
                context.set_exception(NotLeader("leadership was lost"))
        if self._reads:
            self._answer_reads()
        messages, must_sync = ready.messages, ready.hard_state is not None
        if must_sync:
            self._unsynced.append(ready)
        elif ready.after_sync:
            if self._unsynced:
                self._unsynced.append(ready)  # its replies may depend on a write in progress
            else:
                messages = messages + ready.after_sync
        return messages, must_sync, ready.install

    def notice_lost_leadership(self) -> None:
        """Tells the machine if this replica has stepped down, so that its clients can move on."""
        if self._notified_leader_term and self.core.role is not Role.LEADER:
            self._notify_leadership()

    def take_appends(self) -> list[Message]:
        """Returns the messages for new proposals. A later `collect` writes their entries."""
        if self._proposals.unmerged:
            self._proposals.append_merged()
        return self.core.take_appends()

    def synced(self) -> list[Message]:
        """Reports that all batches so far are durable. Returns the messages that waited for it."""
        readies, self._unsynced = self._unsynced, []
        messages: list[Message] = []
        for ready in readies:
            self.core.synced(ready)
        for ready in readies:
            for message in ready.after_sync:
                if message.to == self.core.replica_id:  # a candidate's vote for itself
                    self.step(message)
                else:
                    messages.append(message)
        return messages

    def apply(self, batch: WriteBatch) -> bool:
        """Applies committed entries up to the limit for one turn. Returns whether more remain."""
        entries = self.core.take_committed()
        if not entries:
            return False
        replies = self.machine.apply(entries, batch)
        if len(replies) < len(entries):
            entries = entries[: len(replies)]
            self.core.put_back_committed(entries[-1].index)
        self.core.applied(entries[-1].index)
        if self.core.options.announce_commit:
            self._store_commit_index(batch)
        self.entries_since_checkpoint += len(entries)
        has_more = self.core.has_committed
        if not has_more:
            self._postponable_bytes = _POSTPONED_BYTES_MAX
        pending = self._proposals.pending
        for entry, reply in zip(entries, replies, strict=True):
            self.bytes_since_checkpoint += entry.size
            if pending:
                self._proposals.resolve(entry, reply)
        if self._reads:
            self._answer_reads()
        if self._notified_leader_term or self.core.role is Role.LEADER:
            self._notify_leadership()
        return has_more

    def _store_commit_index(self, batch: WriteBatch) -> None:
        """The node acts on its catalog, for example by creating replicas. If the cluster forgets
        these entries, they must count as a conflict (divergence.py) instead of being truncated."""
        stored = self.log.hard_state
        if stored.commit_index < self.applied_index:
            self.log.put_hard_state(batch, stored._replace(commit_index=self.applied_index))

    def _answer_reads(self) -> None:
        applied = self.core.log.applied_index
        waiting = []
        for index, future in self._reads:
            if index > applied:
                waiting.append((index, future))
            elif not future.done():
                future.set_result(index)
        self._reads = waiting

    def _notify_leadership(self) -> None:
        core = self.core
        if core.role is not Role.LEADER:
            if self._notified_leader_term:
                self._notified_leader_term = 0
                self.machine.leadership_changed(term=core.term, is_leader=False)
        elif (
            self._notified_leader_term != core.term
            and core.log.applied_index >= core.leads_since_index
        ):
            self._begin_leading()

    def _begin_leading(self) -> None:
        """Tells the machine that it leads, unless its state has to be upgraded first."""
        core = self.core
        if (upgrade := self.machine.due_upgrade()) is None:
            self._notified_leader_term = core.term
            logger.info(
                "group %d: replica %d leads in term %d", self.group_id, core.replica_id, core.term
            )
            self.machine.leadership_changed(term=core.term, is_leader=True)
        elif core.log.applied_index == core.log.last_index:  # Otherwise it may be in flight.
            core.append_checked([upgrade])
            self._request_turn(self)

    # --- checkpoints -----------------------------------------------------------------------------

    def freeze(self) -> tuple[CheckpointMeta, FrozenState]:
        """Returns the metadata and frozen state for a checkpoint at the applied index."""
        frozen = self.machine.freeze()
        index = self.core.log.applied_index
        assert frozen.applied_index == index, f"machine at {frozen.applied_index}, core at {index}"
        meta = CheckpointMeta(
            index=index,
            term=self.core.log.term(index),
            configuration=self._configuration_at(index),
            live_index=frozen.live_index,
        )
        self.entries_since_checkpoint = 0
        self.bytes_since_checkpoint = 0
        return meta, frozen

    def _configuration_at(self, index: int) -> Configuration:
        found = Configuration()
        for at, configuration in self.core.configurations:
            if at <= index:
                found = configuration
        return found

    @property
    def replay_entries(self) -> int:
        """The cost of replay after a restart, in entries, with an allowance for their size."""
        return (
            self.entries_since_checkpoint + self.bytes_since_checkpoint // _REPLAY_BYTES_PER_ENTRY
        )

    def trimmed_bytes(self, *, tail_bytes_max: int) -> int:
        """Returns the size of the entries that a checkpoint taken now would allow deleting."""
        tail_start = self._tail_start(tail_bytes_max)
        below = min(self.machine.live_index(), tail_start)
        return self.log.bytes_below(below) + self.machine.finished_bytes(tail_start)

    def _tail_start(self, tail_bytes_max: int) -> int:
        """Returns the index from which entries are kept for lagging replicas, even if trimmed. In a
        quiesced group, only a replica on a node that is down can lag."""
        last = self.core.log.last_index
        if self.core.quiesced and all(p.match_index == last for p in self.core.progress.values()):
            return last + 1
        return self.log.tail_start(tail_bytes_max)

    def put_checkpoint(
        self,
        batch: WriteBatch,
        meta: CheckpointMeta,
        *,
        tail_bytes_max: int,
        kept_entries: int = 0,
    ) -> None:
        """Activates the staged checkpoint, compacts the log and deletes trimmed entries, in one
        batch. The log keeps the entries after the previous checkpoint and the last `kept_entries`,
        up to `tail_bytes_max`."""
        self.snapshots.put(batch, meta)
        keep_from = min(self.checkpoint_index, meta.index - kept_entries)
        keep_from = max(keep_from, self._tail_start(tail_bytes_max) - 1)
        keep_from = min(keep_from, meta.index, *self.pinned)
        if keep_from >= self.log.first_index:
            self.log.compact(batch, keep_from)
        self.log.delete_history(batch, meta.live_index)
        self.checkpoint_index = meta.index

    def delete_finished(self, batch: WriteBatch, *, count_max: int) -> bool:
        """Deletes up to `count_max` ranges of entries that hold no live records, are covered by the
        checkpoint and precede the Raft log. Returns False if there were none."""
        below = min(self.checkpoint_index + 1, self.log.first_index)
        ranges = self.machine.take_finished(below, count_max)
        if ranges:
            self.log.delete_ranges(batch, ranges)
        return bool(ranges)

    @property
    def reusable_index(self) -> int:
        """The index up to which a catch-up keeps this replica's own entries."""
        is_reused = self.machine.differences is None or self.fetches_difference
        return self.core.log.applied_index if is_reused else 0

    def install(self, batch: WriteBatch, meta: CheckpointMeta, restore: Callable[[], None]) -> bool:
        """Switches to a fetched checkpoint whose entries and segments are staged.

        Returns False if it is no longer needed. Raises CorruptRow if the staged data is unreadable,
        in which case nothing has changed. `restore` comes from `Machine.load`.
        """
        if not self.core.wants_checkpoint(index=meta.index, term=meta.term):
            self.core.snapshot_refused()
            return False
        restore()
        self.machine.delete_stale_rows(batch)
        self.log.switch(batch, meta, self.reusable_index)
        self.snapshots.replace(batch, meta)
        self.core.snapshot_installed(index=meta.index, configuration=meta.configuration)
        self.checkpoint_index = meta.index
        self.entries_since_checkpoint = self.bytes_since_checkpoint = 0
        self._proposals.abandon("this replica caught up by a checkpoint")
        self._request_turn(self)
        return True

    # --- shutdown --------------------------------------------------------------------------------

    def stop(self, reason: BaseException) -> None:
        """Stops the replica and fails its waiting callers. Stored data is kept."""
        self.failure = reason
        self._proposals.abandon(f"the replica stopped: {reason}")
        for reader in self._readers:
            if not reader.done():
                reader.set_exception(NotLeader(f"the replica stopped: {reason}"))
        self._reads.clear()
        if self._notified_leader_term:
            self._notified_leader_term = 0
            self.machine.leadership_changed(term=self.core.term, is_leader=False)

    def drop(self, batch: WriteBatch) -> None:
        self.log.drop(batch)
        self.snapshots.drop(batch)
