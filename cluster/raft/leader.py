"""The leader role: replication, commitment, ReadIndex, membership changes and leadership transfer.

A proposal sends nothing by itself. `collect` sends each replica its missing entries once per turn
of the host, so that all proposals of a turn share one message.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from cluster.buffers import Encoded
from cluster.raft.configuration import Configuration, has_quorum, quorum_index
from cluster.raft.errors import ChangeRefused, Compacted, NotLeader, Transferring
from cluster.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    TimeoutNow,
    data_bytes,
)
from cluster.raft.progress import PROBING, REPLICATING, Progress, ProgressState
from cluster.raft.state import LeaderState, RaftState, Role

_LAG_ELECTION_TIMEOUTS = 10  # a replica that lags for this long has stayed behind
_REPLICATE = ProgressState.REPLICATE
_match_index = attrgetter("match_index")

# The content of an AppendEntries: prev_log_index, prev_log_term, the entries and their data bytes.
_Append = tuple[int, int, list[Entry], int]


def become_leader(state: RaftState) -> None:
    state.change_role(Role.LEADER)
    state.leader_id = state.replica_id
    log = state.log
    state.leadership = LeaderState(log.last_index + 1)
    _rebuild_progress(state)
    append(state, state.leadership, EntryKind.NOOP, [b""])


def leadership_of(state: RaftState) -> LeaderState:
    assert state.leadership is not None, f"replica {state.replica_id} does not lead"
    return state.leadership


def _rebuild_progress(state: RaftState) -> None:
    """Keeps one Progress per member of the current configuration, ordered by replica id."""
    lead = leadership_of(state)
    known = lead.progress
    lead.progress = {}
    for member in state.configuration.members():
        progress = known.get(member) or Progress(state.log.last_index + 1)
        if member == state.replica_id:
            progress.matched(state.log.durable_index)
        if member not in known:
            progress.recent_active = True  # a new member gets a full check-quorum period to answer
        lead.progress[member] = progress
    if not state.configuration.is_voter(lead.transferee):
        lead.transferee = 0  # the transfer target is being removed


def append(state: RaftState, lead: LeaderState, kind: EntryKind, datas: Sequence[Encoded]) -> int:
    """Appends entries in the current term and returns the index of the first."""
    index = first = state.log.last_index + 1
    entries = []
    for data in datas:
        entries.append(Entry.create(index=index, term=state.term, kind=kind, data=data))
        lead.uncommitted.append((index, len(data)))
        lead.uncommitted_bytes += len(data)
        lead.appended_bytes += len(data)
        index += 1
    state.append(entries)
    lead.idle_ticks = 0
    return first


# --- requests ------------------------------------------------------------------------------------


def require_leader(state: RaftState, *, expected_term: int = 0) -> LeaderState:
    """Returns the leader state, or raises NotLeader or Transferring.

    A nonzero `expected_term` rejects a proposal that was decided in another term, because another
    leader may have changed the state on which it was based.
    """
    if state.leadership is None:
        raise NotLeader("this replica does not lead")
    if expected_term not in (0, state.term):
        raise NotLeader(f"decided in term {expected_term}, now {state.term}")
    if state.leadership.transferee:
        raise Transferring("leadership is being handed over")
    return state.leadership


def propose_configuration(state: RaftState, configuration: Configuration) -> int:
    """Appends a configuration entry and returns its index.

    Only one change may be in progress, and the leader must first commit an entry of its own term.
    Otherwise two uncommitted configurations could have majorities that do not overlap.
    """
    lead = require_leader(state)
    current = state.configuration
    if state.configuration_index > state.log.commit_index:
        raise ChangeRefused(f"the change at {state.configuration_index} is not committed yet")
    if state.log.commit_index < lead.first_index_of_term:
        raise ChangeRefused("no entry of this term is committed yet")
    if current.is_joint:
        raise ChangeRefused(f"a joint change is under way: {current}")
    if not configuration.voters:
        raise ChangeRefused("a group needs a voter")
    if configuration.is_joint:
        if configuration.voters_outgoing != current.voters:
            raise ChangeRefused(f"joint change from {configuration.voters_outgoing}, not {current}")
    elif configuration.voters != current.voters:
        raise ChangeRefused("voters change only through a joint configuration")
    if configuration == current:
        raise ChangeRefused(f"already so: {configuration}")
    state.wake()
    return _append_configuration(state, lead, configuration)


def _append_configuration(state: RaftState, lead: LeaderState, configuration: Configuration) -> int:
    index = append(state, lead, EntryKind.CONFIGURATION, [configuration.encode()])
    _rebuild_progress(state)
    return index


def read_index(state: RaftState, context: object) -> None:
    """Queues a linearizable read, which `collect` later returns as (context, index).

    The first entry of this term must be committed, so that the commit index is current. A quorum
    must also answer a heartbeat round that began after this call, which proves that this replica
    was still the leader.
    """
    lead = leadership_of(state)
    state.wake()
    lead.idle_ticks = 0
    lead.new_reads.append(context)


def transfer_leadership(state: RaftState, target: int) -> None:
    lead = leadership_of(state)
    if not state.configuration.is_voter(target):
        raise ChangeRefused(f"replica {target} is not a voter")
    if target == state.replica_id or lead.transferee == target:
        return
    if lead.transferee:
        raise ChangeRefused(f"already handing over to {lead.transferee}")
    state.wake()
    lead.transferee = target
    lead.transfer_elapsed = 0
    lead.idle_ticks = 0
    _maybe_send_timeout_now(state, lead)


def _maybe_send_timeout_now(state: RaftState, lead: LeaderState) -> None:
    """Tells the transfer target to campaign once it has the whole log."""
    if lead.progress[lead.transferee].match_index == state.log.last_index:
        state.outbox.append(TimeoutNow(state.replica_id, lead.transferee, state.term))


# --- timers --------------------------------------------------------------------------------------


def tick(state: RaftState) -> None:
    lead = leadership_of(state)
    state.election_elapsed += 1
    if state.election_elapsed >= state.options.election_ticks:
        state.election_elapsed = 0
        if not _check_quorum(state):
            state.become_follower(term=state.term, leader_id=0)
            return
    if lead.transferee:
        lead.transfer_elapsed += 1
        if lead.transfer_elapsed >= state.allowing_for_votes(state.options.election_ticks):
            lead.transferee = 0  # the transfer timed out, so resume accepting proposals
    if state.election_elapsed % state.options.heartbeat_ticks == 0:
        _sample(state, lead)
    lead.ticks += 1
    if lead.ticks % (_LAG_ELECTION_TIMEOUTS * state.options.election_ticks) == 0:
        lead.previous_lag_sample = lead.lag_sample
        lead.lag_sample = state.log.commit_index
    lead.idle_ticks += 1
    lead.heartbeat_elapsed += 1
    if lead.heartbeat_elapsed >= state.options.heartbeat_ticks:
        _send_heartbeats(state)


def _sample(state: RaftState, lead: LeaderState) -> None:
    """Notes the progress of the replicas, unless their disks have had no time to make any."""
    if lead.ticks - lead.sampled_at_tick < state.write_ticks:
        return
    lead.sampled_at_tick = lead.ticks
    if state.log.commit_index >= lead.first_index_of_term:
        lead.previous_commit_sample = lead.commit_sample
        lead.commit_sample = state.log.commit_index
    for progress in lead.progress.values():
        progress.watch()


def _check_quorum(state: RaftState) -> bool:
    """Returns whether a majority has responded since the last check, and starts a new period.

    A leader that fails the check steps down. Otherwise, in an asymmetric partition, its heartbeats
    would keep the followers from electing a leader that can commit. A quiesced follower counts as
    responsive while its node is up.
    """
    lead = leadership_of(state)
    active = {
        member: int(progress.recent_active or (progress.quiesced and not state.is_away(member)))
        for member, progress in lead.progress.items()
    }
    active[state.replica_id] = 1
    hears = quorum_index(state.configuration, active) == 1
    for progress in lead.progress.values():
        progress.recent_active = False
    return hears


def is_in_sync(state: RaftState, replica_id: int) -> bool:
    """Returns whether a replica has everything that was committed one to two samples ago.

    The current commit index would be too strict: under load a healthy replica is behind it half of
    the time.
    """
    lead = leadership_of(state)
    commit = state.log.commit_index if state.quiesced else lead.previous_commit_sample
    return lead.progress[replica_id].match_index >= commit


def has_stayed_behind(state: RaftState, replica_id: int) -> bool:
    """Returns whether a replica lacks entries committed at least ten election timeouts ago.

    Load alone does not cause such a lag, so the result is a reliable sign of a fault.
    """
    lead = leadership_of(state)
    commit = state.log.commit_index if state.quiesced else lead.previous_lag_sample
    return lead.progress[replica_id].match_index < commit


def _can_quiesce(state: RaftState) -> bool:
    """Returns whether the group is idle and every reachable replica has the whole log. A replica on
    a node that is down catches up when the node returns."""
    log, lead = state.log, leadership_of(state)
    last = log.last_index
    return (
        log.commit_index == last
        and log.applied_index == last
        and not state.configuration.is_joint
        and not lead.transferee
        and not lead.reads
        and not lead.new_reads
        and all(p.match_index == last or state.is_away(m) for m, p in lead.progress.items())
    )


def _followers_quiesced(state: RaftState) -> bool:
    """Returns whether all reachable followers have quiesced. The reachable replicas must form a
    quorum; otherwise the leader has to stay awake for check-quorum to depose it."""
    reachable = {m: p for m, p in leadership_of(state).progress.items() if not state.is_away(m)}
    return has_quorum(state.configuration, reachable) and all(
        p.quiesced for m, p in reachable.items() if m != state.replica_id
    )


def _send_heartbeats(state: RaftState) -> None:
    lead = leadership_of(state)
    lead.heartbeat_elapsed = 0
    limit = state.options.quiesce_ticks
    quiesce = bool(limit) and lead.idle_ticks >= limit and _can_quiesce(state)
    if quiesce and _followers_quiesced(state):
        state.quiesced = True  # all timers have stopped; node liveness now detects failures
        return
    _broadcast_heartbeat(state, quiesce=quiesce, skip_quiesced=quiesce)


def assert_leadership(state: RaftState) -> None:
    """Sends heartbeats, because a replica may have lost contact with this leader.

    A pre-vote is the usual sign, often from a replica that has just started. If the group is
    quiesced and no replica lacks entries, the heartbeats keep it quiesced. A replica that misses
    them sends another pre-vote.
    """
    if state.quiesced and _can_quiesce(state):
        _broadcast_heartbeat(state, quiesce=True)
        return
    state.wake()
    leadership_of(state).postpone_quiescence(heartbeat_elapsed=state.options.heartbeat_ticks)


def _broadcast_heartbeat(state: RaftState, *, quiesce: bool, skip_quiesced: bool = False) -> None:
    """Sends a heartbeat to every follower.

    `skip_quiesced` omits followers that have confirmed quiescence. Thousands of groups may be
    waiting for a node that has just started, and each would otherwise contact its other followers
    ten times a second.
    """
    lead = leadership_of(state)
    for member, progress in lead.progress.items():
        if member == state.replica_id or (skip_quiesced and progress.quiesced):
            continue
        if not quiesce:
            progress.quiesced = False  # the follower may have woken since its last reply
        commit = min(progress.match_index, state.log.commit_index)
        state.outbox.append(
            Heartbeat(state.replica_id, member, state.term, commit, lead.read_round, quiesce)
        )
        if progress.state is ProgressState.SNAPSHOT:
            # The request may have been lost, and repeating it is harmless.
            _send_install(state, member, progress)


# --- replies -------------------------------------------------------------------------------------


def on_append_reply(state: RaftState, message: AppendEntriesReply) -> None:
    lead = state.leadership
    if lead is None or (progress := lead.progress.get(message.sender)) is None:
        return
    progress.recent_active = True
    if not message.success:
        probe, _ = state.log.find_last_at_most(message.conflict_index, message.conflict_term)
        progress.refused(prev_index=message.match_index, probe_index=probe)
        return
    if message.match_index > state.log.last_index:
        if state.log.last_index == lead.first_index_of_term:
            # The replica has diverged, but may have this no-op from another leader of the term.
            # One more entry shows it the difference; see cluster/divergence.py.
            append(state, lead, EntryKind.NOOP, [b""])
        return  # it cannot refer to this log, so it must not count toward a commit
    if progress.may_lag and not message.may_lag:
        lead.heartbeat_elapsed = state.options.heartbeat_ticks  # It has missed announcements.
    progress.may_lag = message.may_lag
    known_index = progress.match_index
    advanced = progress.matched(message.match_index)
    if progress.state in PROBING:
        progress.become_replicate()
    elif (
        progress.state is ProgressState.SNAPSHOT and progress.match_index >= progress.snapshot_index
    ):
        progress.become_probe()
    if advanced:
        _maybe_commit(state, lead, progress)
        if state.options.announce_commit and known_index < state.log.commit_index:
            # Its heartbeats carried a commit index capped at its old match index.
            lead.heartbeat_elapsed = state.options.heartbeat_ticks
        if state.leadership is lead and lead.transferee == message.sender:
            _maybe_send_timeout_now(state, lead)


def on_heartbeat_reply(state: RaftState, message: HeartbeatReply) -> None:
    lead = state.leadership
    if lead is None or (progress := lead.progress.get(message.sender)) is None:
        return
    progress.recent_active = True
    progress.quiesced = message.quiesced
    progress.heard()
    if message.read_round > progress.acked_round:
        progress.acked_round = message.read_round


def on_install_reply(state: RaftState, message: InstallSnapshotReply) -> None:
    lead = state.leadership
    if lead is None or (progress := lead.progress.get(message.sender)) is None:
        return
    progress.recent_active = True
    if message.snapshot_index > state.log.last_index:
        return  # the checkpoint is from a newer leader, so this one is already deposed
    if progress.state is ProgressState.SNAPSHOT and message.success:
        progress.snapshot_index = max(progress.snapshot_index, message.snapshot_index)
        progress.become_probe()
    # After a failure, the retry waits for the next heartbeat to avoid a tight loop.


def unreachable(state: RaftState, replica_id: int) -> None:
    """Falls back to probing a replica, because the transport lost messages to it."""
    lead = leadership_of(state)
    progress = lead.progress.get(replica_id)
    if progress is not None and progress.state in REPLICATING:
        progress.become_probe()


def not_sent(state: RaftState, message: AppendEntries) -> None:
    lead = leadership_of(state)
    progress = lead.progress.get(message.to)
    if progress is not None and message.term == state.term:
        progress.not_sent(message.prev_log_index)


def synced(state: RaftState, lead: LeaderState) -> None:
    """Advances the leader's own match index. Like any replica, it counts toward a quorum only for
    entries that are durable on its disk."""
    progress = lead.progress.get(state.replica_id)
    if progress is not None and progress.matched(state.log.durable_index):
        _maybe_commit(state, lead, progress)


# --- commit --------------------------------------------------------------------------------------


def _maybe_commit(state: RaftState, lead: LeaderState, advanced: Progress) -> None:
    """Advances the commit index if the progress of one replica completes a quorum."""
    log = state.log
    if advanced.match_index <= log.commit_index:
        return
    configuration_index, configuration = state.configurations[-1]
    matched = dict(zip(lead.progress, map(_match_index, lead.progress.values()), strict=True))
    index = quorum_index(configuration, matched)
    if index <= log.commit_index or index < lead.first_index_of_term:
        return  # a majority commits only entries of the current term (Raft §5.4.2)
    log.commit_index = index
    while lead.uncommitted and lead.uncommitted[0][0] <= index:
        lead.uncommitted_bytes -= lead.uncommitted.popleft()[1]
    if state.options.announce_commit:
        lead.heartbeat_elapsed = state.options.heartbeat_ticks  # announce it in this turn
    if configuration_index > index:
        return
    if configuration.is_joint:
        _append_configuration(state, lead, configuration.leave_joint())
    elif state.replica_id not in configuration.voters:
        _step_down_after_removal(state)


def _step_down_after_removal(state: RaftState) -> None:
    """Steps down once this leader's own removal has committed, and asks the most up-to-date voter
    to campaign (dissertation §4.2.2)."""
    lead = leadership_of(state)
    best = max(state.configuration.voters, key=lambda v: (lead.progress[v].match_index, -v))
    state.outbox.append(TimeoutNow(state.replica_id, best, state.term))
    state.become_follower(term=state.term, leader_id=0)


# --- output of a turn ----------------------------------------------------------------------------


def collect(state: RaftState, lead: LeaderState) -> list[tuple[object, int]]:
    """Adds this turn's messages to the outbox and returns the reads that are now confirmed."""
    confirmed = _confirm_reads(state, lead) if lead.reads or lead.new_reads else []
    replicate(state, lead)
    if lead.heartbeat_elapsed >= state.options.heartbeat_ticks and not state.quiesced:
        _send_heartbeats(state)
    return confirmed


def replicate(state: RaftState, lead: LeaderState) -> None:
    """Adds the entries that each replica lacks to the outbox, as far as flow control allows."""
    last_index = state.log.last_index
    previous: _Append | None = None
    for member, progress in lead.progress.items():
        if member == state.replica_id or not _may_send(state, lead, progress):
            continue
        for _ in range(state.options.turn_appends_max):
            previous = _send_append(state, lead, member, previous)
            if progress.next_index > last_index or not _may_send(state, lead, progress):
                break


def has_pending_work(state: RaftState, lead: LeaderState) -> bool:
    """Returns whether `collect` may have anything to do."""
    if lead.reads or lead.new_reads or lead.heartbeat_elapsed >= state.options.heartbeat_ticks:
        return True
    last_index = state.log.last_index
    for member, progress in lead.progress.items():
        has_all = progress.next_index > last_index and progress.state is _REPLICATE
        if not has_all and member != state.replica_id and _may_send(state, lead, progress):
            return True
    return False


def _may_send(state: RaftState, lead: LeaderState, progress: Progress) -> bool:
    """Returns whether the replica lacks entries and flow control allows sending some."""
    options, last_index = state.options, state.log.last_index
    if progress.is_paced and progress.allowance(lead.appended_bytes) <= 0:
        return False
    if progress.state is _REPLICATE:
        return (
            progress.next_index <= last_index
            and len(progress.inflight) < options.inflight_messages_max
            and progress.inflight_bytes < options.inflight_bytes_max
        )
    return progress.state is ProgressState.PROBE and progress.match_index < last_index


def _confirm_reads(state: RaftState, lead: LeaderState) -> list[tuple[object, int]]:
    if lead.new_reads and state.log.commit_index >= lead.first_index_of_term:
        lead.read_round += 1
        for context in lead.new_reads:
            lead.reads.append((lead.read_round, state.log.commit_index, context))
        lead.new_reads = []
        lead.heartbeat_elapsed = state.options.heartbeat_ticks  # start the round in this turn
    if not lead.reads:
        return []
    acked = {member: progress.acked_round for member, progress in lead.progress.items()}
    acked[state.replica_id] = lead.read_round
    done = quorum_index(state.configuration, acked)
    confirmed = []
    while lead.reads and lead.reads[0][0] <= done:
        _, index, context = lead.reads.popleft()
        confirmed.append((context, index))
    return confirmed


def _send_append(
    state: RaftState, lead: LeaderState, member: int, append: _Append | None
) -> _Append | None:
    """Sends the replica its next entries and returns them, or sends it to a checkpoint.

    `append` is the previous result in this turn. Followers that keep up all need the same entries.
    """
    log, progress = state.log, lead.progress[member]
    if append is None or append[0] != progress.next_index - 1:
        bytes_max = state.options.append_bytes_max
        if progress.is_paced:
            bytes_max = min(bytes_max, progress.allowance(lead.appended_bytes))
        try:
            append = _read_append(state, lead, progress.next_index - 1, bytes_max)
        except Compacted:
            progress.become_snapshot(log.first_index - 1)
            _send_install(state, member, progress)
            return None
    prev, prev_term, entries, size = append
    state.outbox.append(
        AppendEntries(
            state.replica_id, member, state.term, prev, prev_term, log.commit_index, entries
        )
    )
    progress.sent(prev + len(entries), size)
    return append


def _read_append(state: RaftState, lead: LeaderState, prev: int, bytes_max: int) -> _Append:
    """Reads the entries after `prev` that fit in one message. Raises Compacted."""
    log = state.log
    # An entry after the no-op needs no lookup. Reading its successor detects a compaction.
    is_own = lead.first_index_of_term <= prev < log.last_index
    prev_term = state.term if is_own else log.term(prev)
    entries: list[Entry] = []
    # A probe carries entries too. Most probes succeed, so this saves a round trip.
    if prev < log.last_index:
        last = min(log.last_index, prev + state.options.entries_max)
        entries = log.entries(prev + 1, last, bytes_max)
    return prev, prev_term, entries, data_bytes(entries)


def _send_install(state: RaftState, member: int, progress: Progress) -> None:
    index = progress.snapshot_index = state.log.first_index - 1
    state.outbox.append(
        InstallSnapshot(state.replica_id, member, state.term, index, state.log.term(index))
    )
